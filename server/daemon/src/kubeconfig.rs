//! Generates the administrator's kubeconfig.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use trireme_identity::Credential;

/// Name of the context in generated kubeconfigs.
pub const KUBECONFIG_CONTEXT: &str = "trireme";

/// Returns a kubeconfig in YAML for the server `https://<address>`.
pub fn kubeconfig(address: &str, ca_pem: &str, credential: &Credential) -> String {
    let document = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{
            "name": "trireme",
            "cluster": {
                "server": format!("https://{address}"),
                "certificate-authority-data": STANDARD.encode(ca_pem),
            },
        }],
        "users": [{
            "name": "kubernetes-admin",
            "user": {
                "client-certificate-data": STANDARD.encode(&credential.certificate_pem),
                "client-key-data": STANDARD.encode(&credential.key_pem),
            },
        }],
        "contexts": [{
            "name": KUBECONFIG_CONTEXT,
            "context": {"cluster": "trireme", "user": "kubernetes-admin"},
        }],
        "current-context": KUBECONFIG_CONTEXT,
        "preferences": {},
    });
    let mut text = serde_yaml_ng::to_string(&document).unwrap_or_else(|_| document.to_string());
    if !text.ends_with('\n') {
        text.push('\n');
    }
    text
}
