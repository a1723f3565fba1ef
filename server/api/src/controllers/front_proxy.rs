//! Creates the front-proxy CA and publishes it to aggregated API servers in the
//! `extension-apiserver-authentication` ConfigMap.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use trireme_identity::CertificateAuthority;
use trireme_model::Value;
use trireme_model::kinds::{CONFIG_MAP, ROLE, ROLE_BINDING, SECRET};
use trireme_model::status::Status;

use super::bootstrap;
use crate::aggregation::front_proxy::{CA_SECRET, CLIENT_NAME, NAMESPACE, load_ca};
use crate::registry::verb::Caller;
use crate::registry::verb::create::ensure as ensure_object;

const CONFIGURATION: &str = "extension-apiserver-authentication";
const READER: &str = "extension-apiserver-authentication-reader";

/// Creates the front-proxy CA, ConfigMap and reader role if they are missing. `client_ca` is the PEM of the CA that
/// issues API client certificates.
pub(super) async fn ensure(caller: &Caller<'_>, client_ca: &str) -> Result<(), Status> {
    let store = &caller.registry.store;
    let key = SECRET.key(NAMESPACE, CA_SECRET);
    if store.read(&key)?.is_none() {
        let generated = CertificateAuthority::generate("trireme-front-proxy");
        let generated = generated.map_err(|error| Status::internal(error.to_string()))?;
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": CA_SECRET, "namespace": NAMESPACE},
            "type": "kubernetes.io/tls",
            "data": {
                "tls.crt": STANDARD.encode(generated.certificate_pem()),
                "tls.key": STANDARD.encode(generated.key_pem()),
            },
        });
        ensure_object(caller, SECRET, secret).await?;
    }

    let stored = store.read(&key)?;
    let stored = stored.ok_or_else(|| Status::not_found(SECRET, CA_SECRET))?;
    let ca = load_ca(&stored).map_err(|error| Status::internal(error.to_string()))?;
    let configuration = configuration(client_ca, ca.certificate_pem());
    let existing = store.read_value(&CONFIG_MAP.key(NAMESPACE, CONFIGURATION))?;
    if existing.is_none_or(|existing| existing["data"] != configuration["data"]) {
        bootstrap::put(caller, CONFIG_MAP, configuration).await?;
    }

    let [role, binding] = reader();
    ensure_object(caller, ROLE, role).await?;
    ensure_object(caller, ROLE_BINDING, binding).await?;
    Ok(())
}

fn configuration(client_ca: &str, front_proxy_ca: &str) -> Value {
    // Lists are JSON-encoded strings, as in kube-apiserver.
    json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": CONFIGURATION, "namespace": NAMESPACE},
        "data": {
            "client-ca-file": client_ca,
            "requestheader-allowed-names": json!([CLIENT_NAME]).to_string(),
            "requestheader-client-ca-file": front_proxy_ca,
            "requestheader-extra-headers-prefix": r#"["X-Remote-Extra-"]"#,
            "requestheader-group-headers": r#"["X-Remote-Group"]"#,
            "requestheader-uid-headers": r#"["X-Remote-Uid"]"#,
            "requestheader-username-headers": r#"["X-Remote-User"]"#,
        },
    })
}

/// Returns the Role that allows reading the `extension-apiserver-authentication` ConfigMap, and the default RoleBinding
/// for that Role. Extension API servers bind their own service accounts to the Role.
fn reader() -> [Value; 2] {
    let metadata = json!({
        "name": READER,
        "namespace": NAMESPACE,
        "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
        "annotations": {"rbac.authorization.kubernetes.io/autoupdate": "true"},
    });
    let group = ROLE.group();
    let user = |name: &str| json!({"apiGroup": group, "kind": "User", "name": name});
    let role = json!({
        "apiVersion": ROLE.api_version(),
        "kind": "Role",
        "metadata": metadata,
        "rules": [{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": [CONFIGURATION],
            "verbs": ["get", "list", "watch"]}],
    });
    let binding = json!({
        "apiVersion": ROLE_BINDING.api_version(),
        "kind": "RoleBinding",
        "metadata": metadata,
        "roleRef": {"apiGroup": group, "kind": "Role", "name": READER},
        "subjects": [user("system:kube-controller-manager"), user("system:kube-scheduler")],
    });
    [role, binding]
}
