//! A test scenario for Services. LoadBalancer Services compete for an address pool that has too few IPs. One Service
//! has no backends until its pod is created. One Service's cluster IP is reused by another Service, and the ServiceCIDR
//! that contains that IP is deleted.

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_model::{kinds, meta, metallb};
use trireme_reference_model::cluster::World;
use trireme_reference_model::cluster::invariants::addresses_are_unique;

use super::action::{CORES, UserAction};
use super::drive::{Pause, Workload, invariant};
use super::violation::Violation;

/// The names of the LoadBalancer Services. The first two Services are deleted during the run, so that their IPs are
/// reassigned to other Services.
const LOAD_BALANCERS: [&str; 6] = ["first", "second", "third", "fourth", "fifth", "sixth"];

fn service(name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "default"},
        "spec": spec,
    })
}

fn check_final_state(world: &World, addresses: usize) -> Result<String, Violation> {
    let services = world.all(kinds::SERVICE).into_iter();
    let served = services
        .filter(|service| !metallb::allocated_ips(service).is_empty())
        .count();
    let no_backends = world.get(kinds::SERVICE, "default", "astray");
    let conditions = no_backends.map(|service| &service["status"]["conditions"]);
    if served != addresses {
        return Err(Violation::WrongLoadBalancerCount {
            served,
            expected: addresses,
        });
    }
    let ip_addresses = world.all(kinds::IP_ADDRESS).into_iter();
    let owners: Vec<Value> = ip_addresses
        .filter(|address| matches!(meta::name(address), "10.44.0.7" | "10.44.0.8"))
        .map(|address| address["spec"]["parentRef"]["name"].clone())
        .collect();
    let cidr_count = world.all(kinds::SERVICE_CIDR).len();
    if owners != ["astray", "successor"] || cidr_count != 1 {
        return Err(Violation::WrongClusterIps { owners, cidr_count });
    }
    match conditions {
        Some(Value::Null) => Ok(format!("{served} load balancer IPs are assigned")),
        _ => Err(Violation::StaleServiceConditions {
            conditions: conditions.cloned(),
        }),
    }
}

pub fn load_balancers(random: &mut ChaCha8Rng) -> Workload {
    let addresses = random.random_range(2..=4);
    let pool = json!({
        "apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
        "metadata": {"name": "lan", "namespace": "default"},
        "spec": {"addresses": [format!("198.51.100.1-198.51.100.{addresses}")]},
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "late", "namespace": "default", "labels": {"app": "late"}},
        "spec": {"containers": [{"name": "main", "image": "web:1"}]},
    });
    let service_cidr = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "more"},
        "spec": {"cidrs": ["10.44.0.0/24"]},
    });
    let inherited = json!({"clusterIP": "10.44.0.8", "ports": [{"port": 80}]});
    let no_backends =
        json!({"clusterIP": "10.44.0.7", "selector": {"app": "late"}, "ports": [{"port": 80}]});
    let created = LOAD_BALANCERS.map(|name| {
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
        UserAction::Create(service(name, spec))
    });
    let deleted = LOAD_BALANCERS.map(|name| UserAction::Delete(kinds::SERVICE, name));
    let [first, second, ..] = deleted.clone();
    let actions = created
        .into_iter()
        .chain([first, second, UserAction::Create(pod)])
        .chain([
            UserAction::Delete(kinds::SERVICE, "old"),
            UserAction::Create(service("successor", inherited.clone())),
            UserAction::Delete(kinds::SERVICE_CIDR, "more"),
        ]);
    Workload {
        name: "LoadBalancer IP pool exhaustion",
        controllers: &[
            "ipaddress-controller",
            "service-cidr-controller",
            "service-load-balancer-controller",
            "service-target-controller",
        ],
        nodes: 1,
        cores: CORES,
        tasks: Vec::new(),
        objects: vec![
            pool,
            service_cidr,
            service("astray", no_backends),
            service("old", inherited),
        ],
        actions: actions
            .map(|action| (action, Pause::steps(random.random_range(0..=20))))
            .collect(),
        convergence_s: 60,
        late_writes: true,
        invariant: invariant(|world| addresses_are_unique(world).map_err(Violation::reported)),
        final_state: Box::new(move |world| check_final_state(world, addresses)),
        cleanup: deleted
            .into_iter()
            .chain([
                UserAction::Delete(kinds::SERVICE, "astray"),
                UserAction::Delete(kinds::SERVICE, "successor"),
                UserAction::Delete(kinds::POD, "late"),
            ])
            .collect(),
        cleaned_kinds: vec![
            kinds::IP_ADDRESS,
            kinds::SERVICE_CIDR,
            kinds::SERVICE,
            kinds::ENDPOINT_SLICE,
            kinds::POD,
        ],
    }
}
