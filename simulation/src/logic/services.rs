//! A test scenario for Services. LoadBalancer Services compete for an address pool that has too few IPs. One Service
//! has no backends until its pod is created. One Service's cluster IP is reused by another Service, and the ServiceCIDR
//! that contains that IP is deleted.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_model::{kinds, meta, metallb};
use trireme_reference_model::cluster::World;
use trireme_reference_model::cluster::invariants::addresses_are_unique;

use super::action::UserAction;
use super::drive::{Workload, invariant, with_pauses};
use super::manifests::{object, pod, pod_spec, service};
use super::violation::Violation;

/// The names of the LoadBalancer Services. The first two Services are deleted during the run, so that their IPs are
/// reassigned to other Services.
const LOAD_BALANCERS: [&str; 6] = ["first", "second", "third", "fourth", "fifth", "sixth"];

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
    let pool = json!({"addresses": [format!("198.51.100.1-198.51.100.{addresses}")]});
    let late_pod = pod("late", "late", pod_spec("web:1"));
    let service_cidr = json!({"cidrs": ["10.44.0.0/24"]});
    let inherited = json!({"clusterIP": "10.44.0.8"});
    let no_backends = json!({"clusterIP": "10.44.0.7", "selector": {"app": "late"}});
    let create = |name| UserAction::Create(service(name, json!({"type": "LoadBalancer"})));
    let created = LOAD_BALANCERS.map(create);
    let deleted = LOAD_BALANCERS.map(|name| UserAction::Delete(kinds::SERVICE, name));
    let [first, second, ..] = deleted.clone();
    let actions = created.into_iter().chain([
        first,
        second,
        UserAction::Create(late_pod),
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
        objects: vec![
            object(kinds::IP_ADDRESS_POOL, "lan", pool),
            object(kinds::SERVICE_CIDR, "more", service_cidr),
            service("astray", no_backends),
            service("old", inherited),
        ],
        actions: with_pauses(actions, random, 20),
        late_writes: true,
        invariant: invariant(addresses_are_unique),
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
        ..Workload::default()
    }
}
