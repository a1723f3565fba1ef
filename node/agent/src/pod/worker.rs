//! Pod worker: plans one pod's actions, executes them, publishes its status and checkpoints its state.

use crate::context::mailbox::PodMessage;
use crate::context::metrics;
use crate::context::pod_index::{PodHandle, PodSnapshot, is_terminal};
use crate::context::resize_metrics::{self, RetryTrigger};
use crate::pod::WorkerContext;
use crate::pod::backend::{ContainerStates, PodBackend, PodEvent, PodState, later};
use crate::pod::mirror_pod::Mirror;
use crate::pod::status::StatusWriter;
use futures_util::FutureExt;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use trireme_chaos::Fault;
use trireme_client::DeleteOptions;
use trireme_model::kinds;
use trireme_node_lifecycle::resize::{self, Allocation};
use trireme_node_lifecycle::{Action, EventRecord, Instance, PodRuntime, Report, decide, manifest};

/// Capacity of the channel that carries messages to a pod worker. Senders block while it is full. This cannot deadlock,
/// because the worker never waits for a sender.
const MAILBOX_CAPACITY: usize = 256;
/// Limit on the number of consecutive sync rounds without a new message. In each round, the worker plans actions and
/// starts them. A pod normally needs at most ten rounds.
const MAX_SYNC_ROUNDS: u32 = 100;

/// The state of the task that manages one pod on this node: it plans and runs the pod's actions and reports its status.
pub(crate) struct Worker {
    context: Arc<WorkerContext>,
    pub backend: Box<dyn PodBackend>,
    pub state: PodState,
    mailbox: mpsc::Receiver<PodMessage>,
    snapshot: watch::Sender<PodSnapshot>,
    status: Option<StatusWriter>,
    /// Writes the status of a static pod to its mirror pod. `None` for other pods, which use the `status` field
    /// instead.
    mirror: Option<Mirror>,
    saved: Option<PodRuntime>,
    /// True once the API server or the manifest directory has confirmed that the pod still exists. A pod that was found
    /// on disk after an agent restart may have been replaced while the agent was down. Until the pod is confirmed, its
    /// containers keep running, but the worker starts nothing new.
    confirmed: bool,
    shutdown: CancellationToken,
}

/// Returns the end of a pod's active `pod-failure` fault. No container of the pod may start before then.
pub fn pod_failure_end(pod: &Pod, now: Timestamp) -> Option<Timestamp> {
    let faults = Fault::active(pod.metadata.annotations.as_ref(), now);
    faults
        .iter()
        .filter(|(_, fault)| fault.action == trireme_chaos::Action::PodFailure)
        .map(|(_, fault)| fault.until)
        .max()
}

impl Worker {
    pub fn new(
        context: Arc<WorkerContext>,
        backend: Box<dyn PodBackend>,
        pod: Arc<Pod>,
        mut runtime: PodRuntime,
        shutdown: CancellationToken,
    ) -> (PodHandle, Worker) {
        // When a pod is first admitted, its allocated resources equal its requested resources.
        let requested = || Allocation::of(&pod);
        runtime.allocated.get_or_insert_with(requested);
        let allocated_pod = resize::allocated_pod(&pod, &runtime);
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let (sender, message) = mpsc::channel(MAILBOX_CAPACITY);
        let status = pod.status.clone().unwrap_or_default();
        let (snapshot, snapshot_receiver) = watch::channel(PodSnapshot {
            pod: pod.clone(),
            allocated: allocated_pod.clone(),
            runtime: Arc::new(runtime.clone()),
            status: Arc::new(status),
        });

        let handle = PodHandle {
            mailbox: sender.clone(),
            snapshot: snapshot_receiver,
        };
        let worker = Worker {
            context,
            backend,
            state: PodState {
                pod,
                allocated_pod,
                uid,
                runtime,
                tasks: JoinSet::new(),
                sender,
            },
            mailbox: message,
            snapshot,
            status: None,
            mirror: None,
            saved: None,
            confirmed: true,
            shutdown,
        };
        (handle, worker)
    }

    /// Runs until the pod is removed or the agent shuts down. `recovered` is set for a pod from a checkpoint.
    pub async fn run(mut self, recovered: Option<ContainerStates>) {
        self.save_pod();
        if manifest::is_static(&self.state.pod) {
            self.mirror = Some(Mirror::start(self.context.clone(), &self.state.pod));
        } else {
            self.status = Some(StatusWriter::start(
                self.context.client.clone(),
                &self.state.pod,
            ));
        }

        let mut starting_since = recovered.is_none().then(Instant::now);
        match recovered {
            Some(containers) => {
                self.confirmed = false;
                self.adopt(&containers).await;
            }
            None => self.restore_from_status(),
        }
        self.restore_from_start_markers();

        loop {
            let start = Instant::now();
            let (is_finished, wake_at) = self.sync_pod();
            metrics::POD_SYNC_DURATION
                .observe(&metrics::operation("sync"), start.elapsed().as_secs_f64());
            if let Some(since) = starting_since
                .take_if(|_| self.snapshot.borrow().status.phase.as_deref() == Some("Running"))
            {
                metrics::POD_START_DURATION
                    .observe(&Default::default(), since.elapsed().as_secs_f64());
            }

            if is_finished {
                self.state.tasks.shutdown().await;
                self.backend.clean_up().await;
                return;
            }

            let pause = wake_at.map(|at| {
                let left = at.duration_since(trireme_client::now());
                std::time::Duration::try_from(left).unwrap_or_default()
            });
            let wake = async {
                match pause {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                message = self.mailbox.recv() => match message {
                    Some(message) => self.handle_message(message),
                    None => return,
                },
                Some(joined) = self.state.tasks.join_next() => self.log_panic(joined),
                () = wake => {}
                () = self.shutdown.cancelled() => return,
            }

            // Handle all queued messages before planning again, so that the next set of actions accounts for all of
            // them.
            while let Ok(message) = self.mailbox.try_recv() {
                self.handle_message(message);
            }
            while let Some(joined) = self.state.tasks.try_join_next() {
                self.log_panic(joined);
            }
        }
    }

    fn log_panic(&self, joined: Result<(), JoinError>) {
        if let Err(error) = joined
            && error.is_panic()
        {
            tracing::error!(uid = self.state.uid, %error, "a pod worker task panicked");
        }
    }

    /// Plans and starts actions until no action is left. Returns whether the pod must now be removed from the node, and
    /// the time at which the worker must wake up next.
    fn sync_pod(&mut self) -> (bool, Option<Timestamp>) {
        for _ in 0..MAX_SYNC_ROUNDS {
            let now = trireme_client::now();
            let mut plan = decide(&self.state.pod, &self.state.runtime, now);
            if !self.confirmed {
                plan.actions.retain(|action| !action.creates_resources());
            }

            if let Some(end) = pod_failure_end(&self.state.pod, now) {
                plan.wake_at = Some(plan.wake_at.map_or(end, |wake_at| wake_at.min(end)));
                plan.actions
                    .retain(|action| !matches!(action, Action::Start { .. }));
                // Otherwise repeated faults would outlast their duration.
                for record in self.state.runtime.containers.values_mut() {
                    record.back_off = None;
                }
            }

            self.state.runtime.record_status(&plan.status);
            for action in &plan.actions {
                self.state.runtime.begin(action, now);
            }

            // Checkpoint before executing the actions, so that after a restart the agent knows which actions may have
            // started.
            self.save();
            if plan.actions.is_empty() {
                let next_sync = self.publish(plan.status);
                return (false, plan.wake_at.into_iter().chain(next_sync).min());
            }

            for action in plan.actions {
                match action {
                    Action::CleanUp => return (true, None),
                    Action::Event(record) => self.record_event(record),
                    Action::DeleteObject => {
                        self.publish(plan.status.clone());
                        self.delete_object();
                    }
                    action => self.backend.execute(&mut self.state, action),
                }
            }
        }

        tracing::error!(
            uid = self.state.uid,
            "pod sync reached its iteration limit without converging"
        );
        (
            false,
            Some(later(trireme_client::now(), SignedDuration::from_secs(1))),
        )
    }

    pub fn record_event(&self, record: EventRecord) {
        self.context.events.pod(&self.state.pod, record);
    }

    fn notify(&mut self, event: PodEvent<'_>) {
        self.backend.notify(&mut self.state, event);
    }

    /// Publishes the status to the API server and the pod index. Returns the time at which the backend needs a sync.
    fn publish(&mut self, mut status: PodStatus) -> Option<Timestamp> {
        let next_sync = self.backend.sync(&mut self.state, &mut status);
        let mut newest = self.snapshot.borrow().status.clone();
        if *newest != status {
            newest = Arc::new(status);
        }

        let status = newest;
        // The status in the API server may be newer than the checkpoint.
        if let Some(writer) = &self.status
            && self.confirmed
            && self.backend.reports_status()
        {
            writer.report(&status);
        }
        if let Some(mirror) = &self.mirror {
            mirror.report(&status);
        }

        let runtime = &self.state.runtime;
        let mut releases_resources = false;
        self.snapshot.send_if_modified(|snapshot| {
            let changed = !Arc::ptr_eq(&snapshot.status, &status)
                || *snapshot.runtime != *runtime
                || !Arc::ptr_eq(&snapshot.pod, &self.state.pod);
            if changed {
                releases_resources =
                    is_terminal(Some(&status)) && !is_terminal(Some(&snapshot.status));
                *snapshot = PodSnapshot {
                    pod: self.state.pod.clone(),
                    allocated: self.state.allocated_pod.clone(),
                    runtime: Arc::new(runtime.clone()),
                    status,
                };
            }
            changed
        });
        self.notify(PodEvent::Published);
        if releases_resources {
            self.context
                .allocation_changed
                .send_replace(RetryTrigger::PodTerminated);
        }
        next_sync
    }

    fn save_pod(&mut self) {
        if let Err(error) = self.backend.save_pod(&self.state.pod) {
            tracing::error!(uid = self.state.uid, %error, "failed to checkpoint a pod");
        }
    }

    /// Checkpoints the runtime state. Probe counters are omitted from the checkpoint, because they would cause a disk
    /// write after every probe.
    fn save(&mut self) {
        let mut persistent = self.state.runtime.clone();
        for record in persistent.containers.values_mut() {
            if let Instance::Running { probes, .. } = &mut record.instance {
                for track in [
                    &mut probes.startup,
                    &mut probes.liveness,
                    &mut probes.readiness,
                ] {
                    let passing = track.passing;
                    *track = trireme_node_lifecycle::ProbeTrack {
                        passing,
                        ..Default::default()
                    };
                }
            }
        }
        if self.saved.as_ref() == Some(&persistent) {
            return;
        }
        match self.backend.save_runtime(&persistent) {
            Ok(()) => self.saved = Some(persistent),
            Err(error) => {
                tracing::error!(uid = self.state.uid, %error, "failed to checkpoint a pod's runtime state")
            }
        }
    }

    pub fn observe(&mut self, report: Report) {
        let is_resize_admitted = matches!(
            report,
            Report::ResizeEvaluated {
                rejection: None,
                ..
            }
        );
        for record in self
            .state
            .runtime
            .observe(&self.state.pod, report, trireme_client::now())
        {
            // This event occurs once for each request, however often the node evaluates the request.
            if record.reason == "ResizeInfeasible" {
                resize_metrics::count_infeasible();
            }
            self.record_event(record);
        }
        if is_resize_admitted {
            self.state.allocated_pod = resize::allocated_pod(&self.state.pod, &self.state.runtime);
            self.notify(PodEvent::VolumeSourceChanged);
        }
    }

    fn handle_message(&mut self, message: PodMessage) {
        let was_confirmed = self.confirmed;
        self.confirmed |= matches!(message, PodMessage::Pod(_) | PodMessage::Deleted);
        match message {
            PodMessage::Pod(pod) => {
                self.handle_pod_update(pod);
                if !was_confirmed {
                    self.restore_from_status();
                }
            }
            PodMessage::Deleted => self.observe(Report::Deleted),
            PodMessage::ReferenceChanged => {
                self.observe(Report::TryAgain);
                self.notify(PodEvent::VolumeSourceChanged);
            }
            // These messages only wake the worker, which checks the pod's ambient mesh membership and the health of its
            // DRA devices on every sync.
            PodMessage::MeshChanged | PodMessage::ClaimHealthChanged => {}
            PodMessage::Report(report) => self.handle_report(*report),
            PodMessage::Mirror(snapshot) => {
                if let Some(mirror) = &self.mirror {
                    mirror.observe(snapshot);
                }
            }
            PodMessage::Sandboxed(sandboxed) => {
                let addresses = sandboxed.addresses;
                self.notify(PodEvent::SandboxChanged(Some(*sandboxed)));
                self.observe(Report::SandboxReady {
                    ip: addresses.first.to_string(),
                    second_ip: addresses.second.map(|ip| ip.to_string()),
                });
            }
            PodMessage::Refreshed(result) => self.notify(PodEvent::VolumesRefreshed(result)),
            // No container starts until the volumes have been prepared again.
            PodMessage::Unmounted => self.observe(Report::VolumesLost),
        }
    }

    fn handle_report(&mut self, report: Report) {
        let instance = match &report {
            Report::Started {
                container, attempt, ..
            }
            | Report::Exited {
                container, attempt, ..
            } => Some((container.clone(), *attempt)),
            _ => None,
        };
        let is_start = matches!(report, Report::Started { .. });
        if let Report::SandboxRemoved = report {
            self.notify(PodEvent::SandboxChanged(None));
        }
        self.observe(report);
        let Some((container, attempt)) = instance else {
            return;
        };
        if is_start {
            self.watch_exit(&container, attempt);
        } else {
            // Checkpoint the exit before removing the container from the runtime.
            self.save();
            self.backend.remove_container(&container, attempt);
        }
    }

    pub fn watch_exit(&mut self, container: &str, attempt: u32) {
        let exit = self.backend.wait_for_exit(&self.state, container, attempt);
        self.state.spawn(exit.map(Some));
    }

    fn handle_pod_update(&mut self, pod: Arc<Pod>) {
        let old = &self.state.pod.metadata;
        let new = &pod.metadata;
        let metadata_changed = old.labels != new.labels || old.annotations != new.annotations;
        let spec_changed = self.state.pod.spec != pod.spec;
        let deletion_changed = old.deletion_timestamp != new.deletion_timestamp
            || old.deletion_grace_period_seconds != new.deletion_grace_period_seconds;
        if let Some(writer) = &self.status {
            writer.observe(&pod);
        }
        if spec_changed {
            resize_metrics::count_requests(&self.state.pod, &pod);
        }

        let previous = std::mem::replace(&mut self.state.pod, pod);
        self.state.allocated_pod = resize::allocated_pod(&self.state.pod, &self.state.runtime);
        if metadata_changed || spec_changed || deletion_changed {
            self.save_pod();
        }
        if resize::pending_request(&self.state.pod, &self.state.runtime).is_some() {
            self.context
                .allocation_changed
                .send_replace(RetryTrigger::PodUpdated);
        }
        self.notify(PodEvent::Updated {
            previous: &previous,
        });
    }

    /// Deletes the Pod object after its final status has been written.
    fn delete_object(&mut self) {
        let Some(writer) = &self.status else {
            // A static pod has no Pod object of its own to delete. Its mirror pod is deleted after the worker exits.
            self.observe(Report::Deleted);
            return;
        };
        let flushed = writer.flushed();
        let client = self.context.client.clone();
        let pod = self.state.pod.clone();
        self.state.spawn(async move {
            flushed.await;
            delete_object(&client, &pod).await
        });
    }
}

/// Deletes the Pod object. Returns `None` if the object still exists because it has finalizers.
async fn delete_object(client: &trireme_client::Client, pod: &Pod) -> Option<Report> {
    let options = DeleteOptions {
        grace_period_seconds: Some(0),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
        ..DeleteOptions::default()
    };
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    let name = pod.metadata.name.clone().unwrap_or_default();
    match client.delete(kinds::POD, &namespace, &name, &options).await {
        Ok(deletion) if deletion.deleted => Some(Report::Deleted),
        Ok(_) => None,
        Err(error) if error.is_not_found() || error.is_conflict() => Some(Report::Deleted),
        Err(error) => {
            tracing::warn!(namespace, pod = name, %error, "failed to delete a Pod object");
            Some(Report::DeleteFailed)
        }
    }
}
