//! The control loop, which runs the scheduler and all controllers on the leader. It applies watch events to the view,
//! which is the controllers' cache of cluster state. It then reconciles the affected keys. Each reconciliation returns
//! a list of writes, called a plan, which the loop executes.
//!
//! A key is not reconciled again until its last plan has finished and the view includes that plan's writes. A stale
//! view therefore cannot cause a controller to create an object twice.
//!
//! The loop has its own thread, because planning for thousands of pods on the async runtime would delay Raft heartbeats
//! for too long. The writes run as ordinary async tasks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_api::Api;
use trireme_client::{Client, EventRecorder};
use trireme_controllers::{
    Action, Change, Configuration, Controller, Intent, ObjectKey, Plan, View, scheduler,
};
use trireme_identity::CertificateAuthority;
use trireme_model::kinds::{self, Kind, Kinds};
use trireme_raft::Replica;
use trireme_state::{EventKind, Revision};

use crate::autoscaler_metrics::MetricsPoller;
use crate::execute::{Outcome, execute, is_binding};
use crate::informer::{self, Informer, InformerUpdate};
use crate::{csr_signer, stored};

/// Maximum number of reconciliations whose writes are executed concurrently. Each one already sends several writes at a
/// time, so with a higher limit the additional writes would only wait in the Raft queue.
const MAX_CONCURRENT_PLANS: usize = 64;
/// Initial delay of the exponential backoff for a reconciliation key whose writes failed.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum number of scheduling passes whose pod bindings may still be in flight when the next pass starts. The
/// scheduler assumes that those bindings succeed. With a higher limit, it would keep scheduling on that assumption for
/// longer before it noticed a rejected binding.
const MAX_BINDING_PLANS: usize = 4;
/// Delay before the scheduler runs again after a failed write other than a binding.
const SCHEDULER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time between loop iterations, so that time-based conditions are checked even if nothing happens.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// A work item: a controller's index and the key to reconcile.
type WorkItem = (usize, ObjectKey);

struct ControlLoop {
    client: Client,
    recorder: EventRecorder,
    view: View,
    controllers: Vec<Box<dyn Controller>>,
    /// The pseudo controller index that identifies the scheduler in the work queue. It is one more than the index of
    /// the last real controller. The scheduler's work item always has an empty key.
    scheduler: usize,
    /// The batches of pod bindings that the scheduler has planned and that are waiting to be executed.
    bindings: VecDeque<Plan>,
    /// Number of batches of pod bindings from the scheduler that are waiting to be executed or are executing.
    pending_binding_plans: usize,
    /// The time before which the scheduler may not run again. After each scheduling pass, the scheduler pauses for as
    /// long as the pass took. While there are unschedulable pods, every change triggers a new pass, so without the
    /// pause the scheduler would starve all other work of CPU.
    scheduler_paused_until: Instant,
    ready: BTreeSet<WorkItem>,
    delayed: BTreeSet<(Instant, WorkItem)>,
    /// The time at which each delayed work item is due. It is used to ensure that an item appears at most once in the
    /// `delayed` queue.
    due: BTreeMap<WorkItem, Instant>,
    /// The work items whose writes are currently being executed. The value is true if the item was queued again in the
    /// meantime.
    busy: BTreeMap<WorkItem, bool>,
    /// The work items that must not be reconciled until the controllers' cache includes their last writes. The value is
    /// the store revision of those writes. An entry is removed once the cache has reached that revision.
    unobserved_writes: BTreeMap<WorkItem, Revision>,
    /// Number of consecutive failures of each item.
    failures: BTreeMap<WorkItem, u32>,
    /// The store revision up to which the controllers' cache (`view`) is up to date.
    view_revision: Revision,
    metrics_poller: MetricsPoller,
}

/// Runs the control loop until cancelled. The caller starts it when this server becomes the leader.
pub async fn run(
    api: Arc<Api>,
    client: Client,
    recorder: EventRecorder,
    configuration: Configuration,
    ca: Arc<CertificateAuthority>,
    replica: Arc<Replica>,
    served: watch::Receiver<Arc<Kinds>>,
    shutdown: CancellationToken,
) {
    let (runtime, shutdown) = (Handle::current(), shutdown.child_token());
    // Dropping this future does not stop the control loop's thread, so use a drop guard that cancels the thread's
    // shutdown token.
    let _cancel_on_drop = shutdown.clone().drop_guard();
    let thread = tokio::task::spawn_blocking(move || {
        let control = ControlLoop::new(client, recorder, &configuration);
        runtime.block_on(control.run(api, ca, Informer::new(replica), served, shutdown));
    });
    resume_panic(thread.await);
}

/// Propagates a task's panic to the caller. A panic is a bug, and the process must not keep running while one of its
/// tasks has stopped.
pub(crate) fn resume_panic<T>(joined: Result<T, JoinError>) -> Option<T> {
    match joined {
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        joined => joined.ok(),
    }
}

impl ControlLoop {
    fn new(client: Client, recorder: EventRecorder, configuration: &Configuration) -> ControlLoop {
        let controllers = trireme_controllers::controllers(configuration);
        ControlLoop {
            scheduler: controllers.len(),
            bindings: VecDeque::new(),
            pending_binding_plans: 0,
            scheduler_paused_until: Instant::now(),
            view: View::new(trireme_client::now()),
            client,
            recorder,
            controllers,
            ready: BTreeSet::new(),
            delayed: BTreeSet::new(),
            due: BTreeMap::new(),
            busy: BTreeMap::new(),
            unobserved_writes: BTreeMap::new(),
            failures: BTreeMap::new(),
            view_revision: 0,
            metrics_poller: MetricsPoller::default(),
        }
    }

    async fn run(
        mut self,
        api: Arc<Api>,
        ca: Arc<CertificateAuthority>,
        mut informer: Informer,
        mut served: watch::Receiver<Arc<Kinds>>,
        shutdown: CancellationToken,
    ) {
        served.mark_changed();
        let mut running: JoinSet<(WorkItem, Outcome)> = JoinSet::new();
        loop {
            let wake = match informer.synced_revision() {
                Some(_) => self.next_wakeup(),
                None => Instant::now() + IDLE_INTERVAL,
            };
            tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                Ok(()) = served.changed() => {
                    let kinds = served.borrow_and_update().clone();
                    informer.set_kinds(&kinds);
                    self.view.set_kinds(kinds);
                }
                Some(usage) = self.metrics_poller.finished() => {
                    self.view.set_now(trireme_client::now());
                    self.view.set_pod_usage(usage.pods);
                    self.view.set_metric_responses(usage.query_adapters);
                    self.queue_metrics_consumers();
                }
                update = informer.next() => self.apply_update(update),
                Some(finished) = running.join_next() => self.finish(finished),
                () = tokio::time::sleep_until(wake) => {}
            }
            // Collect the results of finished writes on every iteration, so that a continuous stream of watch updates
            // cannot delay their handling indefinitely.
            while let Some(finished) = running.try_join_next() {
                self.finish(finished);
            }
            let Some(synced_revision) = informer.synced_revision() else {
                continue;
            };
            self.advance(synced_revision);
            self.metrics_poller
                .begin_if_due(&self.client, &api, &self.view);
            self.release_due();
            self.view.set_now(trireme_client::now());
            while running.len() < MAX_CONCURRENT_PLANS && !shutdown.is_cancelled() {
                let Some((item, mut plan)) = self.decide() else {
                    break;
                };
                csr_signer::sign_requests(&ca, &mut plan);
                let (client, recorder) = (self.client.clone(), self.recorder.clone());
                let kinds = self.view.kinds().clone();
                running.spawn(async move {
                    let outcome = execute(&client, &recorder, &kinds, plan).await;
                    (item, outcome)
                });
            }
        }
        running.shutdown().await;
        self.metrics_poller.stop().await;
    }

    /// Returns the time at which the loop must run even if no event arrives.
    fn next_wakeup(&self) -> Instant {
        let delayed = self.delayed.first().map(|(due, _)| *due);
        let resume_at = self
            .is_scheduler_paused()
            .then_some(self.scheduler_paused_until);
        let times = [resume_at, self.metrics_poller.due()].into_iter().flatten();
        times.fold(
            delayed.unwrap_or_else(|| Instant::now() + IDLE_INTERVAL),
            Instant::min,
        )
    }

    fn apply_update(&mut self, update: InformerUpdate) {
        self.view.set_now(trireme_client::now());
        match update {
            InformerUpdate::Listed(kind, all) => {
                let (deleted, changed) = informer::diff(&self.view, &kind, &all);
                let changed = changed.into_iter().filter_map(stored::object);
                let deleted = deleted.into_iter().map(Change::Delete);
                for change in deleted.chain(changed.map(Change::Upsert)) {
                    self.observe(&kind, change);
                }
            }
            InformerUpdate::Events(events) => {
                for (kind, event) in events {
                    let change = match event.kind {
                        EventKind::Put => stored::object(&event.kv).map(Change::Upsert),
                        EventKind::Delete => stored::key(&kind, &event.kv).map(Change::Delete),
                    };
                    if let Some(change) = change {
                        self.observe(&kind, change);
                    }
                }
            }
        }
    }

    /// Applies an object change to the controllers' cache, and queues the keys that the controllers and the scheduler
    /// must reconcile because of it.
    fn observe(&mut self, kind: &Kind, change: Change) {
        let transition = match self.view.update(kind, change) {
            Ok(transition) => transition,
            Err(error) => {
                return tracing::error!(%error, "failed to decode a stored object for the controllers");
            }
        };
        let (before, after) = (transition.before.as_ref(), transition.after.as_ref());
        if kind == kinds::HORIZONTAL_POD_AUTOSCALER && before.is_none() {
            self.metrics_poller.poll_now();
        }
        for index in 0..self.controllers.len() {
            for key in self.controllers[index].enqueue(&self.view, kind, before, after) {
                self.queue((index, key));
            }
        }
        if scheduler::affects_scheduling(kind)
            || scheduler::is_scheduler_config(kind, &transition.key)
        {
            self.queue((self.scheduler, ObjectKey::default()));
        }
    }

    /// Queues the items that depend on pod metrics, after new metrics have arrived.
    fn queue_metrics_consumers(&mut self) {
        for index in 0..self.controllers.len() {
            for key in self.controllers[index].enqueue_for_metrics(&self.view) {
                self.queue((index, key));
            }
        }
    }

    fn advance(&mut self, synced_revision: Revision) {
        self.view_revision = synced_revision;
        let observed = self
            .unobserved_writes
            .extract_if(.., |_, written| *written <= synced_revision);
        let observed: Vec<WorkItem> = observed.map(|(item, _)| item).collect();
        for item in observed {
            self.queue(item);
        }
    }

    fn queue(&mut self, item: WorkItem) {
        if let Some(changed) = self.busy.get_mut(&item) {
            *changed = true;
            return;
        }
        self.ready.insert(item);
    }

    fn delay(&mut self, item: WorkItem, after: Duration) {
        let due = Instant::now() + after;
        if let Some(known) = self.due.get(&item) {
            if *known <= due {
                return;
            }
            self.delayed.remove(&(*known, item.clone()));
        }
        self.due.insert(item.clone(), due);
        self.delayed.insert((due, item));
    }

    fn release_due(&mut self) {
        let now = Instant::now();
        while let Some((due, item)) = self.delayed.first().cloned() {
            if due > now {
                break;
            }
            self.delayed.remove(&(due, item.clone()));
            self.due.remove(&item);
            self.queue(item);
        }
    }

    /// Returns true if the scheduler is queued but paused.
    fn is_scheduler_paused(&self) -> bool {
        let item = (self.scheduler, ObjectKey::default());
        self.ready.contains(&item) && self.scheduler_paused_until > Instant::now()
    }

    fn may_decide(&self, item: &WorkItem) -> bool {
        let scheduler_is_free = || {
            self.pending_binding_plans < MAX_BINDING_PLANS
                && self.scheduler_paused_until <= Instant::now()
        };
        !self.unobserved_writes.contains_key(item)
            && !self.backing_off(item)
            && (item.0 != self.scheduler || scheduler_is_free())
    }

    fn schedule(&mut self, seed: u64) -> Plan {
        let started_at = Instant::now();
        let mut plan = scheduler::plan(&self.view, seed);
        self.scheduler_paused_until = Instant::now() + started_at.elapsed();
        let intents = std::mem::take(&mut plan.intents).into_iter();
        let (bindings, others): (Vec<Intent>, Vec<Intent>) = intents.partition(is_binding);
        plan.intents = others;
        for intent in &bindings {
            if let Action::Bind {
                namespace,
                name,
                uid,
                node,
            } = &intent.action
            {
                let pod = ObjectKey::new(namespace, name);
                self.view.assume(&pod, uid, node);
            }
        }
        if !bindings.is_empty() {
            self.pending_binding_plans += 1;
            self.bindings.push_back(Plan {
                intents: bindings,
                ..Plan::default()
            });
        }
        plan
    }

    /// Reconciles queued work items until one of them needs writes. Returns that item and its plan, which lists the
    /// writes.
    fn decide(&mut self) -> Option<(WorkItem, Plan)> {
        loop {
            if let Some(bindings) = self.bindings.pop_front() {
                return Some(((self.scheduler + 1, ObjectKey::default()), bindings));
            }
            let item = self
                .ready
                .iter()
                .find(|item| self.may_decide(item))
                .cloned()?;
            self.ready.remove(&item);
            let (index, key) = &item;
            let seed = rand::random();
            let plan = match self.controllers.get(*index) {
                Some(controller) => controller.reconcile(&self.view, key, seed),
                None => self.schedule(seed),
            };
            self.view.record_recommendations(key, &plan.recommended);
            if let Some(after) = plan.requeue_after {
                self.delay(item.clone(), after.unsigned_abs());
            }
            if plan.is_empty() {
                self.failures.remove(&item);
                continue;
            }
            self.busy.insert(item.clone(), false);
            return Some((item, plan));
        }
    }

    /// Returns true if the work item is in backoff after failed writes. Such an item is not reconciled even if its
    /// objects change, so a write that keeps failing costs only one request per backoff interval.
    fn backing_off(&self, item: &WorkItem) -> bool {
        self.failures.contains_key(item)
            && self.due.get(item).is_some_and(|due| *due > Instant::now())
    }

    fn finish(&mut self, finished: Result<(WorkItem, Outcome), JoinError>) {
        let Some((item, outcome)) = resume_panic(finished) else {
            return;
        };
        let changed = self.busy.remove(&item).unwrap_or(false);
        for (namespace, name) in &outcome.unbound {
            self.view.forget_assumed(&ObjectKey::new(namespace, name));
        }
        if let Some(controller) = self.controllers.get(item.0) {
            let name = controller.name();
            if outcome.rejection.is_some() || outcome.written.is_some() {
                self.view
                    .record_failure(name, &item.1, outcome.rejection.clone());
            }
        }
        let failed = outcome.conflict || outcome.rejection.is_some();
        if item.0 > self.scheduler {
            self.pending_binding_plans -= 1;
            // If some pod bindings failed, run the scheduler again immediately so that other pods do not wait. The pods
            // whose binding failed have their own per-pod backoff.
            if failed {
                self.queue((self.scheduler, ObjectKey::default()));
            }
            return;
        }
        // Block this work item until the controllers' cache includes its successful writes, even if other writes
        // failed. Otherwise, the next reconciliation could allocate the same resources a second time.
        if let Some(written) = outcome.written.filter(|it| *it > self.view_revision) {
            self.unobserved_writes.insert(item.clone(), written);
        }
        if failed && item.0 == self.scheduler {
            // One of the scheduler's writes failed. Retry immediately if the cluster state changed while the writes
            // were executing, and after a delay otherwise.
            if changed {
                self.ready.insert(item);
            } else {
                self.delay(item, SCHEDULER_RETRY_INTERVAL);
            }
            return;
        }
        if failed {
            let failures = self.failures.entry(item.clone()).or_insert(0);
            let pause = INITIAL_BACKOFF
                .saturating_mul(2_u32.saturating_pow(*failures))
                .min(MAX_BACKOFF);
            *failures = failures.saturating_add(1);
            self.delay(item.clone(), pause);
        } else {
            self.failures.remove(&item);
        }
        if changed {
            self.ready.insert(item);
        }
    }
}
