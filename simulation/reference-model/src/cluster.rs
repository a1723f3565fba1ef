//! A simulated cluster for testing the real scheduler and controllers. Its API server implements Kubernetes' rules for
//! preconditions, deletion and `metadata.generation`. Its watches can lag. An executor applies the writes that the
//! controllers plan, and simulated node agents start and stop pods. One seed determines every random choice.

mod admission;
mod agents;
mod api;
mod clock;
mod disks;
mod eviction;
pub mod invariants;
mod late_writes;
mod machines;
mod objects;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use trireme_controllers::{
    Action, Change, Configuration, Controller, Intent, ObjectKey, Plan, View, controllers,
    scheduler,
};
use trireme_model::cidr::Ipv6;
use trireme_model::json::items;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;

use crate::golden_script;

pub use machines::{Machines, RunningPod, Task};

pub type Id = (Kind, ObjectKey);

/// An entry of the work queue: the index of a controller, and the object that it must reconcile.
type WorkItem = (usize, ObjectKey);

#[derive(Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The object failed schema checks or validation, with these messages.
    Invalid(Vec<String>),
    Conflict,
    NotFound,
    AlreadyExists,
    /// The request is not allowed in the current state, so an immediate retry fails the same way.
    Forbidden(String),
}

#[derive(Default)]
pub struct World {
    pub objects: BTreeMap<Id, Value>,
    revision: u64,
    pub now: Timestamp,
    random: u64,
    controllers: Vec<Box<dyn Controller>>,
    pub view: View,
    /// Watch events that have not been delivered to the controllers' cache (`view`) yet. Each kind has its own queue,
    /// and each event is paired with its revision.
    pending: BTreeMap<Kind, VecDeque<(u64, Change)>>,
    queue: BTreeSet<WorkItem>,
    /// Objects whose next reconcile must wait until the controllers' cache has caught up with the controller's own
    /// writes. The value is the revision that the cache must reach.
    blocked_until: BTreeMap<WorkItem, u64>,
    timers: BTreeMap<WorkItem, Timestamp>,
    schedule_due: bool,
    schedule_at: Option<Timestamp>,
    /// The revision that the cache (`view`) must reach before the scheduler runs again, so that the scheduler sees its
    /// own writes. Pod bindings are not waited for, because each binding is recorded in the cache immediately as an
    /// assumed pod.
    schedule_after: u64,
    pub events: Vec<(String, String)>,
    pub writes: u64,
    pub rejected: u64,
    pub binds: BTreeMap<String, u32>,
    /// The nodes whose agents are running and connected.
    pub alive: BTreeSet<String>,
    pub pods_get_ready: bool,
    /// How often watch faults are injected, per 1,000 delivered events. `lost_per_mille` is the rate of broken watches,
    /// which drop their pending events and relist the kind. `repeated_per_mille` is the rate of events that are
    /// delivered twice.
    pub lost_per_mille: u64,
    pub repeated_per_mille: u64,
    /// Per-mille rate at which several changes to an object are coalesced into one event.
    pub merged_per_mille: u64,
    /// If set, the simulated leader crashes after the controllers have made this many more writes, and a new leader
    /// takes over.
    pub crash_after: Option<u64>,
    /// If true, a simulated leader crash leaves some writes in flight. They reach the API server after the new leader
    /// has taken over.
    pub late_writes: bool,
    in_flight_writes: Vec<Intent>,
    crash_pending: bool,
    pub crashes: u64,
    /// How many times the controllers and the scheduler have run, that is, computed a list of writes (a plan).
    pub decisions: u64,
    /// If true, the simulation makes no random choices. It always delivers pending watch events first, and then
    /// reconciles the queued objects in order.
    pub deterministic: bool,
    /// If true, each write passes through the real API server code for schema checks, defaulting, per-kind create and
    /// update rules (strategies), and validation.
    pub validates: bool,
    /// If true, writes also pass through the admission plugins that depend on other objects; see `admission`.
    pub admission_plugins: bool,
    /// If set, a model of which containers actually run on each node. Tests use it when that may differ from the pod
    /// statuses in the API, for example during a network partition.
    pub machines: Option<Machines>,
    /// A log of the controllers' writes. Each entry holds the controller's name and a one-line description of the
    /// write, as it appears in the expected output of golden scripts.
    pub log: Vec<(&'static str, String)>,
    /// Number of writes by each controller.
    pub writes_by_controller: BTreeMap<&'static str, u64>,
    /// The simulated time of the last node heartbeat.
    last_heartbeat: Timestamp,
    /// The objects that are currently in the controllers' cache (`view`), according to the watch events that have been
    /// delivered to it.
    delivered: BTreeSet<Id>,
    /// Resource usage of each container, in milli-units, by the pod's `app` label and then by resource.
    pub usage: BTreeMap<String, BTreeMap<String, i64>>,
}

pub fn at(object: &Value, path: &str) -> Value {
    object.pointer(path).cloned().unwrap_or(Value::Null)
}

fn configured_controllers(ipv6: Option<Ipv6>) -> Vec<Box<dyn Controller>> {
    controllers(&Configuration {
        ca_pem: "CA".to_owned(),
        ipv6,
        ..Configuration::default()
    })
}

/// Returns the writes of a plan in the order in which they are executed.
fn in_wave_order(plan: &Plan) -> Vec<&Intent> {
    let mut intents: Vec<&Intent> = plan.intents.iter().collect();
    intents.sort_by_key(|intent| intent.wave);
    intents
}

impl World {
    pub fn new(seed: u64) -> World {
        let now: Timestamp = "2030-01-01T00:00:00Z".parse().unwrap();
        let mut world = World {
            revision: 100,
            now,
            random: seed,
            controllers: configured_controllers(None),
            pods_get_ready: true,
            last_heartbeat: now,
            ..World::default()
        };
        world.view.set_now(now);
        world
    }

    pub fn random(&mut self, upper_bound: u64) -> u64 {
        if self.deterministic {
            return 0;
        }
        let number = trireme_controllers::mix(self.random);
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        number % upper_bound.max(1)
    }

    /// Returns one of the candidates at random, or `None` if there are none.
    fn choose<T>(&mut self, mut candidates: Vec<T>) -> Option<T> {
        if candidates.is_empty() {
            return None;
        }
        let index = self.random(candidates.len() as u64) as usize;
        Some(candidates.swap_remove(index))
    }

    /// Returns true at the given rate.
    fn chance(&mut self, per_mille: u64) -> bool {
        per_mille > 0 && self.random(1000) < per_mille
    }

    // The following methods deliver watch events to the controllers' cache, and execute the writes that the controllers
    // plan.

    /// Delivers the next watch event of a randomly chosen kind. Returns false if no event is pending.
    fn deliver_any(&mut self) -> bool {
        self.pending.retain(|_, changes| !changes.is_empty());
        let Some(kind) = self.choose(self.pending.keys().cloned().collect()) else {
            return false;
        };
        self.deliver(&kind);
        true
    }

    /// Delivers the next pending watch event of `kind` to the controllers' cache, if there is one. Watch faults are
    /// injected here at the configured rates.
    fn deliver(&mut self, kind: &Kind) {
        if self.chance(self.lost_per_mille) {
            self.relist(kind);
        }
        if self.chance(self.merged_per_mille) {
            self.merge_first(kind);
        }
        let Some((_, change)) = self.pending.get_mut(kind).and_then(VecDeque::pop_front) else {
            return;
        };
        if self.chance(self.repeated_per_mille) {
            self.apply_to_view(kind, change.clone());
        }
        self.apply_to_view(kind, change);
    }

    /// Simulates a broken watch: drops the pending events and relists the kind. Like an informer, it delivers the
    /// deletions first, and then the existing objects in the order of their last change.
    fn relist(&mut self, kind: &Kind) {
        let version = |object: &Value| meta::resource_version(object).parse().unwrap_or(0);
        let is_deleted = |id: &&Id| id.0 == *kind && !self.objects.contains_key(id);
        let deleted = self.delivered.iter().filter(is_deleted);
        let mut changes: VecDeque<(u64, Change)> = deleted
            .map(|(_, key)| (1, Change::Delete(key.clone())))
            .collect();

        let mut existing = self.all(kind);
        existing.sort_by_key(|object| version(object));
        for object in existing {
            changes.push_back((version(object), Change::Upsert(object.clone())));
        }
        self.pending.insert(kind.clone(), changes);
    }

    /// Coalesces the first pending event with all later events for the same object, as informers do.
    fn merge_first(&mut self, kind: &Kind) {
        let Some(changes) = self.pending.get_mut(kind) else {
            return;
        };
        let key = |change: &Change| match change {
            Change::Upsert(object) => Self::id(kind, object).1,
            Change::Delete(key) => key.clone(),
        };
        let Some((revision, mut newest)) = changes.pop_front() else {
            return;
        };
        let of = key(&newest);
        changes.retain(|(_, change)| {
            let other = key(change) != of;
            if !other {
                newest = change.clone();
            }
            other
        });
        // An object that was created and deleted within the merged events is never delivered.
        let is_visible = match newest {
            Change::Upsert(_) => true,
            Change::Delete(_) => self.delivered.contains(&(kind.clone(), of)),
        };
        if is_visible {
            changes.push_front((revision, newest));
        }
    }

    fn apply_to_view(&mut self, kind: &Kind, change: Change) {
        match &change {
            Change::Upsert(object) => self.delivered.insert(Self::id(kind, object)),
            Change::Delete(key) => self.delivered.remove(&(kind.clone(), key.clone())),
        };
        self.view.set_now(self.now);
        let transition = self
            .view
            .update(kind, change)
            .expect("objects stored by the API should parse");
        for (index, controller) in self.controllers.iter().enumerate() {
            let before = transition.before.as_ref();
            let after = transition.after.as_ref();
            for key in controller.enqueue(&self.view, kind, before, after) {
                self.queue.insert((index, key));
            }
        }
        if scheduler::affects_scheduling(kind)
            || scheduler::is_scheduler_config(kind, &transition.key)
        {
            self.schedule_due = true;
        }
    }

    /// Returns the latest revision up to which the controllers' cache has received all watch events.
    fn view_revision(&self) -> u64 {
        let oldest = self.pending.values().filter_map(|changes| changes.front());
        oldest
            .map(|(revision, _)| revision - 1)
            .min()
            .unwrap_or(self.revision)
    }

    /// Executes the first `limit` of the writes that a controller has planned. A limit below the number of writes
    /// simulates a crash. Returns the error message if the API server rejected a write as forbidden.
    fn execute_plan(&mut self, plan: &Plan, limit: usize) -> Option<String> {
        let mut forbidden = None;
        let mut failed_wave = None;
        let mut intents = in_wave_order(plan);
        intents.truncate(limit);
        for (position, intent) in intents.iter().copied().enumerate() {
            if failed_wave.is_some_and(|wave| intent.wave > wave) {
                break;
            }
            if self.crash_after == Some(0) {
                self.crash_in_flight(&intents[position..]);
                break;
            }

            let before = self.revision;
            let written = match self.deterministic {
                true => golden_script::describe(intent, self),
                false => None,
            };
            match self.execute(intent) {
                Ok(()) => {
                    let entry = written.map(|written| (intent.controller, written));
                    self.log.extend(entry);
                    let changed = self.revision > before;
                    assert!(
                        changed
                            || matches!(intent.action, Action::Record)
                            || self.is_superseded(intent),
                        "the controller made a no-op write: {intent:?}"
                    );
                    self.record_success(intent, changed);
                }
                Err(rejection) => {
                    self.rejected += 1;
                    failed_wave = Some(intent.wave);
                    if let Rejection::Forbidden(reason) = rejection {
                        forbidden = Some(reason);
                    }
                }
            }
        }
        forbidden
    }

    /// Returns true if there is a legitimate reason why a controller's planned write (intent) changed nothing. There
    /// are two such reasons:
    ///
    /// - The controller's cache was stale: another client has already deleted the object or made the same change.
    /// - The API server has recalculated a quota's usage.
    fn is_superseded(&self, intent: &Intent) -> bool {
        match &intent.action {
            Action::Delete {
                kind,
                namespace,
                name,
                ..
            } => {
                let cached = self.view.get(kind, &ObjectKey::new(namespace, name));
                cached.is_some_and(|object| object.metadata().deletion_timestamp.is_none())
            }
            Action::UpdateStatus { kind, object } => {
                let (_, key) = Self::id(kind, object);
                self.admission_plugins && kind == kinds::RESOURCE_QUOTA
                    || self.is_cache_stale(kind, &key)
            }
            Action::Patch {
                kind,
                namespace,
                name,
                ..
            } => self.is_cache_stale(kind, &ObjectKey::new(namespace, name)),
            _ => false,
        }
    }

    /// Returns true if the controllers' cache has another version of an object than the API server.
    fn is_cache_stale(&self, kind: &Kind, key: &ObjectKey) -> bool {
        let cached = self.view.get(kind, key);
        let cached = cached.and_then(|object| object.metadata().resource_version.clone());
        let stored = self.get(kind, &key.namespace, &key.name);
        let stored = stored.and_then(|object| object["metadata"]["resourceVersion"].as_str());
        cached.as_deref() != stored
    }

    /// Records the event of a successful write, and counts the write if it changed an object.
    fn record_success(&mut self, intent: &Intent, changed: bool) {
        if let Some(event) = &intent.event {
            let reason = event.reason.to_owned();
            self.events.push((reason, event.message.clone()));
        }
        if changed {
            self.writes += 1;
            let by_controller = self.writes_by_controller.entry(intent.controller);
            *by_controller.or_default() += 1;
            self.crash_after = self.crash_after.map(|left| left.saturating_sub(1));
        }
    }

    /// Reconciles one randomly chosen object from the work queue. Returns false if there is none that may be
    /// reconciled now.
    fn reconcile_any(&mut self) -> bool {
        let Some(item) = self.choose(self.unblocked_work()) else {
            return false;
        };
        self.queue.remove(&item);
        self.reconcile(item, usize::MAX);
        true
    }

    /// Returns the entries of the work queue that do not wait for the controllers' cache.
    fn unblocked_work(&self) -> Vec<WorkItem> {
        let is_unblocked = |item: &&WorkItem| !self.blocked_until.contains_key(item);
        self.queue.iter().filter(is_unblocked).cloned().collect()
    }

    fn reconcile(&mut self, (index, key): WorkItem, limit: usize) {
        self.view.set_now(self.now);
        let seed = self.random(u64::MAX);
        let plan = self.controllers[index].reconcile(&self.view, &key, seed);
        self.decisions += 1;

        // Reconcile a second time with the same input, and check that the controller plans the same writes. Skip this
        // check if it planned no writes, because that case is very common.
        if !plan.is_empty() {
            let again = self.controllers[index].reconcile(&self.view, &key, seed);
            assert_eq!(
                format!("{plan:?}"),
                format!("{again:?}"),
                "reconcile is not deterministic"
            );
        }

        self.view.record_recommendations(&key, &plan.recommended);
        let rejected = self.rejected;
        let writes = self.writes;
        let forbidden = self.execute_plan(&plan, limit);
        self.timers.remove(&(index, key.clone()));
        if let Some(after) = plan.requeue_after {
            self.timers.insert((index, key.clone()), self.now + after);
        }

        if forbidden.is_some() || self.writes > writes {
            let name = self.controllers[index].name();
            self.view.record_failure(name, &key, forbidden.clone());
        }

        if !plan.is_empty() {
            self.blocked_until
                .insert((index, key.clone()), self.revision);
        }
        if forbidden.is_some() {
            self.requeue_with_backoff((index, key));
        } else if self.rejected > rejected {
            self.queue.insert((index, key));
        }
    }

    fn schedule(&mut self) {
        self.schedule_due = false;
        self.view.set_now(self.now);
        let seed = self.random(u64::MAX);
        let plan = scheduler::plan(&self.view, seed);
        self.decisions += 1;

        let mut failed_wave = None;
        for intent in in_wave_order(&plan) {
            let blocked = failed_wave.is_some_and(|wave| intent.wave > wave);
            if self.crash_after == Some(0) {
                self.crash_in_flight(&[]);
            }
            if blocked || self.crash_after == Some(0) {
                break;
            }

            let bound = match &intent.action {
                Action::Bind {
                    namespace,
                    name,
                    uid,
                    node,
                } => {
                    let key = ObjectKey::new(namespace, name);
                    self.view.assume(&key, uid, node);
                    Some(key)
                }
                _ => None,
            };
            if self.execute(intent).is_ok() {
                self.record_success(intent, true);
                self.schedule_after = self.revision;
                continue;
            }

            failed_wave = Some(intent.wave);
            if let Some(key) = bound {
                self.rejected += 1;
                self.view.forget_assumed(&key);
                // The pod's binding was rejected, so run the scheduler again. That run determines when the pod is
                // retried.
                self.schedule_due = true;
            }
        }

        self.schedule_at = plan.requeue_after.map(|after| self.now + after);
        // If the scheduler stopped early and asked to be requeued at once, run it again immediately.
        self.schedule_due |= plan
            .requeue_after
            .is_some_and(|after| after.as_millis() <= 1);
    }

    /// Converts the cluster to dual-stack by starting a new leader that is configured with the IPv6 CIDRs.
    pub fn add_ipv6(&mut self, cidrs: Ipv6) {
        self.controllers = configured_controllers(Some(cidrs));
        self.restart();
    }

    /// Simulates a leader change: all in-memory state is dropped and every kind is relisted.
    pub fn restart(&mut self) {
        self.view = View::new(self.now);
        self.delivered.clear();
        self.pending.clear();
        self.queue.clear();
        self.blocked_until.clear();
        self.timers.clear();
        for ((kind, _), object) in self.objects.clone() {
            self.apply_to_view(&kind, Change::Upsert(object));
        }
        self.measure();
    }

    // The following methods run the simulated cluster, one step at a time or until it has converged.

    /// Performs one randomly chosen pending step. Returns false if there is nothing to do at the current time.
    pub fn step(&mut self) -> bool {
        if self.crash_pending || self.crash_after == Some(0) && !self.late_writes {
            self.crash_pending = false;
            self.crash_after = None;
            self.crashes += 1;
            self.restart();
            return true;
        }

        if !self.in_flight_writes.is_empty() && self.random(32) == 0 {
            return self.deliver_late_write();
        }
        let seen = self.view_revision();
        self.blocked_until.retain(|_, revision| *revision > seen);

        let now = self.now;
        self.timers.retain(|item, due| {
            if *due <= now {
                self.queue.insert(item.clone());
            }
            *due > now
        });
        self.schedule_due |= self.schedule_at.take_if(|at| *at <= now).is_some();

        let first = self.random(4);
        for offset in 0..4 {
            let has_acted = match (first + offset) % 4 {
                0 => self.deliver_any(),
                1 => self.reconcile_any(),
                2 if self.schedule_due && seen >= self.schedule_after => {
                    self.schedule();
                    true
                }
                3 => self.run_pods() || self.remove_directories() || self.step_attachments(),
                _ => false,
            };
            if has_acted {
                return true;
            }
        }
        self.deliver_late_write()
    }

    /// Simulates a leader crash in the middle of a reconcile. Only the first few of the controller's planned writes are
    /// executed, and then a new leader starts.
    pub fn crash(&mut self) {
        if let Some(item) = self.choose(self.unblocked_work()) {
            let limit = self.random(4) as usize;
            self.reconcile(item, limit);
        }
        self.crashes += 1;
        self.restart();
    }

    /// Runs steps until the cluster is quiescent, without advancing time.
    pub fn settle(&mut self) {
        self.settle_with(|_| {});
    }

    pub fn settle_with(&mut self, mut check: impl FnMut(&World)) {
        for _ in 0..200_000 {
            if !self.step() {
                return;
            }
            check(self);
        }
        panic!(
            "the cluster did not converge; still queued: {:?}",
            self.queue
        );
    }

    /// Advances time, with a node heartbeat every second.
    pub fn advance(&mut self, duration: SignedDuration) {
        let end = self.now + duration;
        while self.now < end {
            self.now = (self.now + SignedDuration::from_secs(1)).min(end);
            self.heartbeat();
            self.measure();
            self.settle();
        }
    }

    /// Asserts that a full resync after convergence writes nothing.
    pub fn assert_fixpoint(&mut self) {
        assert_eq!(self.check_quiescent(0), Ok(()));
    }
}

/// Returns true if the object has a status condition of this type that is `True`.
pub fn has_condition(object: &Value, type_: &str) -> bool {
    let mut conditions = items(&object["status"]["conditions"]).iter();
    conditions.any(|condition| condition["type"] == type_ && condition["status"] == "True")
}

pub fn is_ready(pod: &Value) -> bool {
    has_condition(pod, "Ready")
}

/// Returns true if a pod is in a terminal phase.
pub fn is_terminated(pod: &Value) -> bool {
    pod["status"]["phase"] == "Succeeded" || pod["status"]["phase"] == "Failed"
}

fn is_terminating(object: &Value) -> bool {
    meta::deletion_timestamp(object).is_some()
}
