//! What the node's proxy is told of a pod: all that injection gives to a sidecar.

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

const ORDER: &str = "order.json";
/// A token for the control plane alone, for half a day: a sidecar's.
const TOKEN_AUDIENCE: &str = "istio-ca";
const TOKEN_SECONDS: i64 = 43_200;
const API_PORT: u16 = 443;
/// Where distributions keep the authorities that the public trusts; the proxy looks at the first.
const PUBLIC_AUTHORITIES: [&str; 3] = [
    "etc/ssl/certs/ca-certificates.crt",
    "etc/pki/tls/certs/ca-bundle.crt",
    "etc/ssl/ca-bundle.pem",
];

pub(super) struct Order {
    told: Value,
    token: String,
    authorities_pem: Arc<str>,
}

/// The order of a pod as it would be now.
pub(super) async fn of(member: &Member) -> Result<Order, String> {
    let (ambient, pod) = (&member.ambient, &member.pod);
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
    let api = api.and_then(|it| it.spec.as_ref()?.cluster_ip.as_ref()?.parse().ok());
    let api = api.ok_or("the node has not heard of Service default/kubernetes")?;
    let file = |name: &str| std::fs::read_to_string(member.etc.join(name)).unwrap_or_default();
    let told = json!({
        "network": member.network.to_string_lossy(),
        "mark": PROXY_MARK,
        "labels": pod.metadata.labels,
        "resolv_conf": file("resolv.conf"),
        "hosts": file("hosts"),
        "variables": {
            "POD_NAME": pod.metadata.name,
            "POD_NAMESPACE": pod.metadata.namespace,
            "INSTANCE_IP": member.ip,
            "SERVICE_ACCOUNT": pod.spec.as_ref().map(|it| &it.service_account_name),
            "CLUSTER_DOMAIN": ambient.context.config.cluster_domain,
            "DISCOVERY_ADDRESS": SocketAddr::new(api, API_PORT).to_string(),
            "ISTIO_META_NODE_NAME": ambient.context.config.name,
            "ISTIO_META_WORKLOAD_NAME": ambient::workload_name(&pod.metadata),
        },
    });
    Ok(Order {
        told,
        token,
        authorities_pem: ambient.context.config.trust.authorities_pem(),
    })
}

impl Order {
    /// Token and authorities as they are now; the order itself once, and last, since the proxy begins with it.
    ///
    /// Nothing waits for the disk: no pod's network outlives the machine's power.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let root = directory.join("root");
        make_directory(&root)?;
        for (name, text) in [
            ("token", &*self.token),
            ("root-cert.pem", &*self.authorities_pem),
        ] {
            let path = root.join(name);
            if !std::fs::read_to_string(&path).is_ok_and(|now| now == text) {
                trireme_atomic_file::replace_soon(&path, text.as_bytes())?;
            }
        }
        if exists(directory) {
            return Ok(());
        }
        let public = PUBLIC_AUTHORITIES.map(|it| Path::new("/").join(it));
        if let Some(found) = public.iter().find(|it| it.is_file()) {
            let copy = root.join(PUBLIC_AUTHORITIES[0]);
            make_directory(copy.parent().unwrap_or(&root))?;
            std::fs::copy(found, copy)?;
        }
        trireme_atomic_file::replace_soon(&directory.join(ORDER), self.told.to_string().as_bytes())
    }
}

/// With those above it, for root alone: tokens, the proxy's socket and its log are below.
pub(super) fn make_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

pub(super) fn exists(directory: &Path) -> bool {
    directory.join(ORDER).exists()
}

pub(super) fn remove(directory: &Path) {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(directory = %directory.display(), %error, "an order of the node's proxy could not be removed");
        }
        _ => {}
    }
}
