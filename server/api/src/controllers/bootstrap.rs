//! Bootstrap controller: creates the objects that every cluster starts with.

mod classes;
mod component_roles;
mod disable;
mod dns;
mod gateways;
mod rbac_reconcile;
mod roles;
mod service_cidr;

use std::net::SocketAddr;
use std::sync::Arc;

use serde_json::{Value, json};
use trireme_model::components::Component;
use trireme_model::istio::host_ownership::{ENFORCE, MODE_ANNOTATION, SETTINGS_NAMESPACE};
use trireme_model::kinds::{CLUSTER_ROLE, ENDPOINT_SLICE, ENDPOINTS, Kind, NAMESPACE, SERVICE};
use trireme_model::status::Status;
use trireme_model::{flowcontrol, meta};
use trireme_rules::kinds;

use crate::admission::ServiceNetwork;
use crate::admission::plugins::namespace_lifecycle::PERMANENT;
use crate::registry::Registry;
use crate::registry::verb::Caller;
use crate::registry::verb::create::ensure as ensure_object;
use crate::registry::verb::update::{UpdateRequest, update};
use crate::request::identity::Identity;
use crate::request::params::WriteOptions;
use crate::request::route::Target;
use crate::storage::store::Store;

const API_SERVICE: &str = "kubernetes";
const API_NAMESPACE: &str = "default";
const API_PORT: u16 = 443;
/// Maximum number of attempts to write one of the cluster's initial objects. A write is retried if it conflicts with a
/// concurrent write by another server.
const MAX_ATTEMPTS: u32 = 5;

/// The settings that determine the bootstrap objects.
pub(crate) struct BootstrapConfig {
    pub service_network: ServiceNetwork,
    pub cluster_domain: String,
    /// The endpoints of the `kubernetes` Service.
    pub server_addresses: Vec<SocketAddr>,
    /// Whether to create the objects that only a cluster with nodes needs: the mesh's gateways and the DNS Service.
    pub add_ons: bool,
    pub disabled: Vec<Component>,
}

/// Returns the bootstrap objects. Namespaces come first, because other objects are created in them.
pub(crate) fn objects() -> Vec<Value> {
    let mut objects: Vec<Value> = PERMANENT
        .iter()
        .map(
            |name| json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } }),
        )
        .collect();
    objects.extend(
        kinds::SYSTEM_CLASSES
            .iter()
            .map(|(name, value, description)| {
                json!({
                    "apiVersion": "scheduling.k8s.io/v1",
                    "kind": "PriorityClass",
                    "metadata": { "name": name },
                    "value": value,
                    "description": description,
                })
            }),
    );
    objects.extend(roles::objects());
    objects.extend(flowcontrol::objects());
    objects.push(json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": API_SERVICE,
            "namespace": API_NAMESPACE,
            "labels": { "component": "apiserver", "provider": "kubernetes" },
        },
        "spec": {
            "type": "ClusterIP",
            "ports": [{ "name": "https", "protocol": "TCP", "port": API_PORT, "targetPort": 6443 }],
        },
    }));
    objects
}

pub(crate) async fn ensure(
    registry: &Arc<Registry>,
    config: &BootstrapConfig,
) -> Result<(), Status> {
    let identity = Identity::server();
    let caller = Caller {
        registry,
        identity: &identity,
    };
    let mut all = objects();
    if config.add_ons {
        all.extend(gateways::settings());
        for (component, objects) in
            gateways::objects(config.service_network, &config.cluster_domain)
        {
            match config.disabled.contains(&component) {
                true => _ = disable::remove(&caller, &objects).await,
                false => all.extend(objects),
            }
        }
    }

    let served = registry.crds.kinds();
    for mut object in all {
        let kind = served
            .find_kind(meta::api_version(&object), meta::kind(&object))
            .ok_or_else(|| {
                Status::internal(format!(
                    "bootstrap object has unknown kind {}",
                    meta::kind(&object)
                ))
            })?;
        if *kind == *SERVICE && meta::name(&object) == API_SERVICE {
            object["spec"]["clusterIP"] = config.service_network.api_address().to_string().into();
            let port = config
                .server_addresses
                .first()
                .map_or(6443, SocketAddr::port);
            object["spec"]["ports"][0]["targetPort"] = port.into();
        }

        if *kind == *NAMESPACE && meta::name(&object) == SETTINGS_NAMESPACE {
            // Make new clusters enforce hostname ownership between namespaces, by annotating the `kube-system`
            // Namespace. The annotation is stored only if this call creates the Namespace. An upgraded or restored
            // cluster already has the Namespace, and so keeps its existing setting.
            meta::set_annotation(&mut object, MODE_ANNOTATION, ENFORCE);
        }

        let role = (*kind == *CLUSTER_ROLE).then(|| object.clone());
        if !ensure_object(&caller, kind, object).await?
            && let Some(role) = role
        {
            rbac_reconcile::reconcile(&caller, &role).await?;
        }
    }

    classes::ensure(&caller, config).await?;
    service_cidr::ensure(&caller, config.service_network).await?;
    // A webhook or a full Service CIDR can fail these steps, which must not keep the controllers from starting.
    if config.add_ons
        && let Err(error) = dns::ensure(&caller, config.service_network).await
    {
        tracing::warn!(%error, "failed to create the kube-dns Service");
    }

    if config.disabled.contains(&Component::LoadBalancer)
        && let Err(error) = disable::withdraw_addresses(&caller).await
    {
        tracing::warn!(%error, "failed to withdraw the addresses of the disabled load balancer");
    }
    publish_servers(registry, config.service_network, &config.server_addresses).await
}

/// Returns true if the `kubernetes` Service, its Endpoints or its EndpointSlice has been deleted.
pub(crate) fn is_api_service_missing(store: &Store, published: &[SocketAddr]) -> bool {
    let is_missing = |kind| {
        let target = Target::object(kind, API_NAMESPACE, API_SERVICE);
        matches!(store.read(&target.key()), Ok(None))
    };
    let has_endpoints = published.iter().any(is_endpoint);
    is_missing(SERVICE) || has_endpoints && (is_missing(ENDPOINTS) || is_missing(ENDPOINT_SLICE))
}

/// Returns true if pods can reach a server at this address.
fn is_endpoint(address: &SocketAddr) -> bool {
    !address.ip().is_loopback()
}

/// Writes the Endpoints and EndpointSlice of the `kubernetes` Service, which has no selector or pods.
pub(crate) async fn publish_servers(
    registry: &Arc<Registry>,
    service_network: ServiceNetwork,
    addresses: &[SocketAddr],
) -> Result<(), Status> {
    let mut addresses: Vec<SocketAddr> = addresses.iter().copied().filter(is_endpoint).collect();
    if addresses.is_empty() {
        return Ok(());
    }
    let identity = Identity::server();
    let caller = Caller {
        registry,
        identity: &identity,
    };
    addresses.sort();
    addresses.dedup();

    // All servers of a cluster are configured with the same port.
    let port = addresses.first().map_or(6443, SocketAddr::port);
    let ips: Vec<String> = addresses
        .iter()
        .map(|address| address.ip().to_string())
        .collect();
    let ports = json!([{ "name": "https", "port": port, "protocol": "TCP" }]);
    let endpoints = json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": {
            "name": API_SERVICE,
            "namespace": API_NAMESPACE,
            "labels": { "endpointslice.kubernetes.io/skip-mirror": "true" },
        },
        "subsets": [{ "addresses": ips.iter().map(|ip| json!({ "ip": ip })).collect::<Vec<_>>(), "ports": ports }],
    });

    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": API_SERVICE,
            "namespace": API_NAMESPACE,
            "labels": { "kubernetes.io/service-name": API_SERVICE },
        },
        "addressType": if service_network.api_address().is_ipv6() { "IPv6" } else { "IPv4" },
        "endpoints": ips
            .iter()
            .map(|ip| json!({ "addresses": [ip], "conditions": { "ready": true } }))
            .collect::<Vec<_>>(),
        "ports": ports,
    });
    put(&caller, ENDPOINTS, endpoints).await?;
    put(&caller, ENDPOINT_SLICE, slice).await
}

/// Creates the object, or replaces it if it exists.
pub(crate) async fn put(caller: &Caller<'_>, kind: &Kind, object: Value) -> Result<(), Status> {
    let target = Target::object(kind, meta::namespace(&object), meta::name(&object));
    for _ in 0..MAX_ATTEMPTS {
        if ensure_object(caller, kind, object.clone()).await? {
            return Ok(());
        }
        let request = UpdateRequest {
            target: target.clone(),
            object: object.clone(),
            duplicates: Vec::new(),
            options: WriteOptions {
                field_manager: "trireme".to_owned(),
                ..WriteOptions::default()
            },
        };
        match update(caller, request).await {
            Ok(_) => return Ok(()),
            Err(status) if status.code == 404 => {}
            Err(status) => return Err(status),
        }
    }
    Err(Status::modified(kind, meta::name(&object)))
}
