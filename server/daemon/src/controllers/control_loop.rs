//! The control loop, which runs the scheduler and all controllers on the leader. It applies watch events to the view,
//! which is the controllers' cache of cluster state. It then reconciles the affected keys. Each reconciliation returns
//! a list of writes, called a plan, which the loop executes.
//!
//! The loop has its own thread, and the writes have their own runtime, so that neither delays API requests.

mod fair_queue;
pub mod metrics;
mod standby;
mod work_queue;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_api::Api;
use trireme_controllers::{
    Action, Controller, Object, ObjectKey, Plan, Transition, View, scheduler,
};
use trireme_dashboard::ViewRequest;
use trireme_identity::CertificateAuthority;
use trireme_model::kinds::{self, Kind};
use trireme_state::Revision;

use crate::cluster::heartbeats::HeartbeatService;
use crate::controllers::autoscaler_metrics::MetricsPoller;
use crate::controllers::csr_signer;
use crate::controllers::execute::{Executor, Outcome};
use crate::controllers::informer::{Informer, InformerUpdate, changes};
use crate::runtime::threads::{on_own_thread, resume_panic};
use crate::storage::stored;
use fair_queue::WorkItem;
pub use standby::Standby;
use work_queue::{Urgency, WorkQueue};

/// Maximum number of scheduling passes whose pod bindings may still be in flight when the next pass starts. The
/// scheduler assumes that those bindings succeed. With a higher limit, it would keep scheduling on that assumption for
/// longer before it noticed a rejected binding.
const MAX_BINDING_PLANS: usize = 4;
/// Delay before the scheduler runs again after a failed write other than a binding.
const SCHEDULER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A scheduling pass has a fixed cost for each node. In a busy cluster, the scheduler pauses this many times as long as
/// its last pass took, up to `MAX_BUSY_SCHEDULER_PAUSE`, so that many pods share that cost.
const BUSY_SCHEDULER_PAUSE_FACTOR: u32 = 19;
const MAX_BUSY_SCHEDULER_PAUSE: Duration = Duration::from_millis(250);
/// Maximum time between loop iterations, each of which collects the nodes' heartbeats.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// After reconciling for this long, the loop updates the view.
const RECONCILE_SLICE: Duration = Duration::from_millis(20);
/// Number of objects of a standby view that one iteration queues. That takes about as long as `RECONCILE_SLICE`.
const INHERITED_PER_ITERATION: usize = 1000;
/// If the loop has not run for this long, which is half of the shortest grace period, the leader itself may have missed
/// heartbeats. Every node then gets a new grace period.
const MAX_STALL: Duration = Duration::from_secs(5);

pub struct ControlLoop {
    executor: Arc<Executor>,
    heartbeats: Arc<HeartbeatService>,
    view: View,
    /// The store revision up to which `view` is up to date.
    view_revision: Revision,
    /// The objects of a standby view that the controllers have not seen yet. The last ones are queued first.
    inherited: Vec<(Kind, ObjectKey)>,
    controllers: Vec<Box<dyn Controller>>,
    queue: WorkQueue,
    /// The running plans, each with its work item. A plan of pod bindings has none.
    running: JoinSet<(Option<WorkItem>, Outcome)>,
    running_binding_plans: usize,
    /// After each pass, the scheduler pauses for at least as long as the pass took. While there are unschedulable pods,
    /// every change triggers a new pass, so without the pause the scheduler would starve all other work of CPU.
    scheduler_paused_until: Instant,
    metrics_poller: MetricsPoller,
    pending_pods: metrics::PendingPods,
}

impl ControlLoop {
    /// `view` is empty, unless this server has kept a [`Standby`] view as a follower.
    pub fn new(
        executor: Arc<Executor>,
        controllers: Vec<Box<dyn Controller>>,
        heartbeats: Arc<HeartbeatService>,
        node_grace_period: Duration,
        mut view: View,
    ) -> ControlLoop {
        view.set_node_grace_period(node_grace_period.try_into().unwrap_or_default());
        let queue = WorkQueue::new(Instant::now()).with_controllers(&controllers);
        ControlLoop {
            executor,
            heartbeats,
            inherited: Vec::new(),
            view,
            view_revision: 0,
            controllers,
            queue,
            running: JoinSet::new(),
            running_binding_plans: 0,
            scheduler_paused_until: Instant::now(),
            metrics_poller: MetricsPoller::default(),
            pending_pods: Default::default(),
        }
    }

    /// Runs the control loop until cancelled. The caller starts it when this server becomes the leader. `informer` must
    /// be the one that has filled the view.
    pub async fn run(
        self,
        api: Arc<Api>,
        ca: Arc<CertificateAuthority>,
        mut informer: Informer,
        requests: mpsc::Receiver<ViewRequest>,
        shutdown: CancellationToken,
    ) {
        // A newly elected leader may not yet have applied everything that its predecessor committed.
        informer.catch_up();
        // Dropping this future does not stop the loop's thread, so a drop guard cancels the thread's token.
        let shutdown = shutdown.child_token();
        let _cancel_on_drop = shutdown.clone().drop_guard();
        on_own_thread(async move {
            self.run_on_thread(api, &ca, informer, requests, shutdown)
                .await
        })
        .await;
    }

    async fn run_on_thread(
        mut self,
        api: Arc<Api>,
        ca: &CertificateAuthority,
        mut informer: Informer,
        mut requests: mpsc::Receiver<ViewRequest>,
        shutdown: CancellationToken,
    ) {
        self.inherited = standby::all_keys(&self.view);
        let mut served = api.subscribe_kinds();
        served.mark_changed();
        let mut wake = Instant::now();
        let mut last_iteration = None;
        loop {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => break,
                Ok(()) = served.changed() => {
                    let kinds = served.borrow_and_update().clone();
                    informer.set_kinds(&kinds);
                    self.view.set_kinds(kinds);
                }
                Some(usage) = self.metrics_poller.finished() => {
                    self.read_clocks();
                    self.view.set_pod_usage(usage.pods);
                    self.view.set_metric_responses(usage.query_adapters);
                    self.queue_metrics_consumers();
                }
                Some(request) = requests.recv(), if informer.synced_revision().is_some() => {
                    // In a small cluster, the dashboard can afford linearizable lists.
                    if self.view.pod_count() >= standby::MIN_PODS {
                        request.respond(&self.view);
                    }
                }
                update = informer.next() => self.apply_update(update, &mut informer),
                Some(finished) = self.running.join_next() => self.finish(finished),
                () = tokio::time::sleep_until(wake), if informer.synced_revision().is_some() => {}
            }

            // Collect the results of finished writes on every iteration, so that a continuous stream of watch updates
            // cannot delay their handling indefinitely.
            while let Some(finished) = self.running.try_join_next() {
                self.finish(finished);
            }

            let Some(synced_revision) = informer.synced_revision() else {
                continue;
            };
            self.read_clocks();

            // A standby view has observed no heartbeats, so the first iteration also restarts the grace periods.
            let previous = last_iteration.replace(Instant::now());
            if previous.is_none_or(|at| at.elapsed() > MAX_STALL) {
                self.view.restart_node_grace_periods();
            }
            for (node, at) in self.heartbeats.take_received() {
                self.view.record_heartbeat(&node, at);
            }

            self.heartbeats.set_node_count(Some(self.view.node_count()));
            self.metrics_poller
                .begin_if_due(&self.executor.client, &api, &self.view);
            self.view_revision = synced_revision;
            self.queue.release(synced_revision);
            self.enqueue_inherited();
            wake = self.reconcile_ready_items(ca);
            if !self.inherited.is_empty() {
                wake = Instant::now();
            }
        }

        self.heartbeats.set_node_count(None);
        metrics::QUEUE_DEPTH.clear();
        self.running.shutdown().await;
        self.metrics_poller.stop().await;
    }

    fn read_clocks(&mut self) {
        self.view.set_now(trireme_client::now());
        self.queue.set_now(Instant::now());
    }

    /// Returns the scheduler's work item, which follows those of the controllers.
    fn scheduler_item(&self) -> WorkItem {
        (self.controllers.len(), ObjectKey::default())
    }

    fn apply_update(&mut self, update: InformerUpdate, informer: &mut Informer) {
        self.read_clocks();
        let mut is_affected = !self.running.is_empty();
        for (kind, change) in changes(&self.view, update) {
            match self.view.update(&kind, change) {
                Ok(transition) => is_affected |= self.enqueue(&kind, &transition),
                Err(error) => {
                    tracing::error!(%error, "failed to decode a stored object for the controllers")
                }
            }
        }
        if self.queue.is_busy() {
            informer.pause(stored::BUSY_PAUSE);
        } else if !is_affected {
            informer.pause(stored::UNAFFECTED_PAUSE);
        }
    }

    /// Queues some of the objects of a standby view, as if they had just been listed.
    fn enqueue_inherited(&mut self) {
        let rest = self.inherited.len().saturating_sub(INHERITED_PER_ITERATION);
        for (kind, key) in self.inherited.split_off(rest) {
            if let Some(object) = self.view.get(&kind, &key) {
                let transition = Transition {
                    key,
                    before: None,
                    after: Some(object),
                };
                self.enqueue(&kind, &transition);
            }
        }
        if rest == 0 {
            self.inherited = Vec::new();
        }
    }

    /// Queues the keys that the controllers and the scheduler must reconcile because an object has changed. Returns
    /// true if there are any.
    fn enqueue(&mut self, kind: &Kind, transition: &Transition) -> bool {
        let mut is_affected = false;
        let before = transition.before.as_ref();
        let after = transition.after.as_ref();
        if kind == kinds::POD {
            self.pending_pods.observe(transition);
        }
        if kind == kinds::HORIZONTAL_POD_AUTOSCALER && before.is_none() {
            self.metrics_poller.poll_now();
        }

        // Act on a new spec, and on changes to nodes and namespaces, at once. Only their consequences are batched.
        let generation = |object: Option<&Object>| object?.metadata().generation;
        let is_urgent = generation(after) > generation(before)
            || kind == kinds::NODE
            || kind == kinds::NAMESPACE;
        for index in 0..self.controllers.len() {
            for key in self.controllers[index].enqueue(&self.view, kind, before, after) {
                let urgency = match is_urgent && key == transition.key {
                    true => Urgency::Immediate,
                    false => Urgency::MayBatch,
                };
                self.queue.add((index, key), urgency);
                is_affected = true;
            }
        }

        if scheduler::affects_scheduling(kind)
            || scheduler::is_scheduler_config(kind, &transition.key)
        {
            self.queue.add(self.scheduler_item(), Urgency::Immediate);
            is_affected = true;
        }
        is_affected
    }

    /// Queues the items that depend on pod metrics, after new metrics have arrived.
    fn queue_metrics_consumers(&mut self) {
        for index in 0..self.controllers.len() {
            for key in self.controllers[index].enqueue_for_metrics(&self.view) {
                self.queue.add((index, key), Urgency::MayBatch);
            }
        }
    }

    /// Reconciles items and starts their plans. Returns the time at which the loop must run even if no event arrives.
    fn reconcile_ready_items(&mut self, ca: &CertificateAuthority) -> Instant {
        let start = Instant::now();
        let (scheduler, _) = self.scheduler_item();
        while start.elapsed() < RECONCILE_SLICE {
            let paused_until =
                Some(self.scheduler_paused_until).filter(|until| *until > Instant::now());
            let may_schedule =
                paused_until.is_none() && self.running_binding_plans < MAX_BINDING_PLANS;
            let Some(item) = self.queue.pop(|index| index != scheduler || may_schedule) else {
                let times = [
                    paused_until,
                    self.queue.next_due(),
                    self.metrics_poller.due(),
                ];
                return times
                    .into_iter()
                    .flatten()
                    .fold(start + IDLE_INTERVAL, Instant::min);
            };

            let mut plan = match self.controllers.get(item.0) {
                Some(controller) => controller.reconcile(&self.view, &item.1, rand::random()),
                None => self.schedule(),
            };
            self.view.record_recommendations(&item.1, &plan.recommended);
            if let Some(after) = plan.requeue_after {
                self.queue.add_after(item.clone(), after.unsigned_abs());
            } else if plan.is_empty() && item.0 != scheduler {
                // Otherwise the timer of a deleted object stays until it is due, which can take months for a CronJob.
                self.queue.cancel_timer(&item);
            }

            if plan.is_empty() {
                self.queue.settled(&item);
            } else {
                csr_signer::sign_requests(ca, &mut plan);
                self.queue.started(&item);
                // After a failure, the status reports that failure.
                if self.queue.is_busy() && !self.queue.has_failed(&item) {
                    plan.skip_transient_status();
                }
                self.spawn(Some(item), plan);
            }
        }
        start
    }

    fn spawn(&mut self, item: Option<WorkItem>, plan: Plan) {
        let executor = self.executor.clone();
        let kinds = self.view.kinds().clone();
        let plans = match &item {
            Some((controller, _)) => self.queue.running_plans(*controller),
            None => self.running_binding_plans,
        };
        self.running
            .spawn(async move { (item, executor.execute(&kinds, plan, plans).await) });
    }

    /// Runs one scheduling pass and starts its bindings. Returns the other writes of the pass.
    fn schedule(&mut self) -> Plan {
        let start = Instant::now();
        let mut plan = scheduler::plan(&self.view, rand::random());
        let mut pause = start.elapsed();
        metrics::record_scheduling_round(&plan, pause);
        if self.queue.is_busy() {
            pause = pause.max(MAX_BUSY_SCHEDULER_PAUSE.min(pause * BUSY_SCHEDULER_PAUSE_FACTOR));
        }

        self.scheduler_paused_until = Instant::now() + pause;
        let mut bindings = Plan::default();
        for intent in std::mem::take(&mut plan.intents) {
            if let Action::Bind {
                namespace,
                name,
                uid,
                node,
            } = &intent.action
            {
                self.view
                    .assume(&ObjectKey::new(namespace, name), uid, node);
                bindings.intents.push(intent);
            } else {
                plan.intents.push(intent);
            }
        }

        if !bindings.is_empty() {
            self.running_binding_plans += 1;
            self.spawn(None, bindings);
        }
        plan
    }

    fn finish(&mut self, finished: Result<(Option<WorkItem>, Outcome), JoinError>) {
        let Some((item, outcome)) = resume_panic(finished) else {
            return;
        };
        self.read_clocks();
        for (namespace, name) in &outcome.unbound {
            self.view.forget_assumed(&ObjectKey::new(namespace, name));
        }

        let failed = outcome.conflict || outcome.rejection.is_some();
        let Some(item) = item else {
            self.running_binding_plans -= 1;
            // The pods whose binding failed have their own backoff, and other pods may use their nodes meanwhile.
            if failed {
                self.queue.add(self.scheduler_item(), Urgency::Immediate);
            }
            return;
        };
        if outcome.written > Some(self.view_revision) {
            self.queue.add(item.clone(), Urgency::MayBatch);
        }

        let controller = self.controllers.get(item.0);
        match controller {
            Some(controller) if outcome.rejection.is_some() || outcome.written.is_some() => {
                self.view
                    .record_failure(controller.name(), &item.1, outcome.rejection);
            }
            // The scheduler does not back off, because one pod's failure must not delay all others.
            None if failed => self.queue.add_after(item.clone(), SCHEDULER_RETRY_INTERVAL),
            _ => {}
        }
        self.queue
            .finished(item, outcome.written, failed && controller.is_some());
    }
}
