//! Services of type LoadBalancer that come and go while a pool has too few addresses for them, and one that leads nowhere until
//! it has a pod. An address passes from one Service to another, and its range is deleted.

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_model::{kinds, metallb};
use trireme_reference_model::cluster::World;
use trireme_reference_model::cluster::invariants::addresses_are_single;

use super::deed::{CORES, Deed};
use super::drive::{Pause, Workload, watch};

/// The first two go, so that others get their addresses.
const BALANCED: [&str; 6] = ["first", "second", "third", "fourth", "fifth", "sixth"];

fn service(name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "default"},
        "spec": spec,
    })
}

fn end(world: &World, addresses: usize) -> Result<String, String> {
    let services = world.all(kinds::SERVICE).into_iter();
    let served = services.filter(|it| !metallb::held(it).is_empty()).count();
    let astray = world.get(kinds::SERVICE, "default", "astray");
    let conditions = astray.map(|it| &it["status"]["conditions"]);
    if served != addresses {
        return Err(format!(
            "{served} Services have one of {addresses} addresses"
        ));
    }
    let shown = world.all(kinds::IP_ADDRESS).into_iter();
    let owners: Vec<&Value> = shown.map(|it| &it["spec"]["parentRef"]["name"]).collect();
    let ranges = world.all(kinds::SERVICE_CIDR).len();
    if owners != ["astray", "heir"] || ranges != 1 {
        return Err(format!("{owners:?} have the addresses of {ranges} ranges"));
    }
    match conditions {
        Some(Value::Null) => Ok(format!("{served} addresses are given")),
        _ => Err(format!("a Service with a pod says {conditions:?}")),
    }
}

pub fn balanced(random: &mut ChaCha8Rng) -> Workload {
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
    let range = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "more"},
        "spec": {"cidrs": ["10.44.0.0/24"]},
    });
    let inherited = json!({"clusterIP": "10.44.0.8", "ports": [{"port": 80}]});
    let astray =
        json!({"clusterIP": "10.44.0.7", "selector": {"app": "late"}, "ports": [{"port": 80}]});
    let created = BALANCED.map(|name| {
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
        Deed::Create(service(name, spec))
    });
    let deleted = BALANCED.map(|name| Deed::Delete(kinds::SERVICE, name));
    let [first, second, ..] = deleted.clone();
    let deeds = created
        .into_iter()
        .chain([first, second, Deed::Create(pod)])
        .chain([
            Deed::Delete(kinds::SERVICE, "old"),
            Deed::Create(service("heir", inherited.clone())),
            Deed::Delete(kinds::SERVICE_CIDR, "more"),
        ]);
    Workload {
        name: "Services with too few addresses",
        drives: &[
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
            range,
            service("astray", astray),
            service("old", inherited),
        ],
        deeds: deeds
            .map(|deed| (deed, Pause::steps(random.random_range(0..=20))))
            .collect(),
        patience_s: 60,
        late_writes: true,
        witness: watch(|world| addresses_are_single(world).map_err(|error| error.to_string())),
        end: Box::new(move |world| end(world, addresses)),
        last: deleted
            .into_iter()
            .chain([
                Deed::Delete(kinds::SERVICE, "astray"),
                Deed::Delete(kinds::SERVICE, "heir"),
                Deed::Delete(kinds::POD, "late"),
            ])
            .collect(),
        gone: vec![
            kinds::IP_ADDRESS,
            kinds::SERVICE_CIDR,
            kinds::SERVICE,
            kinds::ENDPOINT_SLICE,
            kinds::POD,
        ],
    }
}
