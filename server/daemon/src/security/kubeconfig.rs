//! Generates kubeconfigs.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use trireme_identity::Credential;

use crate::StableEndpoint;

/// Name of the context in generated kubeconfigs.
pub const KUBECONFIG_CONTEXT: &str = "trireme";
/// The user of the kubeconfig that every server writes.
pub(crate) const ADMIN_USER: &str = "kubernetes-admin";

/// Returns a kubeconfig in YAML for the server `https://<address>`.
pub fn kubeconfig(address: &str, ca_pem: &str, credential: &Credential) -> String {
    user_kubeconfig(ADMIN_USER, address, ca_pem, credential)
}

/// Like [`kubeconfig`], for another user than the administrator.
pub fn user_kubeconfig(user: &str, address: &str, ca_pem: &str, credential: &Credential) -> String {
    with_endpoint(
        user,
        address,
        &StableEndpoint::default(),
        ca_pem,
        credential,
    )
}

/// Like [`kubeconfig`], with a further context for each stable name. The virtual IP's context is the current one.
pub(crate) fn with_endpoint(
    user: &str,
    address: &str,
    endpoint: &StableEndpoint,
    ca_pem: &str,
    credential: &Credential,
) -> String {
    let port = address.rsplit(':').next().unwrap_or_default();
    let mut servers = vec![(KUBECONFIG_CONTEXT.to_owned(), address.to_owned())];
    for name in endpoint
        .names()
        .iter()
        .filter(|name| !name.starts_with('*') && *name != KUBECONFIG_CONTEXT)
    {
        servers.push((
            name.clone(),
            if name.contains(':') {
                format!("[{name}]:{port}")
            } else {
                format!("{name}:{port}")
            },
        ));
    }

    let mut clusters = Vec::new();
    let mut contexts = Vec::new();
    for (name, address) in servers {
        let cluster = json!({"server": format!("https://{address}"), "certificate-authority-data": STANDARD.encode(ca_pem)});
        clusters.push(json!({"name": name, "cluster": cluster}));
        contexts.push(json!({"name": name, "context": {"cluster": name, "user": user}}));
    }

    let document = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": clusters,
        "users": [{
            "name": user,
            "user": {
                "client-certificate-data": STANDARD.encode(&credential.certificate_pem),
                "client-key-data": STANDARD.encode(trireme_identity::to_sec1(&credential.key_pem)),
            },
        }],
        "contexts": contexts,
        "current-context": endpoint.virtual_ip.map_or(KUBECONFIG_CONTEXT.to_owned(), |ip| ip.to_string()),
        "preferences": {},
    });

    let mut text =
        trireme_yaml::manifest::to_string(&document).unwrap_or_else(|_| document.to_string());
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text
}
