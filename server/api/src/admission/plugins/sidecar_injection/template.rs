//! The template for proxy injection: the `istio-proxy` container and its volumes, for sidecars and gateways.
//!
//! The proxy's command-line arguments tell it whether it is a sidecar or a gateway. It gets its identity from
//! environment variables that have the same names as in Istio. It also reads these mounted files:
//!
//! - The pod's labels and annotations, from [`PODINFO_PATH`].
//! - A service account token for authenticating to the control plane, from [`TOKEN_PATH`].
//! - The cluster's CA certificate, from [`CA_PATH`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};

use crate::auth::authenticate::TOKEN_AUDIENCE;

pub(crate) const CONTAINER: &str = "istio-proxy";
pub(crate) const IMAGE: &str = "trireme.local/proxy";
/// The UID that the proxy runs as. Traffic from this UID is exempt from interception.
pub(crate) const USER: i64 = 1337;
pub(crate) const STATUS_PORT: u16 = 15021;
const METRICS_PORT: u16 = 15090;
/// Ports on which a sidecar or the node proxy listens in the pod's network namespace.
pub(crate) const PROXY_PORTS: [u64; 6] = [15000, 15001, 15006, 15020, 15021, 15090];
/// The port on which Istio's agent serves both status and metrics. The value is a string because it is used in an
/// annotation.
pub(crate) const AGENT_PORT: &str = "15020";
/// Mount path of the downward API files `labels` and `annotations`.
pub(crate) const PODINFO_PATH: &str = "/etc/istio/pod";
/// Directory in the proxy container that holds `istio-token`, the service account token with which the proxy
/// authenticates to the control plane. The token has the audience [`TOKEN_AUDIENCE`].
pub(crate) const TOKEN_PATH: &str = "/var/run/secrets/tokens";
/// Directory in the proxy container that holds `root-cert.pem`, the CA certificate with which the proxy verifies the
/// control plane servers.
pub(crate) const CA_PATH: &str = "/var/run/secrets/istio";
/// The directory to which the proxy writes `cert-chain.pem` and `root-cert.pem` for inspection. In the proxy image,
/// `/etc/certs` contains symlinks to these files. The files are not written to an emptyDir volume, because `kubectl
/// drain` by default refuses to evict pods that have such a volume.
const CERTIFICATES_PATH: &str = "/dev/shm";
/// If the pod has a volume with this name, the proxy serves the SPIFFE Workload API on a Unix socket named `socket` in
/// that volume.
pub(crate) const WORKLOAD_SOCKET: &str = "workload-socket";
pub(crate) const WORKLOAD_SOCKET_PATH: &str = "/var/run/secrets/workload-spiffe-uds";
/// Lifetime of the proxy's projected service account token: 12 hours, as in Istio. The node agent renews the token well
/// before it expires.
const TOKEN_SECONDS: i64 = 43_200;
const API_PORT: u16 = 443;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Sidecar,
    Router,
}

/// The parameters of the injection template.
pub(crate) struct Proxy<'a> {
    pub role: Role,
    pub image: &'a str,
    /// ClusterIP of the API server, which also serves the mesh control plane.
    pub api_address: IpAddr,
    pub cluster_domain: &'a str,
    /// Name of the Deployment or other workload that owns the pod.
    pub workload: &'a str,
    /// API path of the workload, such as `kubernetes://apis/apps/v1/namespaces/default/deployments/web`.
    pub owner: &'a str,
    /// Comma-separated names of the application containers.
    pub app_containers: &'a str,
    /// The application's ports, as JSON.
    pub app_ports: &'a str,
    pub requests: BTreeMap<&'static str, String>,
    pub limits: BTreeMap<&'static str, String>,
}

/// Returns the proxy's resource requests for pods that do not override them by annotation.
pub(crate) fn default_requests() -> BTreeMap<&'static str, String> {
    BTreeMap::from([("cpu", "10m".to_owned()), ("memory", "40Mi".to_owned())])
}

pub(crate) fn container(proxy: &Proxy<'_>) -> Value {
    let role = match proxy.role {
        Role::Sidecar => "sidecar",
        Role::Router => "router",
    };
    let ready = json!({ "path": "/healthz/ready", "port": STATUS_PORT, "scheme": "HTTP" });
    let mut args = vec!["proxy".to_owned(), role.to_owned()];
    if proxy.api_address.is_ipv6() {
        // The cluster's primary IP family is IPv6, so bind the proxy's status and metrics ports to IPv6. Probes and
        // Prometheus connect to the pod's primary IP.
        args.extend([
            format!("--status=[::]:{STATUS_PORT}"),
            format!("--metrics=[::]:{METRICS_PORT}"),
            format!("--agent=[::]:{AGENT_PORT}"),
        ]);
    }

    let mut container = json!({
        "name": CONTAINER,
        "image": proxy.image,
        // The proxy image is preloaded on the node, so it need not be pulled.
        "imagePullPolicy": "IfNotPresent",
        "args": args,
        "env": environment(proxy),
        "ports": [{ "name": "http-envoy-prom", "containerPort": METRICS_PORT, "protocol": "TCP" }],
        "readinessProbe": {
            "httpGet": ready,
            "periodSeconds": 5,
            "timeoutSeconds": 3,
            "failureThreshold": 4,
        },
        // The startup probe allows ten minutes, as in Istio, so that a proxy that is waiting for the control plane is
        // not restarted.
        "startupProbe": {
            "httpGet": ready,
            "periodSeconds": 1,
            "timeoutSeconds": 3,
            "failureThreshold": 600,
        },
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "capabilities": { "drop": ["ALL"] },
            "privileged": false,
            "readOnlyRootFilesystem": true,
            "runAsGroup": USER,
            "runAsNonRoot": true,
            "runAsUser": USER,
            "seccompProfile": { "type": "RuntimeDefault" },
        },
        "volumeMounts": [
            { "name": "istio-podinfo", "mountPath": PODINFO_PATH },
            { "name": "istio-token", "mountPath": TOKEN_PATH, "readOnly": true },
            { "name": "istiod-ca-cert", "mountPath": CA_PATH, "readOnly": true },
        ],
    });

    let mut resources = json!({});
    for (side, amounts) in [("requests", &proxy.requests), ("limits", &proxy.limits)] {
        if !amounts.is_empty() {
            resources[side] = json!(amounts);
        }
    }

    container["resources"] = resources;
    if proxy.role == Role::Sidecar {
        // A native sidecar starts before the application, stops after it, and does not block Job completion.
        container["restartPolicy"] = "Always".into();
        // Keep-alive clients must move to another pod before the application stops listening.
        let drain = [
            "pilot-agent",
            "request",
            "POST",
            "drain_listeners?inboundonly&graceful",
        ];
        container["lifecycle"] = json!({ "preStop": { "exec": { "command": drain } } });
    }
    container
}

fn environment(proxy: &Proxy<'_>) -> Value {
    let field = |name: &str, path: &str| json!({ "name": name, "valueFrom": { "fieldRef": { "apiVersion": "v1", "fieldPath": path } } });
    let value = |name: &str, value: &str| json!({ "name": name, "value": value });
    let discovery = SocketAddr::new(proxy.api_address, API_PORT).to_string();
    json!([
        field("POD_NAME", "metadata.name"),
        field("POD_NAMESPACE", "metadata.namespace"),
        field("INSTANCE_IP", "status.podIP"),
        field("SERVICE_ACCOUNT", "spec.serviceAccountName"),
        field("HOST_IP", "status.hostIP"),
        field("ISTIO_META_NODE_NAME", "spec.nodeName"),
        value("DISCOVERY_ADDRESS", &discovery),
        value("CLUSTER_DOMAIN", proxy.cluster_domain),
        value("OUTPUT_CERTS", CERTIFICATES_PATH),
        value("TRUST_DOMAIN", "cluster.local"),
        value("ISTIO_META_CLUSTER_ID", "Kubernetes"),
        value("ISTIO_META_MESH_ID", "cluster.local"),
        value("ISTIO_META_INTERCEPTION_MODE", "REDIRECT"),
        value("ISTIO_META_WORKLOAD_NAME", proxy.workload),
        value("ISTIO_META_OWNER", proxy.owner),
        value("ISTIO_META_APP_CONTAINERS", proxy.app_containers),
        value("ISTIO_META_POD_PORTS", proxy.app_ports),
    ])
}

pub(crate) fn volumes() -> Vec<Value> {
    let item = |path: &str, field: &str| json!({ "path": path, "fieldRef": { "apiVersion": "v1", "fieldPath": field } });
    vec![
        json!({
            "name": "istio-podinfo",
            "downwardAPI": {
                "defaultMode": 0o644,
                "items": [item("labels", "metadata.labels"), item("annotations", "metadata.annotations")],
            },
        }),
        json!({
            "name": "istio-token",
            "projected": {
                "defaultMode": 0o644,
                "sources": [{ "serviceAccountToken": {
                    "audience": TOKEN_AUDIENCE,
                    "expirationSeconds": TOKEN_SECONDS,
                    "path": "istio-token",
                } }],
            },
        }),
        json!({
            "name": "istiod-ca-cert",
            "configMap": {
                "name": "kube-root-ca.crt",
                "defaultMode": 0o644,
                "items": [{ "key": "ca.crt", "path": "root-cert.pem" }],
            },
        }),
    ]
}
