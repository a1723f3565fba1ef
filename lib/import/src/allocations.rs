//! Cluster IPs and node ports of a Service that the target cannot allocate.

use serde_json::Value;
use trireme_model::meta;

use crate::change::Change;
use crate::object::{is_kubernetes, remove_fields};

/// The fields that determine the cluster IPs of a Service.
const CLUSTER_IP_FIELDS: [&str; 4] = [
    "spec.clusterIP",
    "spec.clusterIPs",
    "spec.ipFamilies",
    "spec.ipFamilyPolicy",
];
const HEALTH_CHECK_PORT_FIELD: &str = "spec.healthCheckNodePort";

/// A value of a Service that the target can allocate itself.
enum Allocation {
    ClusterIps,
    HealthCheckNodePort,
    NodePort { port_index: usize },
}

impl Allocation {
    /// Returns the first allocation that one of the rejected fields refers to.
    fn find(invalid_fields: &[String]) -> Option<Allocation> {
        if invalid_fields.iter().any(|field| is_cluster_ip(field)) {
            return Some(Allocation::ClusterIps);
        }
        if invalid_fields
            .iter()
            .any(|field| field == HEALTH_CHECK_PORT_FIELD)
        {
            return Some(Allocation::HealthCheckNodePort);
        }

        let port_index = invalid_fields
            .iter()
            .find_map(|field| node_port_index(field))?;
        Some(Allocation::NodePort { port_index })
    }

    fn remove_from(self, service: &mut Value) -> Change {
        match self {
            Allocation::ClusterIps => {
                remove_fields(service, "/spec", &["clusterIPs", "ipFamilies"]);
                let is_headless = service["spec"]["clusterIP"] == "None";
                if !is_headless {
                    remove_fields(service, "/spec", &["clusterIP"]);
                }
                Change::NewClusterIp
            }
            Allocation::HealthCheckNodePort => {
                remove_fields(service, "/spec", &["healthCheckNodePort"]);
                Change::NewHealthCheckNodePort
            }
            Allocation::NodePort { port_index } => {
                remove_fields(service, &format!("/spec/ports/{port_index}"), &["nodePort"]);
                Change::NewNodePort
            }
        }
    }
}

/// Removes the cluster IPs or one node port of a Service that the target has rejected, so that the target allocates new
/// ones. `invalid_fields` are the field paths in the causes of the rejection, such as `spec.ports[0].nodePort`.
///
/// Returns `None` if `object` is unchanged. It is then not a Service, or it was rejected for another reason.
pub fn release_allocations(object: &mut Value, invalid_fields: &[String]) -> Option<Change> {
    if meta::kind(object) != "Service" || !is_kubernetes(object) {
        return None;
    }

    let allocation = Allocation::find(invalid_fields)?;
    let before = object.clone();
    let change = allocation.remove_from(object);
    (*object != before).then_some(change)
}

/// Returns true if a field path is one of [`CLUSTER_IP_FIELDS`], or an item of one.
fn is_cluster_ip(field: &str) -> bool {
    let without_index = field.split_once('[').map_or(field, |(list, _)| list);
    CLUSTER_IP_FIELDS.contains(&without_index)
}

/// Returns the index in a field path of the form `spec.ports[INDEX].nodePort`.
fn node_port_index(field: &str) -> Option<usize> {
    let index = field
        .strip_prefix("spec.ports[")?
        .strip_suffix("].nodePort")?;
    index.parse().ok()
}
