//! Service update strategy: preserves allocated cluster IPs and node ports, and drops fields that belong to the
//! previous Service type.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use trireme_model::meta::map_mut;

const HEALTH_CHECK_NODE_PORT: &str = "healthCheckNodePort";

fn type_of(spec: Option<&Map<String, Value>>) -> String {
    spec.and_then(|spec| spec.get("type"))
        .and_then(Value::as_str)
        .unwrap_or("ClusterIP")
        .to_owned()
}

fn has_node_ports(kind: &str) -> bool {
    matches!(kind, "NodePort" | "LoadBalancer")
}

/// Returns true if a field of the Service spec still has its stored value. Such a field is assumed not to have been set
/// deliberately by the update.
fn is_unchanged(new: &Map<String, Value>, old: &Value, field: &str) -> bool {
    new.get(field) == old.get(field)
}

pub fn prepare_update(new: &mut Value, old: &Value) {
    let old_spec = &old["spec"];
    let old_type = type_of(old_spec.as_object());
    let Some(spec) = map_mut(new).get_mut("spec").and_then(Value::as_object_mut) else {
        return;
    };
    let new_type = type_of(Some(&*spec));
    if new_type != "ExternalName" && old_type != "ExternalName" {
        keep_cluster_ips(spec, old_spec);
    }
    if has_node_ports(&new_type) {
        keep_node_ports(spec, old_spec);
    }

    let is_local = spec
        .get("externalTrafficPolicy")
        .is_some_and(|policy| policy == "Local");
    if new_type != "LoadBalancer" || !is_local {
        drop_unchanged(spec, old_spec, &[HEALTH_CHECK_NODE_PORT]);
    } else if spec
        .get(HEALTH_CHECK_NODE_PORT)
        .and_then(Value::as_i64)
        .unwrap_or(0)
        == 0
        && let Some(port) = old_spec.get(HEALTH_CHECK_NODE_PORT)
    {
        spec.insert(HEALTH_CHECK_NODE_PORT.to_owned(), port.clone());
    }

    if new_type != old_type {
        drop_type_dependent_fields(spec, old_spec, &new_type, &old_type);
    }
}

/// Keeps the stored cluster IPs and IP families if the update omits them.
fn keep_cluster_ips(spec: &mut Map<String, Value>, old: &Value) {
    for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
        let empty = match spec.get(field) {
            None => true,
            Some(Value::String(text)) => text.is_empty() && field != "ipFamilyPolicy",
            Some(Value::Array(list)) => list.is_empty(),
            Some(_) => false,
        };
        if empty && let Some(value) = old.get(field) {
            spec.insert(field.to_owned(), value.clone());
        }
    }
}

/// For each port that remains in the Service, keeps the stored `nodePort` if the update omits that field.
fn keep_node_ports(spec: &mut Map<String, Value>, old: &Value) {
    let stored = old
        .get("ports")
        .and_then(Value::as_array)
        .map(Vec::as_slice)
        .unwrap_or_default();
    let identity = |port: &Value| {
        let protocol = port
            .get("protocol")
            .and_then(Value::as_str)
            .unwrap_or("TCP")
            .to_owned();
        (port.get("port").and_then(Value::as_i64), protocol)
    };
    // Collect in reverse order, so that the map keeps the first entry if a port is listed twice.
    let stored: BTreeMap<_, _> = stored
        .iter()
        .rev()
        .map(|port| (identity(port), port))
        .collect();
    for port in spec
        .get_mut("ports")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        if port.get("nodePort").and_then(Value::as_i64).unwrap_or(0) == 0
            && let Some(stored_port) = stored.get(&identity(port))
            && let Some(node_port) = stored_port.get("nodePort")
        {
            map_mut(port).insert("nodePort".to_owned(), node_port.clone());
        }
    }
}

fn drop_unchanged(spec: &mut Map<String, Value>, old: &Value, fields: &[&str]) {
    for field in fields {
        if is_unchanged(spec, old, field) {
            spec.remove(*field);
        }
    }
}

/// Drops fields that are invalid for the new Service type, so that a patch of `type` alone succeeds.
fn drop_type_dependent_fields(
    spec: &mut Map<String, Value>,
    old: &Value,
    new_type: &str,
    old_type: &str,
) {
    if new_type == "ExternalName" && is_unchanged(spec, old, "clusterIP") {
        for field in [
            "clusterIP",
            "clusterIPs",
            "ipFamilies",
            "ipFamilyPolicy",
            "internalTrafficPolicy",
        ] {
            spec.remove(field);
        }
    }

    if old_type == "LoadBalancer" {
        drop_unchanged(
            spec,
            old,
            &["allocateLoadBalancerNodePorts", "loadBalancerClass"],
        );
    }

    if has_node_ports(old_type) && !has_node_ports(new_type) {
        drop_unchanged(spec, old, &["externalTrafficPolicy"]);
        let stored: BTreeSet<i64> = old
            .get("ports")
            .and_then(Value::as_array)
            .into_iter()
            .flatten()
            .filter_map(|port| port["nodePort"].as_i64())
            .collect();
        for port in spec
            .get_mut("ports")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let port = map_mut(port);
            if port
                .get("nodePort")
                .and_then(Value::as_i64)
                .is_some_and(|number| stored.contains(&number))
            {
                port.remove("nodePort");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node_port() -> Value {
        json!({"spec": {"type": "NodePort", "clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9"],
            "externalTrafficPolicy": "Cluster", "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}]}})
    }

    #[test]
    fn omitted_allocations_are_preserved() {
        let mut new = json!({"spec": {"type": "NodePort", "ports": [{"port": 80}, {"port": 81}]}});
        prepare_update(&mut new, &node_port());
        assert_eq!(new["spec"]["clusterIP"], "10.43.0.9");
        assert_eq!(
            new["spec"]["ports"],
            json!([{"port": 80, "nodePort": 30080}, {"port": 81}])
        );
    }

    #[test]
    fn type_change_drops_fields_of_the_old_type() {
        let mut new = node_port();
        new["spec"]["type"] = json!("ClusterIP");
        prepare_update(&mut new, &node_port());
        assert_eq!(
            new["spec"],
            json!({"type": "ClusterIP", "clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9"],
                "ports": [{"port": 80, "protocol": "TCP"}]})
        );
        let mut new = node_port();
        new["spec"]["type"] = json!("ExternalName");
        new["spec"]["externalName"] = json!("example.com");
        prepare_update(&mut new, &node_port());
        assert!(new["spec"].get("clusterIP").is_none());
    }
}
