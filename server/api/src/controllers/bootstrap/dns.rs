//! The `kube-dns` Service, through which charts expect to reach cluster DNS. It has no endpoints: each node sends its
//! traffic to the node's own DNS server.

use serde_json::json;
use trireme_model::kinds::SERVICE;
use trireme_model::status::Status;

use super::{Caller, ServiceNetwork, ensure_object};

/// By convention, cluster DNS has the tenth address of the Service CIDR.
const ADDRESS_OFFSET: u128 = 10;

pub(super) async fn ensure(caller: &Caller<'_>, network: ServiceNetwork) -> Result<(), Status> {
    let service = |address: Option<String>| {
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {
                "name": "kube-dns", "namespace": "kube-system",
                "labels": {"k8s-app": "kube-dns"},
                // Sidecars would reject TCP connections to a Service without endpoints.
                "annotations": {"networking.istio.io/exportTo": "~"},
            },
            "spec": {
                "clusterIP": address.unwrap_or_default(),
                "ports": [{"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "dns-tcp", "port": 53}],
            },
        })
    };
    let conventional = network
        .ranges()
        .next()
        .map(|range| range.at(ADDRESS_OFFSET).to_string());
    match ensure_object(caller, SERVICE, service(conventional)).await {
        // Another Service has the address.
        Err(status) if status.code == 422 => ensure_object(caller, SERVICE, service(None))
            .await
            .map(drop),
        result => result.map(drop),
    }
}
