//! Simulation of the key-value state machine, the scheduler and the controllers, without servers, a network or a real
//! clock.
//!
//! A seed generates two kinds of test. In the first, random commands are applied to both the state machine and a naive
//! model. In the second, the real scheduler and controllers run in simulated clusters whose watches lag, and drop,
//! coalesce and repeat events. Each cluster is then rerun several times, each time with a leader crash after a
//! different write. The seed chooses those writes, unless `--every-crash` selects all of them.
//!
//! The result is a trace and a list of violations. The state machine must match the model. Rollouts must stay within
//! `maxSurge` and `maxUnavailable` at every step. No pod may be bound twice, and no node may be overcommitted. The
//! cluster must converge and then write nothing.
//!
//! [`drive()`] runs the test scenarios in [`WORKLOADS`], which together exercise every controller. Each seed runs a
//! subset of them. The invariants in `tests/checkers` must hold at every step. Where it matters, they are checked
//! against what actually runs on the nodes. The final state must not depend on the injected faults.
//!
//! A known bug can be enabled deliberately (`trireme_controllers::planted`) to test the simulation itself. The
//! scenarios for the affected controller then run until the bug is found.

pub mod action;
mod daemonset;
mod deployment;
mod devices;
mod disks;
pub mod drive;
mod gang;
mod ingress;
mod job;
mod manifests;
mod namespace;
mod observe;
mod services;
mod statefulset;
pub mod violation;
mod volumes;

use std::collections::BTreeSet;
use std::fmt::{Display, Write as _};

use bytes::Bytes;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use sha2::{Digest, Sha256};
use trireme_controllers::planted::{self, Bug};
use trireme_controllers::{Configuration, controllers};
use trireme_model::kinds;
use trireme_reference_model::cluster::World;
use trireme_reference_model::cluster::invariants::{Bounds, within_bounds};
use trireme_reference_model::store::NaiveStore;
use trireme_state::{Command, Compare, MemoryView, Operation, Transition, Txn};

use crate::bugs;
use crate::outcome::Outcome;
use drive::{Monitor, Workload, describe_crash, drive};
use violation::Violation;

/// For each seed, the key-value state machine is tested `STORES` times, each time with `COMMANDS` random commands. The
/// cost of comparing a store with the naive reference model is quadratic in the number of revisions.
const STORES: u64 = 20;
const COMMANDS: u64 = 80;
/// A small set of keys, with zero bytes and common prefixes, so that operations collide.
const KEYS: [&str; 8] = ["a", "a\0", "a\0b", "ab", "b", "b\u{1}", "c", "ca"];
/// Maximum number of times that the Deployment rollout test is rerun, each time with a leader crash after a different
/// write.
const CRASH_POINTS: u64 = 60;

/// The controller test scenarios (workloads). Each function builds one scenario, and draws its parameters from the
/// seeded random number generator.
const WORKLOADS: [fn(&mut ChaCha8Rng) -> Workload; 21] = [
    statefulset::on_lost_nodes,
    job::completions_and_backoff,
    daemonset::rolling_update,
    deployment::node_drain,
    volumes::static_provisioning,
    job::cron_job,
    statefulset::ordered_updates,
    namespace::resources,
    job::on_lost_nodes,
    deployment::resource_quota,
    statefulset::with_claims,
    daemonset::on_changing_nodes,
    deployment::preemption,
    job::suspend_and_resume,
    statefulset::partitioned_rollout,
    deployment::autoscaling_workload,
    services::load_balancers,
    disks::volume_attachment,
    gang::gang_scheduling,
    namespace::expiring,
    devices::device_claims,
];
/// The workloads that run in a [whole cluster](crate::cluster). The last one simulates 90 minutes.
pub const CLUSTER_WORKLOADS: [fn(&mut ChaCha8Rng) -> Workload; 23] = [
    statefulset::on_lost_nodes,
    job::completions_and_backoff,
    daemonset::rolling_update,
    deployment::node_drain,
    volumes::static_provisioning,
    job::cron_job,
    statefulset::ordered_updates,
    job::on_lost_nodes,
    deployment::resource_quota,
    statefulset::with_claims,
    daemonset::on_changing_nodes,
    deployment::preemption,
    job::suspend_and_resume,
    statefulset::partitioned_rollout,
    disks::volume_attachment,
    gang::gang_scheduling,
    devices::device_claims,
    deployment::rolling_update,
    deployment::autoscaling_workload,
    services::load_balancers,
    namespace::resources,
    ingress::statuses,
    |random| namespace::expiring_from(random, trireme_client::now()),
];
/// Number of test scenarios from `WORKLOADS` that one seed runs. The first six seeds together cover all scenarios.
const WORKLOADS_PER_SEED: usize = 4;
/// Number of seeds after which the selection of test scenarios from `WORKLOADS` repeats. It does not depend on the
/// number of scenarios, so that a seed that is kept as a regression test still selects the same scenarios after new
/// ones are added.
const SEED_CYCLE: usize = 20;

#[derive(Default)]
struct Results {
    /// True if a known bug has been enabled deliberately to check that the simulation finds it. The run then stops at
    /// the first violation.
    is_search: bool,
    /// If true, each test is rerun once for every write that the controllers make, with a leader crash after that
    /// write. Otherwise only a sample of the writes is used.
    every_crash: bool,
    trace: String,
    commands: u64,
    decisions: u64,
    writes: u64,
    crashes: u64,
    runs: u64,
    violations: Vec<String>,
}

impl Results {
    fn log(&mut self, description: &str) {
        // Writing to a string cannot fail.
        writeln!(self.trace, "{description}").ok();
    }

    fn check(&mut self, property: &str, result: Result<(), impl Display>) {
        if let Err(error) = result {
            self.report(property, error);
        }
    }

    fn report(&mut self, property: &str, violation: impl Display) {
        self.log(&format!("violation {property}: {violation}"));
        self.violations.push(format!("{property}: {violation}"));
    }

    fn should_stop(&self) -> bool {
        self.is_search && !self.violations.is_empty()
    }

    fn record_run(&mut self, description: &str, world: &World) {
        let mut hash = Sha256::new();
        for ((kind, key), object) in &world.objects {
            hash.update(format!("{} {key:?} {object}\n", kind.storage()));
        }
        let hash = hex::encode(&hash.finalize()[..8]);
        self.log(&format!(
            "{description}: {} decisions, {} writes, {} rejected, state {hash}",
            world.decisions, world.writes, world.rejected
        ));
        self.runs += 1;
        self.decisions += world.decisions;
        self.writes += world.writes;
        self.crashes += world.crashes;
    }
}

/// Runs the simulation for one seed. `bug` names a known controller bug to enable deliberately, if any. Call this on a
/// dedicated thread, because such a bug is enabled for the whole thread.
pub fn run(seed: u64, bug: Option<&str>, every_crash: bool) -> anyhow::Result<Outcome> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut results = Results {
        every_crash,
        ..Results::default()
    };
    match bugs::find(planted::ALL, bug)? {
        None => run_checks(seed, &mut random, &mut results),
        Some(bug) => search(bug, &mut random, &mut results),
    }
    Ok(Outcome {
        trace: results.trace,
        simulated_ms: 0,
        counts: vec![
            ("decisions", results.decisions),
            ("commands", results.commands),
            ("cluster runs", results.runs),
            ("writes", results.writes),
            ("crashes", results.crashes),
        ],
        violations: results.violations,
    })
}

/// Deliberately enables a known controller bug, and runs the test scenarios that exercise that controller until one of
/// them detects a violation.
fn search(bug: Bug, random: &mut ChaCha8Rng, results: &mut Results) {
    planted::plant(bug);
    results.is_search = true;
    for workload in WORKLOADS {
        let workload = workload(random);
        if workload.controllers.contains(&bug.controller()) && !results.should_stop() {
            drive(&workload, random, results);
        }
    }
}

/// Checks that every controller is exercised by at least one workload.
fn check_controller_coverage(random: &mut ChaCha8Rng, results: &mut Results) {
    let workloads = WORKLOADS.iter().map(|workload| workload(random));
    let driven: BTreeSet<&str> = workloads
        .flat_map(|workload| workload.controllers)
        .copied()
        .collect();
    let all = controllers(&Configuration::default());
    let names = all.iter().map(|controller| controller.name());
    let controllers: Vec<&str> = names.filter(|name| !driven.contains(name)).collect();
    if !controllers.is_empty() {
        let violation = Violation::UncoveredControllers { controllers };
        results.report("every controller is exercised", violation);
    }
}

fn run_checks(seed: u64, random: &mut ChaCha8Rng, results: &mut Results) {
    check_controller_coverage(&mut random.clone(), results);
    for _ in 0..STORES {
        store(random, results);
    }

    let rollout = Rollout::choose(random);
    results.log(&format!("{rollout:?}"));
    let baseline_writes = rollout.run(None, results);
    // Rerun the rollout with a leader crash after each of its writes if `every_crash` is set. Otherwise use an evenly
    // spaced sample of the writes.
    let stride = match results.every_crash {
        true => 1,
        false => baseline_writes.div_ceil(CRASH_POINTS).max(1),
    };
    for writes in (1..=baseline_writes).step_by(stride as usize) {
        rollout.run(Some(writes), results);
    }
    for _ in 0..4 {
        scheduling(random, results);
    }

    ingress::check_ingress_status(random, results);
    let first = seed as usize % SEED_CYCLE * WORKLOADS_PER_SEED;
    let selected = WORKLOADS
        .iter()
        .cycle()
        .skip(first)
        .take(WORKLOADS_PER_SEED);
    for workload in selected {
        let workload = workload(random);
        drive(&workload, random, results);
    }
}

fn key(random: &mut ChaCha8Rng) -> Bytes {
    Bytes::from_static(KEYS[random.random_range(0..KEYS.len())].as_bytes())
}

/// Generates random operations that write each key at most once.
fn operations(random: &mut ChaCha8Rng) -> Vec<Operation> {
    let mut operations: Vec<Operation> = Vec::new();
    for _ in 0..random.random_range(0..4) {
        let key = key(random);
        let is_written = operations.iter().any(|operation| match operation {
            Operation::Put { key: other, .. } | Operation::Delete { key: other } => *other == key,
            Operation::Get { .. } => false,
        });
        operations.push(match random.random_range(0..7) {
            0..4 if !is_written => Operation::Put {
                key,
                value: Bytes::copy_from_slice(&[random.random()]),
            },
            4..6 if !is_written => Operation::Delete { key },
            _ => Operation::Get { key },
        });
    }
    operations
}

fn command(random: &mut ChaCha8Rng) -> Command {
    if random.random_bool(0.08) {
        let revision = random.random_range(0..COMMANDS);
        return Command::Compact { revision };
    }
    let compare = (0..random.random_range(0..2)).map(|_| {
        let key = key(random);
        if random.random_bool(0.5) {
            let equals = random.random_range(0..6);
            Compare::ModRevision { key, equals }
        } else {
            Compare::Exists { key }
        }
    });
    let compare = compare.collect();
    Command::Txn(Txn {
        compare,
        success: operations(random),
        failure: operations(random),
    })
}

/// Applies the same random commands to two stores and to the naive model, and compares the results. The first store and
/// the model apply the commands one at a time. The second store applies the commands in batches.
fn store(random: &mut ChaCha8Rng, results: &mut Results) {
    let mut view = MemoryView::new();
    let mut batched = MemoryView::new();
    let mut naive = NaiveStore::default();
    let mut left = COMMANDS;
    while left > 0 {
        let batch = left.min(random.random_range(1..8));
        left -= batch;
        let mut mutations = Vec::new();
        let applied = (|| {
            let mut transition = Transition::new(&batched)?;
            for _ in 0..batch {
                let command = command(random);
                let applied = trireme_state::apply(&view, &command)?;
                view.write(applied.mutations);
                transition.apply(&command)?;
                naive.apply(&command);
            }
            mutations = transition.finish();
            Ok::<(), trireme_state::StateError>(())
        })();
        results.check("commands apply without errors", applied);
        batched.write(mutations);
        results.commands += batch;
    }

    let compared = naive.compare(&view, b"a", b"z");
    results.check("the store matches the model", compared);
    if view != batched {
        let property = "batching does not change the result";
        results.report(property, Violation::StoresDiffer);
    }
    results.log(&format!("store at {}", naive.revision()));
}

/// A test in which Deployments roll out several versions in succession.
#[derive(Debug)]
struct Rollout {
    seed: u64,
    apps: Vec<(String, Bounds)>,
    versions: u64,
    /// Number of simulation steps that run between one update of the Deployments' pod template and the next.
    steps: u64,
    lost_per_mille: u64,
    repeated_per_mille: u64,
}

impl Rollout {
    fn choose(random: &mut ChaCha8Rng) -> Rollout {
        let apps = random.random_range(1..=2);
        let apps = (0..apps).map(|number| {
            let replicas = random.random_range(1..=6);
            let surge = random.random_range(0..=2);
            let min_unavailable = i64::from(surge == 0);
            let unavailable = random.random_range(min_unavailable..=2).min(replicas);
            let bounds = Bounds {
                replicas,
                surge,
                unavailable,
            };
            (format!("app-{number}"), bounds)
        });
        let apps = apps.collect();
        Rollout {
            seed: random.random(),
            apps,
            versions: random.random_range(1..=3),
            steps: random.random_range(0..=200),
            lost_per_mille: random.random_range(0..=20),
            repeated_per_mille: random.random_range(0..=100),
        }
    }

    /// Runs the rollout to completion, with a crash after the given number of writes. Returns the total number of
    /// writes.
    fn run(&self, crash_after: Option<u64>, results: &mut Results) -> u64 {
        let mut world = World::new(self.seed);
        world.lost_per_mille = self.lost_per_mille;
        world.repeated_per_mille = self.repeated_per_mille;
        world.add_namespace("default");
        for node in ["n1", "n2", "n3"] {
            world.add_node(node, "64", "64Gi");
        }

        for (app, bounds) in &self.apps {
            let strategy = json!({"type": "RollingUpdate", "rollingUpdate":
                {"maxSurge": bounds.surge, "maxUnavailable": bounds.unavailable}});
            world.add_deployment(app, bounds.replicas as i32, strategy);
        }

        world.settle();
        world.crash_after = crash_after;
        let before = world.writes;
        let apps = self.apps.clone();
        let mut monitor = Monitor::new();
        monitor.enforce(Box::new(move |world| {
            for (app, bounds) in &apps {
                within_bounds(world, app, *bounds).map_err(Violation::reported)?;
            }
            Ok(())
        }));
        for version in 1..=self.versions {
            for (app, _) in &self.apps {
                world.edit(kinds::DEPLOYMENT, app, |deployment| {
                    deployment["spec"]["template"]["spec"]["containers"][0]["image"] =
                        json!(format!("web:v{version}"));
                });
            }
            monitor.run_steps(&mut world, self.steps);
        }

        world.settle_with(|world| monitor.observe(world));
        let writes = world.writes - before;
        let at = describe_crash(crash_after);
        results.check(&format!("a rollout with {at}"), monitor.result);

        let expected: i64 = self.apps.iter().map(|(_, bounds)| bounds.replicas).sum();
        let last = format!("web:v{}", self.versions);
        let updated = observe::count_with_image(&world.active_pods(), &last) as i64;
        let ready = world.ready_pods() as i64;
        if updated != expected || ready != expected {
            let violation = Violation::IncompleteRollout {
                updated,
                ready,
                expected,
            };
            results.report(&format!("convergence with {at}"), violation);
        }
        world.assert_fixpoint();
        results.record_run(&at, &world);
        writes
    }
}

/// Checks the scheduler with pods that can exceed the capacity of the nodes.
fn scheduling(random: &mut ChaCha8Rng, results: &mut Results) {
    let mut world = World::new(random.random());
    world.lost_per_mille = random.random_range(0..=20);
    world.repeated_per_mille = random.random_range(0..=100);
    world.add_namespace("default");
    for number in 0..random.random_range(1..6) {
        let cores: u32 = random.random_range(1..=3);
        world.add_node(&format!("n{number}"), &cores.to_string(), "4Gi");
    }

    let mut monitor = Monitor::new();
    for number in 0..random.random_range(1..40) {
        let cpu = format!("{}m", 100 * random.random_range(1..=8));
        let mut spec = manifests::pod_spec_with_cpu("web:1", &cpu);
        spec["containers"][0]["resources"]["requests"]["memory"] = json!("64Mi");
        let pod = manifests::pod(&format!("p{number}"), "web", spec);
        if let Err(rejection) = world.create(kinds::POD, pod) {
            let property = "creating a pod with a new name succeeds";
            results.report(property, format!("{rejection:?}"));
        }
        let steps: u32 = random.random_range(0..6);
        monitor.run_steps(&mut world, steps.into());
        if random.random_bool(0.05) {
            world.crash();
        }
    }

    world.settle_with(|world| monitor.observe(world));
    results.check("scheduling", monitor.result);
    world.assert_fixpoint();
    results.record_run("scheduling", &world);
}
