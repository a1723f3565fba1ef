//! Tests for ClusterRole aggregation.

use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::kinds;

use trireme_reference_model::cluster::World;

fn role(name: &str, labels: Value, resources: &[&str]) -> Value {
    let rules: Vec<Value> = resources
        .iter()
        .map(|resource| json!({"apiGroups": [""], "resources": [resource], "verbs": ["get"]}))
        .collect();
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": name, "labels": labels}, "rules": rules})
}

fn aggregated_role(name: &str, selectors: Value) -> Value {
    let mut role = role(name, json!({}), &["left-over"]);
    role["aggregationRule"] = json!({"clusterRoleSelectors": selectors});
    role
}

fn resources(world: &World, name: &str) -> Vec<String> {
    let role = world.get(kinds::CLUSTER_ROLE, "", name).unwrap();
    let rules = role["rules"].as_array().unwrap();
    rules
        .iter()
        .map(|rule| rule["resources"][0].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn aggregated_role_has_exactly_the_selected_rules() {
    let mut world = World::new(1);
    for role in [
        role("b", json!({"to": "all"}), &["pods", "secrets"]),
        role("a", json!({"to": "all", "more": "yes"}), &["pods", "nodes"]),
        role("c", json!({"to": "none"}), &["events"]),
        aggregated_role(
            "all",
            json!([{"matchLabels": {"more": "yes"}}, {"matchLabels": {"to": "all"}}]),
        ),
        // The aggregated ClusterRole `beyond` selects roles labelled `to=up`. Later in the test, the aggregated
        // ClusterRole `all` gets that label, so the aggregation becomes nested.
        aggregated_role(
            "beyond",
            json!([{"matchExpressions": [{"key": "to", "operator": "In", "values": ["none", "up"]}]}]),
        ),
    ] {
        world.create(kinds::CLUSTER_ROLE, role).unwrap();
    }
    world.settle();
    assert_eq!(resources(&world, "all"), ["pods", "nodes", "secrets"]);
    assert_eq!(resources(&world, "beyond"), ["events"]);

    // The aggregated ClusterRole follows changes to the labels or rules of its source roles.
    world.edit(kinds::CLUSTER_ROLE, "all", |role| {
        role["metadata"]["labels"] = json!({"to": "up"});
    });
    world.edit(kinds::CLUSTER_ROLE, "a", |role| {
        role["metadata"]["labels"] = json!({});
    });
    world.edit(kinds::CLUSTER_ROLE, "b", |role| {
        role["rules"][1]["resources"][0] = json!("leases");
    });
    world.settle();
    assert_eq!(resources(&world, "all"), ["pods", "leases"]);
    assert_eq!(resources(&world, "beyond"), ["pods", "leases", "events"]);
    let key = ObjectKey::cluster("b");
    world
        .delete(kinds::CLUSTER_ROLE, key, None, "Background")
        .unwrap();
    world.settle();
    assert_eq!(resources(&world, "beyond"), ["events"]);
    world.assert_fixpoint();
}
