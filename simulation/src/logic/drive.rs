//! Runs a controller test scenario (workload) under fault injection. The scenario is run several times, each time with
//! a leader crash after a different write. In addition, a crashed leader's writes may arrive late, and watches may lag
//! and may drop, coalesce or repeat events. Every run must reach the same final state, and the controllers must then
//! stop writing.

use std::error::Error;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use trireme_model::kinds::Kind;
use trireme_reference_model::cluster::invariants::{bound_once, not_overcommitted};
use trireme_reference_model::cluster::{Machines, Task, World};

use super::Results;
use super::action::{ActionError, CORES, UserAction, add_node};
use super::violation::Violation;

/// Number of times that each test scenario is rerun with a leader crash, each time after a different write. This number
/// determines how long a seed takes. Each seed chooses different writes, so many seeds together cover all of them.
const CRASHES: u64 = 10;
/// Interval at which rejected user actions are retried.
const RETRY_S: i64 = 10;
/// Time after convergence during which the controllers must not write. It is longer than any controller timer in a
/// healthy cluster.
const QUIET_S: i64 = 90;
/// Time allowed for cleanup. It is longer than any retry backoff.
const CLEANUP_S: i64 = 60;

/// The namespaces for the objects of users, nodes and the cluster itself.
const NAMESPACES: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];

/// A check of a test scenario's invariant, which may keep state between calls. It is called after every change to the
/// simulated cluster, and returns any violation.
pub type Invariant = Box<dyn FnMut(&World) -> Result<(), Violation>>;

/// A check that returns a description of the final state, or an error if that state is not the expected one.
pub type FinalStateCheck = Box<dyn Fn(&World) -> Result<String, Violation>>;

/// Returns a factory that gives each run a fresh copy of the invariant check and its state.
pub fn invariant<E: Error + Send + Sync + 'static>(
    check: impl FnMut(&World) -> Result<(), E> + Clone + 'static,
) -> Box<dyn Fn() -> Invariant> {
    Box::new(move || -> Invariant {
        let mut check = check.clone();
        Box::new(move |world| check(world).map_err(Violation::reported))
    })
}

/// Returns an [`invariant`] that applies only while an object exists in the namespace `default`, and thus not during
/// the cleanup, which deletes all pods at once. The check also receives that object.
pub fn invariant_while_exists<E: Error + Send + Sync + 'static>(
    kind: &'static Kind,
    name: &'static str,
    mut check: impl FnMut(&World, &Value) -> Result<(), E> + Clone + 'static,
) -> Box<dyn Fn() -> Invariant> {
    invariant(move |world| match world.get(kind, "default", name) {
        Some(object) => check(world, object),
        None => Ok(()),
    })
}

/// How long to wait after an action before performing the next one.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// Number of simulation steps. A step is one action of a controller, a watch or a node.
    pub steps: u64,
    /// Number of simulated seconds to wait. The controllers finish all pending work before the clock advances.
    pub seconds: i64,
}

impl Pause {
    /// Returns a pause of a number of steps, during which time does not advance and the cluster need not settle.
    pub fn steps(steps: u64) -> Pause {
        Pause { steps, seconds: 0 }
    }

    /// Returns a pause of up to `max` steps.
    pub fn random_steps(random: &mut ChaCha8Rng, max: u64) -> Pause {
        Pause::steps(random.random_range(0..=max))
    }

    pub fn seconds(seconds: i64) -> Pause {
        Pause { steps: 0, seconds }
    }
}

/// Pairs each action with a random pause of up to `max_steps` steps.
pub fn with_pauses(
    actions: impl IntoIterator<Item = UserAction>,
    random: &mut ChaCha8Rng,
    max_steps: u64,
) -> Vec<(UserAction, Pause)> {
    let with_pause = |action| (action, Pause::random_steps(random, max_steps));
    actions.into_iter().map(with_pause).collect()
}

pub struct Workload {
    pub name: &'static str,
    /// The names of the controllers that this test scenario exercises. Each of them must make at least one write in
    /// every run.
    pub controllers: &'static [&'static str],
    pub nodes: u64,
    pub cores: &'static str,
    /// For each `app` label whose pods run to completion, such as those of a Job: how long the pods run and how often
    /// they fail.
    pub tasks: Vec<(&'static str, Task)>,
    /// The objects that are created before any crash is injected.
    pub objects: Vec<Value>,
    pub actions: Vec<(UserAction, Pause)>,
    /// Time allowed for the cluster to converge after the last action.
    pub convergence_s: i64,
    /// If true, the writes of a crashed leader may arrive after the next leader has taken over. The combined writes of
    /// the two leaders can then briefly make more pods unavailable than either leader intended.
    pub late_writes: bool,
    pub invariant: Box<dyn Fn() -> Invariant>,
    pub final_state: FinalStateCheck,
    /// `cleanup` holds the user actions that delete the scenario's objects at the end of a run. Afterwards, no object
    /// of the kinds in `cleaned_kinds` may remain.
    pub cleanup: Vec<UserAction>,
    pub cleaned_kinds: Vec<&'static Kind>,
}

impl Default for Workload {
    /// Returns a workload on two nodes that does nothing and checks nothing.
    fn default() -> Workload {
        Workload {
            name: "",
            controllers: &[],
            nodes: 2,
            cores: CORES,
            tasks: Vec::new(),
            objects: Vec::new(),
            actions: Vec::new(),
            convergence_s: 60,
            late_writes: false,
            invariant: Box::new(|| Box::new(|_| Ok(()))),
            final_state: Box::new(|_| Ok(String::new())),
            cleanup: Vec::new(),
            cleaned_kinds: Vec::new(),
        }
    }
}

/// The random seed and the rates of injected watch faults (lost, repeated and merged events). All runs of one test
/// scenario use the same values.
#[derive(Debug)]
struct WatchFaults {
    seed: u64,
    lost_per_mille: u64,
    repeated_per_mille: u64,
    merged_per_mille: u64,
}

struct Run {
    final_state: Result<String, Violation>,
    writes: u64,
}

/// Runs the invariant checks whenever the cluster has changed, and keeps the first violation.
pub(super) struct Monitor {
    invariant: Invariant,
    last_change: Option<u64>,
    pub result: Result<(), Violation>,
}

impl Monitor {
    /// Returns a monitor for the scheduler's invariants. [`Monitor::enforce`] adds another one.
    pub fn new() -> Monitor {
        Monitor {
            invariant: Box::new(|_| Ok(())),
            last_change: None,
            result: Ok(()),
        }
    }

    pub fn enforce(&mut self, invariant: Invariant) {
        self.invariant = invariant;
        self.last_change = None;
    }

    /// Performs a number of steps, and checks the invariants after each.
    pub fn run_steps(&mut self, world: &mut World, steps: u64) {
        for _ in 0..steps {
            world.step();
            self.observe(world);
        }
    }

    pub fn observe(&mut self, world: &World) {
        if self.result.is_err() || self.last_change == Some(world.changes()) {
            return;
        }
        self.last_change = Some(world.changes());
        self.result = (self.invariant)(world).and_then(|()| {
            bound_once(world)
                .and_then(|()| not_overcommitted(world))
                .map_err(Violation::reported)
        });
    }
}

/// Performs user actions in order, and retries the rejected ones.
#[derive(Default)]
struct Users {
    pending: Vec<UserAction>,
    error: Option<ActionError>,
}

impl Users {
    fn attempt(&mut self, action: UserAction, world: &mut World) {
        match action.perform(world) {
            Ok(true) => {}
            Ok(false) => self.pending.push(action),
            Err(error) => self.error = Some(error),
        }
    }

    fn wait(&mut self, seconds: i64, world: &mut World, monitor: &mut Monitor) {
        let mut remaining = seconds;
        while remaining > 0 {
            for action in std::mem::take(&mut self.pending) {
                self.attempt(action, world);
                monitor.observe(world);
            }
            world.run_for(remaining.min(RETRY_S), |world| monitor.observe(world));
            remaining -= RETRY_S;
        }
    }
}

/// Describes the leader crash of a run, for the trace.
pub(super) fn describe_crash(crash_after: Option<u64>) -> String {
    match crash_after {
        Some(write) => format!("a crash after write {write}"),
        None => "no crash".to_owned(),
    }
}

fn run(
    workload: &Workload,
    faults: &WatchFaults,
    crash_after: Option<u64>,
    results: &mut Results,
) -> Run {
    let mut world = World::new(faults.seed);
    world.validates = true;
    world.admission_plugins = true;
    let tasks = workload.tasks.iter();
    let tasks = tasks.map(|(app, task)| ((*app).to_owned(), *task));
    world.machines = Some(Machines::new(tasks));
    world.lost_per_mille = faults.lost_per_mille;
    world.repeated_per_mille = faults.repeated_per_mille;
    world.merged_per_mille = faults.merged_per_mille;
    world.late_writes = workload.late_writes;
    for namespace in NAMESPACES {
        world.add_namespace(namespace);
    }
    for number in 1..=workload.nodes {
        add_node(&mut world, &format!("n{number}"), workload.cores);
    }
    let mut users = Users::default();
    let mut monitor = Monitor::new();
    for object in &workload.objects {
        users.attempt(UserAction::Create(object.clone()), &mut world);
    }
    users.wait(2 * RETRY_S, &mut world, &mut monitor);

    world.crash_after = crash_after;
    let before = world.writes;
    monitor.enforce((workload.invariant)());
    monitor.observe(&world);
    for (action, pause) in &workload.actions {
        users.attempt(action.clone(), &mut world);
        monitor.observe(&world);
        monitor.run_steps(&mut world, pause.steps);
        users.wait(pause.seconds, &mut world, &mut monitor);
    }
    users.wait(workload.convergence_s, &mut world, &mut monitor);
    let end = (workload.final_state)(&world);
    let quiescent = world.check_quiescent(QUIET_S);
    for action in &workload.cleanup {
        users.attempt(action.clone(), &mut world);
    }
    users.wait(CLEANUP_S, &mut world, &mut monitor);
    let writes = world.writes - before;

    let at = describe_crash(crash_after);
    let name = workload.name;
    if let Some(error) = users.error {
        results.report(&format!("{name}: user actions are valid"), error);
    }
    results.check(&format!("{name} with {at}"), monitor.result);
    let reached = end.as_ref().map(drop);
    results.check(&format!("{name}: final state with {at}"), reached);

    let mut remaining = workload.cleaned_kinds.clone();
    remaining.retain(|kind| !world.all(kind).is_empty());
    if !remaining.is_empty() || !users.pending.is_empty() {
        let violation = Violation::IncompleteCleanup {
            kinds: remaining.iter().map(|kind| kind.kind()).collect(),
            pending: users.pending,
        };
        results.report(&format!("{name}: cleanup completes with {at}"), violation);
    }
    let property = format!("{name}: no writes after convergence with {at}");
    results.check(&property, quiescent);

    let mut idle = workload.controllers.to_vec();
    idle.retain(|name| !world.writes_by_controller.contains_key(name));
    if crash_after.is_none() && !idle.is_empty() {
        let violation = Violation::IdleControllers { controllers: idle };
        results.report(&format!("{name}: its controllers are exercised"), violation);
    }
    results.record_run(&format!("{name}, {at}"), &world);
    Run {
        final_state: end,
        writes,
    }
}

/// Runs a workload once without a leader crash, and then several times with a leader crash at different points.
pub(super) fn drive(workload: &Workload, random: &mut ChaCha8Rng, results: &mut Results) {
    let faults = WatchFaults {
        seed: random.random(),
        lost_per_mille: random.random_range(0..=20),
        repeated_per_mille: random.random_range(0..=100),
        merged_per_mille: random.random_range(0..=100),
    };
    results.log(&format!("{}: {faults:?}", workload.name));
    for (action, pause) in &workload.actions {
        results.log(&format!("  {action:?}, then {pause:?}"));
    }

    let baseline = run(workload, &faults, None, results);
    let crashes = if results.every_crash {
        u64::MAX
    } else if results.is_search {
        4 * CRASHES
    } else {
        CRASHES
    };

    let stride = (baseline.writes / crashes).max(1);
    let mut write = random.random_range(1..=stride);
    while write <= baseline.writes && !results.should_stop() {
        let crashed = run(workload, &faults, Some(write), results);
        if let Ok(without_crash) = &baseline.final_state
            && let Ok(with_crash) = crashed.final_state
            && with_crash != *without_crash
        {
            let violation = Violation::CrashChangedFinalState {
                with_crash,
                without_crash: without_crash.clone(),
            };
            let name = workload.name;
            let property = format!("{name}: same final state with a crash after write {write}");
            results.report(&property, violation);
        }
        write += stride;
    }
}
