//! Tests for the IPs of `LoadBalancer` Services.

use serde_json::{Value, json};
use trireme_model::kinds;

use trireme_reference_model::cluster::World;
use trireme_reference_model::cluster::invariants::addresses_are_unique;

fn node(name: &str, address: &str, ready: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": {},
        "status": {"addresses": [{"type": "Hostname", "address": name}, {"type": "InternalIP", "address": address}],
            "conditions": [{"type": "Ready", "status": ready}]}})
}

fn service(name: &str, kind: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "default"},
        "spec": {"type": kind, "clusterIP": "10.43.0.9", "ports": [{"port": 80}]}, "status": {"loadBalancer": {}}})
}

fn addresses(world: &World, name: &str) -> Vec<String> {
    let service = world.get(kinds::SERVICE, "default", name).unwrap();
    service["status"]["loadBalancer"]["ingress"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|ingress| ingress["ip"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn load_balancer_uses_ready_node_ips() {
    let mut world = World::new(1);
    for object in [
        node("b", "192.168.7.10", "True"),
        node("a", "192.168.7.9", "True"),
        node("c", "192.168.7.11", "Unknown"),
    ] {
        world.create(kinds::NODE, object).unwrap();
    }
    for object in [
        service("open", "LoadBalancer"),
        service("closed", "ClusterIP"),
    ] {
        world.create(kinds::SERVICE, object).unwrap();
    }
    let mut foreign = service("foreign", "LoadBalancer");
    foreign["spec"]["loadBalancerClass"] = "example.com/other".into();
    world.create(kinds::SERVICE, foreign).unwrap();
    world.settle();
    assert_eq!(addresses(&world, "open"), ["192.168.7.9", "192.168.7.10"]);
    assert!(addresses(&world, "closed").is_empty());
    assert!(addresses(&world, "foreign").is_empty());

    let writes = world.writes;
    world.settle();
    assert_eq!(world.writes, writes, "a settled cluster must not write");

    let mut lost = world.get(kinds::NODE, "", "a").unwrap().clone();
    lost["status"]["conditions"][0]["status"] = "Unknown".into();
    world.update_status(kinds::NODE, lost).unwrap();
    world.settle();
    assert_eq!(addresses(&world, "open"), ["192.168.7.10"]);

    world.edit(kinds::NODE, "b", |node| {
        node["metadata"]["labels"] =
            json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    });
    world.settle();
    assert!(addresses(&world, "open").is_empty());
}

#[test]
fn load_balancer_lists_a_limited_number_of_ready_nodes() {
    let mut world = World::new(1);
    let address = |number: usize| format!("192.168.{}.{}", number / 100, number % 100 + 1);
    for number in 0..260 {
        let ready = if number == 0 { "Unknown" } else { "True" };
        let node = node(&format!("n{number:03}"), &address(number), ready);
        world.create(kinds::NODE, node).unwrap();
    }
    world
        .create(kinds::SERVICE, service("open", "LoadBalancer"))
        .unwrap();
    world.settle();
    assert_eq!(
        addresses(&world, "open"),
        Vec::from_iter((1..=256).map(address))
    );
}

#[test]
fn port_conflict_blocks_newer_service_until_port_is_freed() {
    let mut world = World::new(2);
    let node = node("a", "192.168.7.9", "True");
    world.create(kinds::NODE, node).unwrap();
    // Create two `LoadBalancer` Services that need the same port on the node's IP. `old` is created first and must keep
    // the port, although `new` sorts first by name.
    world
        .create(kinds::SERVICE, service("old", "LoadBalancer"))
        .unwrap();
    world.settle();
    world
        .create(kinds::SERVICE, service("new", "LoadBalancer"))
        .unwrap();
    world.settle();
    assert_eq!(addresses(&world, "old"), ["192.168.7.9"]);
    assert!(addresses(&world, "new").is_empty());
    let rejected = world.get(kinds::SERVICE, "default", "new").unwrap();
    assert_eq!(
        rejected["status"]["conditions"][0]["message"],
        "port 80/TCP on the nodes is already used by service default/old"
    );
    world.assert_fixpoint();

    world.edit(kinds::SERVICE, "old", |service| {
        service["spec"]["ports"][0]["port"] = 81.into();
    });
    world.settle();
    assert_eq!(addresses(&world, "new"), ["192.168.7.9"]);
    let served = world.get(kinds::SERVICE, "default", "new").unwrap();
    assert_eq!(served["status"]["conditions"], Value::Null);
    world.assert_fixpoint();
}

fn pool(range: &str) -> Value {
    json!({"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
        "metadata": {"name": "lan", "namespace": "default"}, "spec": {"addresses": [range]}})
}

#[test]
fn new_pool_serves_only_pending_services() {
    let mut world = World::new(3);
    let node = node("a", "192.168.7.9", "True");
    world.create(kinds::NODE, node).unwrap();
    for name in ["old", "new"] {
        let service = service(name, "LoadBalancer");
        world.create(kinds::SERVICE, service).unwrap();
        world.settle();
    }
    assert_eq!(addresses(&world, "old"), ["192.168.7.9"]);
    assert!(addresses(&world, "new").is_empty());
    // Create an address pool whose range includes the node's own IP, 192.168.7.9. That IP must not be allocated from
    // the pool, so the Service `new` gets 192.168.7.10.
    let range = pool("192.168.7.9-192.168.7.10");
    world.create(kinds::IP_ADDRESS_POOL, range).unwrap();
    world.settle();
    assert_eq!(addresses(&world, "old"), ["192.168.7.9"]);
    assert_eq!(addresses(&world, "new"), ["192.168.7.10"]);
    assert!(world.has_event("IPAllocated", "Assigned 192.168.7.10 from address pool lan"));
    world.assert_fixpoint();

    // After the address pool is deleted, the Services `old` and `new` both need the node's IP again. Their ports
    // conflict, so only `old` gets the IP.
    let key = trireme_controllers::ObjectKey::new("default", "lan");
    world
        .delete(kinds::IP_ADDRESS_POOL, key, None, "Background")
        .unwrap();
    world.settle();
    assert_eq!(addresses(&world, "old"), ["192.168.7.9"]);
    assert!(addresses(&world, "new").is_empty());
    world.assert_fixpoint();
}

#[test]
fn a_servers_address_is_never_allocated() {
    let mut world = World::new(3);
    let servers = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "kubernetes", "namespace": "default", "labels": {"kubernetes.io/service-name": "kubernetes"}},
        "addressType": "IPv4", "endpoints": [{"addresses": ["192.168.7.9"]}]});
    world.create(kinds::ENDPOINT_SLICE, servers).unwrap();
    let range = pool("192.168.7.9-192.168.7.10");
    world.create(kinds::IP_ADDRESS_POOL, range).unwrap();
    let service = service("web", "LoadBalancer");
    world.create(kinds::SERVICE, service).unwrap();

    world.settle();
    assert_eq!(addresses(&world, "web"), ["192.168.7.10"]);
}

#[test]
fn concurrent_services_get_distinct_ips() {
    for seed in 0..40 {
        let mut world = World::new(seed);
        world.lost_per_mille = 20;
        let range = pool("192.0.2.1-192.0.2.6");
        world.create(kinds::IP_ADDRESS_POOL, range).unwrap();
        for number in 0..6 {
            let service = service(&format!("s{number}"), "LoadBalancer");
            world.create(kinds::SERVICE, service).unwrap();
        }
        world.settle_with(|world| addresses_are_unique(world).unwrap());
        let allocated = (0..6).flat_map(|number| addresses(&world, &format!("s{number}")));
        let allocated: std::collections::BTreeSet<String> = allocated.collect();
        assert_eq!(allocated.len(), 6, "seed {seed}");
        world.assert_fixpoint();
    }
}
