//! Writes the enrollment files of a pod in the ambient mesh. These files hold the node proxy's configuration for that
//! pod, equivalent to the configuration that an injected sidecar gets.

use super::error::EnrollmentError;
use super::member::Member;
use k8s_openapi::api::core::v1::ServiceAccountTokenProjection;
use serde_json::{Value, json};
use std::fs::DirBuilder;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use trireme_model::ambient;
use trireme_network::intercept::PROXY_MARK;

const CONFIG_FILE: &str = "order.json";
/// The audience of the proxy's service account token. Like a sidecar's token, this token is accepted only by the mesh
/// control plane and is valid for 12 hours.
const TOKEN_AUDIENCE: &str = "istio-ca";
const TOKEN_SECONDS: i64 = 43_200;
const API_PORT: u16 = 443;
/// Locations of the system CA bundle on common Linux distributions. The node proxy reads only the first path, relative
/// to the `root` directory in each pod's proxy configuration. The host's bundle is therefore copied to that path.
const SYSTEM_CA_BUNDLES: [&str; 3] = [
    "etc/ssl/certs/ca-certificates.crt",
    "etc/pki/tls/certs/ca-bundle.crt",
    "etc/ssl/ca-bundle.pem",
];

pub(super) struct ProxyConfig {
    settings: Value,
    token: String,
    ca_bundle_pem: Arc<str>,
}

/// Builds a pod's current proxy configuration.
pub(super) async fn build_config(member: &Member) -> Result<ProxyConfig, EnrollmentError> {
    let ambient = &member.ambient;
    let pod = &member.pod;
    let projection = ServiceAccountTokenProjection {
        audience: Some(TOKEN_AUDIENCE.to_owned()),
        expiration_seconds: Some(TOKEN_SECONDS),
        path: String::new(),
    };
    let token = ambient.tokens.get(pod, "", &projection).await?;
    let services = ambient.services.borrow().clone();
    let api = services
        .services
        .get(&("default".to_owned(), "kubernetes".to_owned()));
    let api = api.and_then(|service| service.cluster_ips.first()?.parse().ok());
    let api = api.ok_or(EnrollmentError::ApiServiceUnknown)?;
    let file = |name: &str| std::fs::read_to_string(member.etc.join(name)).unwrap_or_default();
    let settings = json!({
        "network": member.network.to_string_lossy(),
        "mark": PROXY_MARK,
        "labels": pod.metadata.labels,
        "resolv_conf": file("resolv.conf"),
        "hosts": file("hosts"),
        "variables": {
            "POD_NAME": pod.metadata.name,
            "POD_NAMESPACE": pod.metadata.namespace,
            "INSTANCE_IP": member.ip,
            "ISTIO_PROMETHEUS_ANNOTATIONS": pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(ambient::APPLICATION_METRICS)),
            "SERVICE_ACCOUNT": pod.spec.as_ref().map(|spec| &spec.service_account_name),
            "CLUSTER_DOMAIN": ambient.context.config.cluster_domain,
            "DISCOVERY_ADDRESS": SocketAddr::new(api, API_PORT).to_string(),
            "ISTIO_META_NODE_NAME": ambient.context.config.name,
            "ISTIO_META_WORKLOAD_NAME": ambient::workload_name(&pod.metadata),
        },
    });
    Ok(ProxyConfig {
        settings,
        token,
        ca_bundle_pem: ambient.context.config.trust.ca_bundle_pem(),
    })
}

impl ProxyConfig {
    /// Writes a pod's node proxy configuration to `directory`. The token and the CA bundle are updated whenever they
    /// change. The configuration file is written only once, and last, because the proxy starts serving the pod as soon
    /// as that file exists.
    ///
    /// The files are not fsynced. They are useless after a power failure, because the pod's network namespace no longer
    /// exists then.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let root = directory.join("root");
        create_private_dir(&root)?;
        for (name, text) in [
            ("token", &*self.token),
            ("root-cert.pem", &*self.ca_bundle_pem),
        ] {
            let path = root.join(name);
            if !std::fs::read_to_string(&path).is_ok_and(|now| now == text) {
                trireme_atomic_file::replace_unsynced(&path, text.as_bytes())?;
            }
        }
        if exists(directory) {
            return Ok(());
        }
        let bundle_paths = SYSTEM_CA_BUNDLES.map(|path| Path::new("/").join(path));
        if let Some(found) = bundle_paths.iter().find(|path| path.is_file()) {
            let copy = root.join(SYSTEM_CA_BUNDLES[0]);
            create_private_dir(copy.parent().unwrap_or(&root))?;
            std::fs::copy(found, copy)?;
        }
        trireme_atomic_file::replace_unsynced(
            &directory.join(CONFIG_FILE),
            self.settings.to_string().as_bytes(),
        )
    }
}

/// Creates a directory and its parents, accessible only to root, because the mesh directories contain tokens and the
/// proxy's socket and log.
pub(super) fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

pub(super) fn exists(directory: &Path) -> bool {
    directory.join(CONFIG_FILE).exists()
}

pub(super) fn remove(directory: &Path) {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(directory = %directory.display(), %error, "failed to remove a pod's node proxy configuration");
        }
        _ => {}
    }
}
