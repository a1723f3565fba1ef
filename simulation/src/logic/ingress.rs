//! A test scenario for Ingress statuses, in which the leader publishes the ingress gateway's addresses in the status of
//! each Ingress. The leader may act on a stale cache, or crash partway through its writes. Eventually every status must
//! be correct, and the writes must stop.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_controllers::Change;
use trireme_mesh::Mesh;
use trireme_mesh::conditions::plan;
use trireme_model::json::items;
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{Machines, World};

use super::Results;
use super::action::{CORES, UserAction, add_node};
use super::drive::{Pause, Workload};
use super::manifests::{object, service};
use super::violation::Violation;

/// Maximum number of reconciles that may be needed, once the controller sees up-to-date objects, to make all Ingress
/// statuses correct.
const MAX_RECONCILES: u32 = 4;

fn ingress(name: &str, class: Option<&str>) -> UserAction {
    let mut spec = json!({"rules": [{"host": format!("{name}.example.com"), "http": {"paths": [{
        "path": "/", "pathType": "Prefix",
        "backend": {"service": {"name": name, "port": {"number": 80}}},
    }]}}]});
    if let Some(class) = class {
        spec["ingressClassName"] = class.into();
    }
    UserAction::Create(object(kinds::INGRESS, name, spec))
}

/// Builds the mesh control plane's state (`Mesh`) from the objects that are currently in the simulated cluster.
fn mesh(world: &World) -> Result<Mesh, Violation> {
    let mut mesh = Mesh::new();
    for kind in Mesh::watched() {
        for object in world.all(kind) {
            let change = Change::Upsert(object.clone());
            mesh.update(kind, change).map_err(Violation::reported)?;
        }
    }
    Ok(mesh)
}

fn addresses(object: &Value) -> Vec<&str> {
    let points = items(&object["status"]["loadBalancer"]["ingress"]).iter();
    points.filter_map(|point| point["ip"].as_str()).collect()
}

fn check_statuses(world: &World) -> Result<(), Violation> {
    let gateway = world.get(kinds::SERVICE, "istio-system", "istio-ingressgateway");
    let gateway_addresses = gateway.map(addresses).unwrap_or_default();
    for ingress in world.all(kinds::INGRESS) {
        let name = meta::name(ingress);
        let expected: &[&str] = if name == "foreign" {
            &[]
        } else {
            &gateway_addresses
        };
        if addresses(ingress) != expected {
            return Err(Violation::WrongIngressAddresses {
                name: name.into(),
                actual: addresses(ingress).into_iter().map(String::from).collect(),
                expected: expected.iter().copied().map(String::from).collect(),
            });
        }
    }
    match gateway_addresses.is_empty() {
        true => Err(Violation::GatewayWithoutAddress),
        false => Ok(()),
    }
}

fn actions() -> [UserAction; 8] {
    let gateway = json!({"type": "LoadBalancer", "selector": {"app": "gateway"}});
    let foreign = json!({"controller": "example.com/ingress"});
    [
        UserAction::Create(service("istio-system/istio-ingressgateway", gateway)),
        UserAction::Create(object(kinds::INGRESS_CLASS, "foreign", foreign)),
        ingress("shop", None),
        ingress("foreign", Some("foreign")),
        // Partition node `n1`. Its address must then be removed from the statuses of the Ingresses.
        UserAction::Partition("n1"),
        ingress("blog", None),
        UserAction::Delete(kinds::INGRESS, "shop"),
        ingress("shop", None),
    ]
}

/// Returns the same scenario for a whole cluster, whose leader runs the mesh control plane.
pub fn statuses(random: &mut ChaCha8Rng) -> Workload {
    Workload {
        name: "Ingress statuses",
        nodes: 3,
        actions: actions()
            .map(|action| (action, Pause::seconds(random.random_range(0..=5))))
            .into(),
        convergence_s: 20,
        late_writes: true,
        final_state: Box::new(|world| {
            check_statuses(world).map(|()| "all statuses are correct".into())
        }),
        ..Workload::default()
    }
}

fn run(random: &mut ChaCha8Rng, world: &mut World) -> Result<(), Violation> {
    for namespace in ["default", "istio-system", "kube-node-lease"] {
        world.add_namespace(namespace);
    }
    for node in ["n1", "n2", "n3"] {
        add_node(world, node, CORES);
    }

    for action in actions() {
        action.perform(world)?;
        for _ in 0..random.random_range(0..=30) {
            world.step();
        }
        let before = mesh(world)?;
        world.run_for(random.random_range(0..=15), |_| {});
        // Simulate a leader that works from outdated objects and then crashes: execute at most two of the writes that
        // it has planned.
        let written = random.random_range(0..=2);
        world.execute_external_plan(&plan(&before, world.now), written);
    }

    world.run_for(20, |_| {});
    for _ in 0..MAX_RECONCILES {
        let due = plan(&mesh(world)?, world.now);
        world.execute_external_plan(&due, usize::MAX);
    }

    check_statuses(world)?;
    let more = plan(&mesh(world)?, world.now);
    match more.is_empty() {
        true => Ok(()),
        false => Err(Violation::IngressNotConverged {
            writes: format!("{:?}", more.intents),
        }),
    }
}

pub fn check_ingress_status(random: &mut ChaCha8Rng, results: &mut Results) {
    let mut world = World::new(random.random());
    world.validates = true;
    world.admission_plugins = true;
    world.machines = Some(Machines::default());
    let outcome = run(random, &mut world);
    results.check("Ingress statuses have the gateway's addresses", outcome);
    results.record_run("Ingresses", &world);
}
