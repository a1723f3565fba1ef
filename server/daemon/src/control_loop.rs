//! The one loop: observe → decide → execute, run by the server that leads.
//!
//! A key is decided by one controller at a time, never while its last plan is being carried out, and
//! not before the view has seen what that plan wrote: a stale view cannot create anything twice.
//!
//! The loop has a thread of its own: a plan for thousands of pods takes longer than Raft's heartbeats may be late. Its writes are
//! tasks like all others.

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

/// Plans carried out at once. Each holds its own writes in flight; more would only queue in Raft.
const MAX_CONCURRENT_PLANS: usize = 64;
/// Back-off of a key whose plan was refused, doubling.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Plans of the scheduler whose bindings are written while the next one is made. What it decides on counts them as bound; were
/// there more, a pod that is refused would hear of it late.
const MAX_BINDING_PLANS: usize = 4;
/// Pause of the scheduler after a write was refused that was no binding.
const SCHEDULER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// When nothing wakes the loop earlier: clocks of conditions are looked at this often at least.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// A controller's index and the key that it looks at.
type WorkItem = (usize, ObjectKey);

struct ControlLoop {
    client: Client,
    recorder: EventRecorder,
    view: View,
    controllers: Vec<Box<dyn Controller>>,
    /// Index past the controllers': the scheduler, whose key is always the empty one.
    scheduler: usize,
    /// Bindings that are to be written next.
    bindings: VecDeque<Plan>,
    /// Those and the ones that are being written.
    pending_binding_plans: usize,
    /// The scheduler rests as long as its last plan took: where pods wait that fit nowhere, every change would call for a plan,
    /// and nothing else would have a core.
    scheduler_paused_until: Instant,
    ready: BTreeSet<WorkItem>,
    delayed: BTreeSet<(Instant, WorkItem)>,
    /// When an item is due, to keep one delay for each.
    due: BTreeMap<WorkItem, Instant>,
    /// Being carried out; true when something changed meanwhile.
    busy: BTreeMap<WorkItem, bool>,
    /// The revision of the last plan's writes, where the view has not reached it.
    unobserved_writes: BTreeMap<WorkItem, Revision>,
    /// Consecutive refusals.
    failures: BTreeMap<WorkItem, u32>,
    /// The revision that the view shows.
    view_revision: Revision,
    measurement: MetricsPoller,
}

/// Runs until `ended`; the caller starts it when this server has become the leader.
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
    // A thread does not end by being dropped.
    let _cancel_on_drop = shutdown.clone().drop_guard();
    let thread = tokio::task::spawn_blocking(move || {
        let control = ControlLoop::new(client, recorder, &configuration);
        runtime.block_on(control.run(api, ca, Informer::new(replica), served, shutdown));
    });
    resume_panic(thread.await);
}

/// A panic is our own bug; the process must not go on half.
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
            measurement: MetricsPoller::default(),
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
                Some(usage) = self.measurement.finished() => {
                    self.view.set_now(trireme_client::now());
                    self.view.set_pod_usage(usage.pods);
                    self.view.set_metric_responses(usage.answers);
                    self.queue_measured();
                }
                update = informer.next() => self.apply_update(update),
                Some(finished) = running.join_next() => self.finish(finished),
                () = tokio::time::sleep_until(wake) => {}
            }
            // However much news there is.
            while let Some(finished) = running.try_join_next() {
                self.finish(finished);
            }
            let Some(reached) = informer.synced_revision() else {
                continue;
            };
            self.advance(reached);
            self.measurement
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
        self.measurement.stop().await;
    }

    /// When there is something to decide although nothing happens.
    fn next_wakeup(&self) -> Instant {
        let delayed = self.delayed.first().map(|(due, _)| *due);
        let resume_at = self
            .is_scheduler_paused()
            .then_some(self.scheduler_paused_until);
        let times = [resume_at, self.measurement.due()].into_iter().flatten();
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

    /// Takes a change into the view and queues whom it concerns.
    fn observe(&mut self, kind: &Kind, change: Change) {
        let transition = match self.view.update(kind, change) {
            Ok(transition) => transition,
            Err(error) => {
                return tracing::error!(%error, "failed to decode a stored object for the controllers");
            }
        };
        let (before, after) = (transition.before.as_ref(), transition.after.as_ref());
        if kind == kinds::HORIZONTAL_POD_AUTOSCALER && before.is_none() {
            self.measurement.poll_now();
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

    /// Pods were measured anew.
    fn queue_measured(&mut self) {
        for index in 0..self.controllers.len() {
            for key in self.controllers[index].enqueue_for_metrics(&self.view) {
                self.queue((index, key));
            }
        }
    }

    fn advance(&mut self, reached: Revision) {
        self.view_revision = reached;
        let seen = self
            .unobserved_writes
            .extract_if(.., |_, written| *written <= reached);
        let seen: Vec<WorkItem> = seen.map(|(item, _)| item).collect();
        for item in seen {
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

    /// The scheduler has something to decide, and rests.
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
        let began = Instant::now();
        let mut plan = scheduler::plan(&self.view, seed);
        self.scheduler_paused_until = Instant::now() + began.elapsed();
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

    /// The next plan that holds something to do.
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

    /// A refused key waits for its delay even when something changes, so that a write which is
    /// refused again and again costs one request in each interval.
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
            // The view makes the refused pods wait (View::forget); the others must not.
            if failed {
                self.queue((self.scheduler, ObjectKey::default()));
            }
            return;
        }
        // Also of a plan that failed in part: the next must not give away what this one has given.
        if let Some(written) = outcome.written.filter(|it| *it > self.view_revision) {
            self.unobserved_writes.insert(item.clone(), written);
        }
        if failed && item.0 == self.scheduler {
            // What was refused calls for another look when it changes.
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
