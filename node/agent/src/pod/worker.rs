//! Pod worker: plans one pod's actions, executes them, publishes its status and checkpoints its state.

use crate::context::mailbox::{PodMessage, Sandboxed};
use crate::context::metrics;
use crate::context::object_cache;
use crate::context::pod_index::{PodHandle, PodSnapshot, is_terminal};
use crate::host::checkpoint::PodDirectory;
use crate::mesh::ambient::{self, Membership, WorkerState};
use crate::network::services::host_port::PodPorts;
use crate::pod::dispatcher::Inventory;
use crate::pod::mirror_pod::Mirror;
use crate::pod::status::StatusWriter;
use crate::pod::{PodManager, execute, start};
use crate::volumes;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use trireme_chaos::Fault;
use trireme_node_lifecycle::resize::{self, Allocation};
use trireme_node_lifecycle::{
    Action, EventRecord, Instance, PodRuntime, Report, VolumeState, containers, decide, manifest,
};

/// Capacity of the channel that carries messages to a pod worker. Senders block while it is full. This cannot deadlock,
/// because the worker never waits for a sender.
const MAILBOX_CAPACITY: usize = 256;
/// Limit on the number of consecutive sync rounds without a new message. In each round, the worker plans actions and
/// starts them. A pod normally needs at most ten rounds.
const MAX_SYNC_ROUNDS: u32 = 100;
/// Delay before retrying a failed volume refresh.
const REFRESH_RETRY_S: i64 = 10;

/// The state of the task that manages one pod on this node: it plans and runs the pod's actions and reports its status.
pub(crate) struct Worker {
    pub manager: Arc<PodManager>,
    pub pod: Arc<Pod>,
    /// A copy of the pod in which the requested resources are replaced by the resources that the node has allocated.
    pub allocated_pod: Arc<Pod>,
    pub uid: String,
    pub runtime: PodRuntime,
    pub directory: PodDirectory,
    pub sandbox: Option<Sandboxed>,
    /// Set while the pod is enrolled, or being enrolled, in the ambient mesh.
    pub membership: Option<Membership>,
    pub tasks: JoinSet<()>,
    /// Containers that are being removed from the runtime.
    pub removals: Vec<JoinHandle<()>>,
    pub sender: mpsc::Sender<PodMessage>,
    mailbox: mpsc::Receiver<PodMessage>,
    snapshot: watch::Sender<PodSnapshot>,
    status: Option<StatusWriter>,
    /// Writes the status of a static pod to its mirror pod. `None` for other pods, which use the `status` field
    /// instead.
    mirror: Option<Mirror>,
    saved: Option<PodRuntime>,
    refreshing: bool,
    refresh_again: bool,
    refresh_at: Option<Timestamp>,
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
        .filter(|(_, it)| it.action == trireme_chaos::Action::PodFailure)
        .map(|(_, it)| it.until)
        .max()
}

impl Worker {
    pub fn new(
        manager: Arc<PodManager>,
        pod: Pod,
        mut runtime: PodRuntime,
        shutdown: CancellationToken,
    ) -> (PodHandle, Worker) {
        let pod = Arc::new(pod);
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
            directory: PodDirectory::new(&manager.context.config.data, &uid),
            manager,
            pod,
            allocated_pod,
            uid,
            runtime,
            sandbox: None,
            membership: None,
            tasks: JoinSet::new(),
            removals: Vec::new(),
            sender,
            mailbox: message,
            snapshot,
            status: None,
            mirror: None,
            saved: None,
            refreshing: false,
            refresh_again: false,
            refresh_at: None,
            confirmed: true,
            shutdown,
        };
        (handle, worker)
    }

    /// Runs until the pod is removed or the agent shuts down.
    pub async fn run(mut self, inventory: Option<Arc<Inventory>>) {
        if let Err(error) = self.directory.save_pod(&self.pod) {
            tracing::error!(uid = self.uid, %error, "failed to checkpoint a pod");
        }
        self.manager
            .references
            .set_references(&self.uid, &object_cache::references(&self.pod));
        if manifest::is_static(&self.pod) {
            self.mirror = Some(Mirror::start(self.manager.context.clone(), &self.pod));
        } else {
            self.status = Some(StatusWriter::start(
                self.manager.context.client.clone(),
                &self.pod,
            ));
        }
        let mut starting_since = inventory.is_none().then(Instant::now);
        if let Some(inventory) = inventory {
            self.confirmed = false;
            self.adopt(&inventory).await;
            // The token cache does not survive an agent restart, so refresh the volumes now to request new service
            // account tokens.
            self.refresh_at = Some(trireme_client::now());
        }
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
                self.clean_up().await;
                return;
            }
            let wake_at = [wake_at, self.refresh_at, self.next_token_renewal()]
                .into_iter()
                .flatten()
                .min();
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
                Some(joined) = self.tasks.join_next() => {
                    if let Err(error) = joined && error.is_panic() {
                        tracing::error!(uid = self.uid, %error, "a pod worker task panicked");
                    }
                    continue;
                }
                () = wake => self.refresh_if_due(),
                () = self.shutdown.cancelled() => return,
            }
            // Handle all queued messages before planning again, so that the next set of actions accounts for all of
            // them.
            while let Ok(message) = self.mailbox.try_recv() {
                self.handle_message(message);
            }
        }
    }

    /// Plans and starts actions until no action is left. Returns whether the pod must now be removed from the node, and
    /// the time at which the worker must wake up next.
    fn sync_pod(&mut self) -> (bool, Option<Timestamp>) {
        for _ in 0..MAX_SYNC_ROUNDS {
            let now = trireme_client::now();
            let mut plan = decide(&self.pod, &self.runtime, now);
            if !self.confirmed {
                plan.actions.retain(|action| !action.creates_resources());
            }
            if let Some(end) = pod_failure_end(&self.pod, now) {
                plan.wake_at = Some(plan.wake_at.map_or(end, |it| it.min(end)));
                plan.actions
                    .retain(|action| !matches!(action, Action::Start { .. }));
            }
            self.runtime.record_status(&plan.status);
            for action in &plan.actions {
                self.runtime.begin(action, now);
            }
            // Checkpoint before executing the actions, so that after a restart the agent knows which actions may have
            // started.
            self.save();
            if plan.actions.is_empty() {
                self.sync_mesh_membership();
                self.publish(plan.status);
                return (false, plan.wake_at);
            }
            for action in plan.actions {
                match action {
                    Action::CleanUp => return (true, None),
                    Action::Event(record) => self.record_event(record),
                    Action::DeleteObject => {
                        self.publish(plan.status.clone());
                        self.delete_object();
                    }
                    action => execute::start_action(self, action),
                }
            }
        }
        tracing::error!(
            uid = self.uid,
            "pod sync reached its iteration limit without converging"
        );
        (
            false,
            Some(execute::later(
                trireme_client::now(),
                SignedDuration::from_secs(1),
            )),
        )
    }

    /// Adds the pod to the ambient mesh or removes it from the mesh, depending on the pod's labels and sandbox.
    fn sync_mesh_membership(&mut self) {
        let state = WorkerState {
            pod: &self.pod,
            uid: &self.uid,
            runtime: &self.runtime,
            sandbox: self.sandbox.as_ref(),
            directory: &self.directory,
            sender: &self.sender,
            membership: &mut self.membership,
            tasks: &mut self.tasks,
        };
        ambient::sync_membership(&self.manager.ambient, state);
    }

    pub fn record_event(&self, record: EventRecord) {
        self.manager.context.events.pod(&self.pod, record);
    }

    fn publish(&self, mut status: PodStatus) {
        if let Some(condition) = self.manager.ambient.condition(&self.uid) {
            status.conditions.get_or_insert_default().push(condition);
        }
        let mut newest = self.snapshot.borrow().status.clone();
        if *newest != status {
            newest = Arc::new(status);
        }
        let status = newest;
        if let Some(writer) = &self.status {
            writer.report(&status);
        }
        if let Some(mirror) = &self.mirror {
            mirror.report(&status);
        }
        let runtime = &self.runtime;
        let mut releases_resources = false;
        self.snapshot.send_if_modified(|snapshot| {
            let changed = !Arc::ptr_eq(&snapshot.status, &status)
                || *snapshot.runtime != *runtime
                || !Arc::ptr_eq(&snapshot.pod, &self.pod);
            if changed {
                releases_resources =
                    is_terminal(Some(&status)) && !is_terminal(Some(&snapshot.status));
                *snapshot = PodSnapshot {
                    pod: self.pod.clone(),
                    allocated: self.allocated_pod.clone(),
                    runtime: Arc::new(runtime.clone()),
                    status,
                };
            }
            changed
        });
        if !Fault::active(
            self.pod.metadata.annotations.as_ref(),
            trireme_client::now(),
        )
        .is_empty()
        {
            self.manager.has_faults.notify_one();
        }
        if releases_resources {
            self.manager.allocation_changed.notify_one();
        }
    }

    /// Checkpoints the runtime state. Probe counters are omitted from the checkpoint, because they would cause a disk
    /// write after every probe.
    fn save(&mut self) {
        let mut persistent = self.runtime.clone();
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
        match self.directory.save_runtime(&persistent) {
            Ok(()) => self.saved = Some(persistent),
            Err(error) => {
                tracing::error!(uid = self.uid, %error, "failed to checkpoint a pod's runtime state")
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
            .runtime
            .observe(&self.pod, report, trireme_client::now())
        {
            self.record_event(record);
        }
        if is_resize_admitted {
            self.allocated_pod = resize::allocated_pod(&self.pod, &self.runtime);
            self.refresh();
        }
    }

    fn handle_message(&mut self, message: PodMessage) {
        self.confirmed |= matches!(message, PodMessage::Pod(_) | PodMessage::Deleted);
        match message {
            PodMessage::Pod(pod) => self.handle_pod_update(pod),
            PodMessage::Deleted => self.observe(Report::Deleted),
            PodMessage::ReferenceChanged => {
                self.observe(Report::TryAgain);
                self.refresh();
            }
            // Nothing to do here. This message only wakes the worker, which checks the pod's ambient mesh membership on
            // every sync.
            PodMessage::MeshChanged => {}
            PodMessage::Report(report) => self.handle_report(*report),
            PodMessage::Mirror(snapshot) => {
                if let Some(mirror) = &self.mirror {
                    mirror.observe(snapshot);
                }
            }
            PodMessage::Sandboxed(sandboxed) => {
                let addresses = sandboxed.addresses;
                self.set_sandbox(Some(*sandboxed));
                self.observe(Report::SandboxReady {
                    ip: addresses.first.to_string(),
                    second_ip: addresses.second.map(|ip| ip.to_string()),
                });
            }
            PodMessage::Refreshed(result) => {
                self.refreshing = false;
                self.refresh_at = None;
                if let Err(problems) = result {
                    for problem in problems {
                        tracing::debug!(uid = self.uid, problem, "failed to refresh a volume");
                    }
                    let pause = SignedDuration::from_secs(REFRESH_RETRY_S);
                    self.refresh_at = Some(execute::later(trireme_client::now(), pause));
                }
                if std::mem::take(&mut self.refresh_again) {
                    self.refresh();
                }
            }
        }
    }

    /// Records the pod's sandbox and updates its host ports and NetworkPolicy state.
    pub fn set_sandbox(&mut self, sandbox: Option<Sandboxed>) {
        let rules = sandbox
            .as_ref()
            .map_or_else(PodPorts::default, |sandboxed| {
                PodPorts::of(&self.pod, &sandboxed.addresses)
            });
        self.manager.network.host_ports.send_if_modified(|all| {
            if rules == PodPorts::default() {
                return all.remove(&self.uid).is_some();
            }
            all.insert(self.uid.clone(), rules.clone()).as_ref() != Some(&rules)
        });
        self.sandbox = sandbox;
        self.update_network_policies();
    }

    fn update_network_policies(&self) {
        let sandbox = self.sandbox.as_ref();
        let at = sandbox.map(|sandboxed| (self.pod.as_ref(), sandboxed.addresses));
        self.manager.network.policies.set_pod(&self.uid, at);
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
            self.set_sandbox(None);
        }
        self.observe(report);
        let Some((container, attempt)) = instance else {
            return;
        };
        if is_start {
            start::watch_exit(self, &container, attempt);
        } else {
            // Checkpoint the exit before removing the container from the runtime.
            self.save();
            self.remove_instance(&container, attempt);
        }
    }

    /// Removes an exited container from the runtime. Its log is kept.
    pub fn remove_instance(&mut self, container: &str, attempt: u32) {
        let id = crate::host::container_id::container_id(&self.uid, container, attempt);
        let runtime = self.manager.runtime.clone();
        self.removals.retain(|removal| !removal.is_finished());
        self.removals.push(tokio::spawn(async move {
            if let Err(error) = runtime.delete(&id).await {
                tracing::warn!(id, %error, "failed to remove an exited container");
            }
        }));
    }

    fn handle_pod_update(&mut self, pod: Arc<Pod>) {
        let (old, new) = (&self.pod.metadata, &pod.metadata);
        let metadata_changed = old.labels != new.labels || old.annotations != new.annotations;
        let spec_changed = self.pod.spec != pod.spec;
        let deletion_changed = old.deletion_timestamp != new.deletion_timestamp
            || old.deletion_grace_period_seconds != new.deletion_grace_period_seconds;
        if let Some(writer) = &self.status {
            writer.observe(&pod);
        }
        self.pod = pod;
        self.allocated_pod = resize::allocated_pod(&self.pod, &self.runtime);
        let changed = metadata_changed || spec_changed || deletion_changed;
        if changed && let Err(error) = self.directory.save_pod(&self.pod) {
            tracing::error!(uid = self.uid, %error, "failed to checkpoint a pod");
        }
        if spec_changed {
            self.manager
                .references
                .set_references(&self.uid, &object_cache::references(&self.pod));
        }
        if resize::pending_request(&self.pod, &self.runtime).is_some() {
            self.manager.allocation_changed.notify_one();
        }
        if metadata_changed {
            if self.sandbox.is_some() {
                self.update_network_policies();
            }
            self.refresh();
        }
    }

    fn next_token_renewal(&self) -> Option<Timestamp> {
        match self.runtime.volumes {
            VolumeState::Ready if !self.refreshing && self.refresh_at.is_none() => {
                self.manager.tokens.next_renewal(&self.uid)
            }
            _ => None,
        }
    }

    fn refresh_if_due(&mut self) {
        let now = trireme_client::now();
        let due = [self.refresh_at, self.next_token_renewal()]
            .into_iter()
            .flatten()
            .any(|at| at <= now);
        if due {
            self.refresh_at = None;
            self.refresh();
        }
    }

    /// Refreshes the ConfigMap, Secret, downward API and projected volumes in a separate task.
    fn refresh(&mut self) {
        let has_api_volumes = volumes::volumes(&self.pod).any(volumes::payload::is_api_volume);
        if !has_api_volumes || self.runtime.volumes != VolumeState::Ready {
            return;
        }
        if self.refreshing {
            self.refresh_again = true;
            return;
        }
        self.refreshing = true;
        let (manager, pod, directory) = (
            self.manager.clone(),
            self.allocated_pod.clone(),
            self.directory.clone(),
        );
        let (sender, downward_values) = (self.sender.clone(), execute::downward_values(self));
        self.tasks.spawn(async move {
            let sources = volumes::payload::Sources {
                pod: &pod,
                references: &manager.references,
                tokens: &manager.tokens,
                downward_values: &downward_values,
            };
            let result = volumes::refresh(&directory, &sources).await;
            let _ = sender.send(PodMessage::Refreshed(result)).await;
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
        let (manager, pod, sender) = (self.manager.clone(), self.pod.clone(), self.sender.clone());
        self.tasks.spawn(async move {
            flushed.await;
            if let Some(report) = execute::delete_object(&manager.context.client, &pod).await {
                let _ = sender.send(PodMessage::report(report)).await;
            }
        });
    }

    /// Releases all of the pod's resources and removes its directory.
    async fn clean_up(&mut self) {
        self.tasks.shutdown().await;
        for removal in self.removals.drain(..) {
            let _ = removal.await;
        }
        self.manager
            .references
            .set_references(&self.uid, &BTreeSet::new());
        self.manager.tokens.remove_pod(&self.uid);
        self.manager.users.release(&self.uid);
        self.manager.ambient.release(&self.uid);
        self.manager.network.policies.set_pod(&self.uid, None);
        let directory = self.directory.clone();
        let removed = tokio::task::spawn_blocking(move || {
            volumes::remove(&directory)?;
            directory.remove()
        })
        .await;
        if let Ok(Err(error)) = removed {
            tracing::warn!(uid = self.uid, %error, "failed to remove a pod directory");
        }
    }

    /// Returns the spec of the named container.
    pub fn container(&self, name: &str) -> Option<k8s_openapi::api::core::v1::Container> {
        containers(&self.allocated_pod)
            .into_iter()
            .map(|found| found.container)
            .find(|container| container.name == name)
    }
}
