//! Safety invariants of the simulated cluster. They must hold after every step, however stale the controllers' cache
//! is. Each check returns a [`Violation`] if its invariant does not hold.

use std::collections::BTreeMap;

use serde_json::Value;
use trireme_model::quantity::Quantity;
use trireme_model::{kinds, meta, metallb};

use super::{World, at, is_ready};

/// An invariant that the simulated cluster violates.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error(
        "the ReplicaSets of {app} request {count} replicas, more than {replicas} replicas plus maxSurge {surge}"
    )]
    TooManyDesired {
        app: String,
        count: i64,
        replicas: i64,
        surge: i64,
    },
    #[error("{app} has {count} active pods, more than {replicas} replicas plus maxSurge {surge}")]
    TooManyPods {
        app: String,
        count: i64,
        replicas: i64,
        surge: i64,
    },
    #[error(
        "{app} has {count} ready pods, fewer than {replicas} replicas minus maxUnavailable {unavailable}"
    )]
    TooFewReady {
        app: String,
        count: i64,
        replicas: i64,
        unavailable: i64,
    },
    #[error("pod {uid} was bound {count} times")]
    BoundRepeatedly { uid: String, count: u32 },
    #[error("load balancer IP {address} is assigned to both Service {first} and Service {second}")]
    SharedAddress {
        address: String,
        first: String,
        second: String,
    },
    #[error(
        "the pods on node {node} request {used} millicores, more than its allocatable {allocatable}"
    )]
    Overcommitted {
        node: String,
        used: i128,
        allocatable: i128,
    },
    #[error(
        "controllers {writers} wrote after the cluster had converged; last event: {last_event}"
    )]
    NotQuiescent { writers: String, last_event: String },
}

/// The replica count, `maxSurge` and `maxUnavailable` of a rollout.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    pub replicas: i64,
    pub surge: i64,
    pub unavailable: i64,
}

fn has_app_label(object: &Value, app: &str) -> bool {
    object["metadata"]["labels"]["app"] == app
}

/// Checks that the rollout of the Deployment with the label `app` stays within `maxSurge` and `maxUnavailable`. The
/// check covers the sizes of its ReplicaSets, its number of pods and its number of ready pods. It assumes that the pods
/// become ready, and that only the Deployment's own controllers delete them.
pub fn within_bounds(world: &World, app: &str, bounds: Bounds) -> Result<(), Violation> {
    let Bounds {
        replicas,
        surge,
        unavailable,
    } = bounds;
    let sets = world.all(kinds::REPLICA_SET);
    let sizes = sets.iter().filter(|set| has_app_label(set, app));
    let sizes: i64 = sizes
        .filter_map(|set| set["spec"]["replicas"].as_i64())
        .sum();
    if sizes > replicas + surge {
        return Err(Violation::TooManyDesired {
            app: app.to_owned(),
            count: sizes,
            replicas,
            surge,
        });
    }

    let mut pods = world.active_pods();
    pods.retain(|pod| has_app_label(pod, app));
    if pods.len() as i64 > replicas + surge {
        return Err(Violation::TooManyPods {
            app: app.to_owned(),
            count: pods.len() as i64,
            replicas,
            surge,
        });
    }

    let ready = pods.iter().filter(|pod| is_ready(pod)).count() as i64;
    if ready < replicas - unavailable {
        return Err(Violation::TooFewReady {
            app: app.to_owned(),
            count: ready,
            replicas,
            unavailable,
        });
    }
    Ok(())
}

/// Checks that no pod was bound more than once.
pub fn bound_once(world: &World) -> Result<(), Violation> {
    match world.binds.iter().find(|(_, count)| **count > 1) {
        Some((uid, count)) => Err(Violation::BoundRepeatedly {
            uid: uid.clone(),
            count: *count,
        }),
        None => Ok(()),
    }
}

/// Checks that no load balancer IP is assigned to two Services.
pub fn addresses_are_unique(world: &World) -> Result<(), Violation> {
    let mut owners: BTreeMap<&str, &Value> = BTreeMap::new();
    for service in world.all(kinds::SERVICE) {
        let name = &service["metadata"]["name"];
        for address in metallb::allocated_ips(service) {
            if let Some(other) = owners.insert(address, name) {
                return Err(Violation::SharedAddress {
                    address: address.to_owned(),
                    first: other.to_string(),
                    second: name.to_string(),
                });
            }
        }
    }
    Ok(())
}

/// Parses a CPU quantity into millicores.
fn millicores(quantity: &Value) -> i128 {
    let text = quantity.as_str().unwrap_or("0");
    Quantity::parse(text).map_or(0, |quantity| quantity.milli())
}

/// Checks that the CPU requests on each node do not exceed its allocatable CPU.
pub fn not_overcommitted(world: &World) -> Result<(), Violation> {
    let mut used: BTreeMap<String, i128> = BTreeMap::new();
    for pod in world.active_pods() {
        if let Some(node) = at(pod, "/spec/nodeName").as_str() {
            let request = at(pod, "/spec/containers/0/resources/requests/cpu");
            *used.entry(node.to_owned()).or_default() += millicores(&request);
        }
    }
    for node in world.all(kinds::NODE) {
        let name = meta::name(node);
        let allocatable = millicores(&at(node, "/status/allocatable/cpu"));
        let used = used.get(name).copied().unwrap_or_default();
        if used > allocatable {
            return Err(Violation::Overcommitted {
                node: name.to_owned(),
                used,
                allocatable,
            });
        }
    }
    Ok(())
}
