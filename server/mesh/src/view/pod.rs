//! The subset of a pod's fields that the mesh uses.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use trireme_model::ambient::{self, PROXY_CONTAINER};
use trireme_model::istio::proxy_config::{OVERRIDES_ANNOTATION, Overrides};
use trireme_reconcile::ObjectKey;

use crate::locality::{LOCALITY_LABEL, Locality};
use crate::workload::Workload;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Pod {
    pub key: ObjectKey,
    /// Shared between the replicas of a workload. The map is larger than the rest of this struct.
    pub labels: Arc<BTreeMap<String, String>>,
    pub address: String,
    /// The pod's IP in the secondary family, if it is dual-stack.
    pub second_address: Option<String>,
    pub node: String,
    pub service_account: String,
    /// The name of the Deployment or other workload that owns the pod.
    pub workload: String,
    /// The pod's named container ports, as a map from port name to port number. Shared like `labels`.
    pub ports: Arc<BTreeMap<String, u32>>,
    /// True if the pod has an IP and has not terminated.
    pub live: bool,
    pub ready: bool,
    /// True if the pod has a sidecar, is served by its node's ambient proxy, or is a gateway.
    pub meshed: bool,
    /// True if inbound traffic passes through a proxy, either a sidecar or the node's ambient proxy.
    pub sidecar: bool,
    /// True if the pod's spec runs the mesh proxy container as a gateway rather than as a sidecar.
    pub gateway: bool,
    /// The inbound ports whose traffic is redirected to the pod's mesh proxy. `None` means all ports.
    pub intercepted_ports: Option<Box<[u32]>>,
    /// The inbound ports whose traffic bypasses the pod's mesh proxy, from the `excludeInboundPorts` annotation.
    pub excluded_ports: Box<[u32]>,
    /// Boxed because few pods have any.
    pub overrides: Option<Box<Overrides>>,
}

/// The pod annotations that list which inbound ports are intercepted, and which are excluded from interception.
const INCLUDED_PORTS: &str = "traffic.sidecar.istio.io/includeInboundPorts";
const EXCLUDED_PORTS: &str = "traffic.sidecar.istio.io/excludeInboundPorts";

fn ports(text: &str) -> Box<[u32]> {
    let all = text.split(',').filter_map(|port| port.trim().parse().ok());
    all.collect()
}

impl Pod {
    pub fn read(key: ObjectKey, pod: &core::Pod) -> Pod {
        let labels = pod.metadata.labels.clone().unwrap_or_default();
        let spec = pod.spec.as_ref();
        let status = pod.status.as_ref();
        let containers = || {
            let init = spec.and_then(|spec| spec.init_containers.as_ref());
            let main = spec.map(|spec| &spec.containers);
            main.into_iter().chain(init).flatten()
        };
        let mut ports = BTreeMap::new();
        for port in containers()
            .filter_map(|container| container.ports.as_ref())
            .flatten()
        {
            if let Some(name) = &port.name
                && let Ok(number) = u32::try_from(port.container_port)
            {
                ports.entry(name.clone()).or_insert(number);
            }
        }

        // Decide whether the pod is in ambient mode from its status condition, not from the ambient label. The node
        // sets the condition once it redirects the pod's traffic to the ambient proxy. A labelled pod may not be
        // redirected yet, and clients must not use mTLS to it until it is.
        let is_ambient = ambient::is_redirected(pod);

        // The ambient proxy intercepts every port, so the annotations that include or exclude inbound ports do not
        // apply.
        let annotations = pod.metadata.annotations.as_ref().filter(|_| !is_ambient);
        let annotation = |name: &str| annotations.and_then(|all| all.get(name));
        let address = status
            .and_then(|status| status.pod_ip.clone())
            .unwrap_or_default();
        let phase = status
            .and_then(|status| status.phase.as_deref())
            .unwrap_or("");
        let ready = status
            .and_then(|status| status.conditions.as_ref())
            .into_iter()
            .flatten()
            .any(|condition| condition.type_ == "Ready" && condition.status == "True");
        Pod {
            workload: ambient::workload_name(&pod.metadata).to_owned(),
            key,
            node: spec
                .and_then(|spec| spec.node_name.clone())
                .unwrap_or_default(),
            service_account: spec
                .and_then(|spec| spec.service_account_name.clone())
                .unwrap_or_else(|| "default".to_owned()),
            live: !address.is_empty() && phase != "Succeeded" && phase != "Failed",
            ready: ready && pod.metadata.deletion_timestamp.is_none(),
            meshed: is_ambient || containers().any(|container| container.name == PROXY_CONTAINER),
            sidecar: is_ambient || spec.is_some_and(has_sidecar),
            gateway: spec.is_some_and(is_gateway),
            intercepted_ports: annotation(INCLUDED_PORTS)
                .filter(|text| text.trim() != "*")
                .map(|text| self::ports(text)),
            excluded_ports: annotation(EXCLUDED_PORTS)
                .map_or_else(Box::default, |text| self::ports(text)),
            address,
            second_address: status
                .and_then(|status| Some(status.pod_ips.as_ref()?.get(1)?.ip.clone())),
            ports: Arc::new(ports),
            labels: Arc::new(labels),
            overrides: annotation(OVERRIDES_ANNOTATION)
                .and_then(|text| serde_json::from_str(text).ok()),
        }
    }

    /// Returns true if inbound traffic to this port passes through a proxy.
    pub fn is_behind_proxy(&self, port: u32) -> bool {
        let is_intercepted = self
            .intercepted_ports
            .as_ref()
            .is_none_or(|ports| ports.contains(&port));
        self.sidecar && is_intercepted && !self.excluded_ports.contains(&port)
    }

    /// Returns the locality from the pod's `istio-locality` label, which uses dots instead of slashes.
    pub fn locality_from_label(&self) -> Option<Locality> {
        let text = self.labels.get(LOCALITY_LABEL)?;
        Some(Locality::parse(&text.replace('.', "/")))
    }
}

fn is_gateway(spec: &core::PodSpec) -> bool {
    let mut proxies = spec
        .containers
        .iter()
        .filter(|container| container.name == PROXY_CONTAINER);
    proxies.any(|proxy| {
        !has_sidecar(spec)
            || proxy
                .args
                .iter()
                .flatten()
                .any(|argument| argument == "router")
    })
}

/// Returns true if the pod runs the mesh proxy container next to an application container. A pod that runs only the
/// proxy is a gateway.
fn has_sidecar(spec: &core::PodSpec) -> bool {
    let mut before = spec.init_containers.iter().flatten();
    let main = &spec.containers;
    before.any(|container| container.name == PROXY_CONTAINER)
        || (main.len() > 1
            && main
                .iter()
                .any(|container| container.name == PROXY_CONTAINER))
}

/// Returns the Istio canonical service name and revision for a workload with these labels. The
/// `service.istio.io/canonical-*` labels take precedence, followed by the `app.kubernetes.io` labels, and then by `app`
/// and `version`. The defaults are `workload` and `latest`.
pub fn canonical(labels: &BTreeMap<String, String>, workload: &str) -> (String, String) {
    let first = |names: [&str; 3], default: &str| {
        let mut found = names.iter().filter_map(|name| labels.get(*name));
        found
            .next()
            .map_or_else(|| default.to_owned(), Clone::clone)
    };
    (
        first(
            [
                "service.istio.io/canonical-name",
                "app.kubernetes.io/name",
                "app",
            ],
            workload,
        ),
        first(
            [
                "service.istio.io/canonical-revision",
                "app.kubernetes.io/version",
                "version",
            ],
            "latest",
        ),
    )
}

impl super::View {
    /// Returns the proxy settings in which a workload differs from the MeshConfig.
    pub fn overrides(&self, workload: &Workload) -> Overrides {
        self.pods
            .get(&workload.key())
            .and_then(|pod| pod.overrides.as_deref().copied())
            .unwrap_or_default()
    }
}
