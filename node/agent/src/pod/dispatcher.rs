//! Pod dispatcher: watches this node's pods, admits them and runs one worker for each.

use crate::context::mailbox::PodMessage;
use crate::context::object_cache::Reference;
use crate::context::pod_index::{PodIndexWriter, is_terminal};
use crate::host::checkpoint::{PodDirectory, Record};
use crate::host::container_id;
use crate::pod::static_pods::StaticPods;
use crate::pod::worker::Worker;
use crate::pod::{PodManager, manifests, resize};
use k8s_openapi::api::core::v1::Pod;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trireme_client::{Change, Informer, InformerOptions};
use trireme_container::{ContainerState, ContainerStatus, PodSandbox, Runtime};
use trireme_model::typed::Typed;
use trireme_model::{kinds, meta, mirror_pod};
use trireme_node_lifecycle::{
    EventRecord, EventType, Outcome, PodRuntime, admit, lsm, manifest, sysctl,
};

/// The containers and sandboxes that the runtime had when the agent started.
pub(crate) struct Inventory {
    containers: BTreeMap<String, Vec<ContainerStatus>>,
    sandboxes: BTreeMap<String, PodSandbox>,
}

impl Inventory {
    pub fn containers(&self, uid: &str) -> &[ContainerStatus] {
        self.containers
            .get(uid)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    pub fn sandbox(&self, uid: &str) -> Option<&PodSandbox> {
        self.sandboxes.get(uid)
    }

    fn read(runtime: &Runtime) -> Inventory {
        let mut inventory = Inventory {
            containers: BTreeMap::new(),
            sandboxes: BTreeMap::new(),
        };
        match runtime.list() {
            Ok(list) => {
                for status in list {
                    if let Some((uid, _, _)) = container_id::parse(&status.id) {
                        inventory
                            .containers
                            .entry(uid.to_owned())
                            .or_default()
                            .push(status);
                    }
                }
            }
            Err(error) => tracing::error!(%error, "failed to list containers"),
        }
        match runtime.sandboxes() {
            Ok(list) => {
                for sandbox in list {
                    inventory
                        .sandboxes
                        .insert(sandbox.spec.pod_uid.clone(), sandbox);
                }
            }
            Err(error) => tracing::error!(%error, "failed to list pod sandboxes"),
        }
        inventory
    }
}

pub(crate) struct Dispatcher {
    pub manager: Arc<PodManager>,
    index: PodIndexWriter,
    pub statics: StaticPods,
    workers: JoinSet<String>,
    /// The UIDs of the pods whose checkpoint is unreadable and whose volumes still have to be removed.
    orphaned_dirs: Vec<String>,
    /// Background tasks, which are awaited at shutdown.
    pub background: JoinSet<()>,
    pub shutdown: CancellationToken,
}

/// Watches the pods bound to this node until `shutdown`.
pub(crate) async fn run(
    manager: Arc<PodManager>,
    index: PodIndexWriter,
    records: Vec<Record>,
    mut references: mpsc::Receiver<Reference>,
    shutdown: CancellationToken,
) {
    let mut dispatcher = Dispatcher {
        manager: manager.clone(),
        index,
        statics: StaticPods::default(),
        workers: JoinSet::new(),
        orphaned_dirs: Vec::new(),
        background: JoinSet::new(),
        shutdown: shutdown.clone(),
    };
    dispatcher.adopt(records).await;
    let mut manifests = manifests::spawn_watcher(manager.context.clone(), shutdown.clone());
    let options = InformerOptions {
        field_selector: format!("spec.nodeName={}", manager.context.config.name),
        ..InformerOptions::default()
    };
    let (_informer, mut changes) =
        Informer::start(manager.context.client.clone(), kinds::POD, options);
    let mut listed: Option<BTreeSet<String>> = Some(BTreeSet::new());
    loop {
        tokio::select! {
            change = changes.recv() => match change {
                Some(Change::Upsert(object)) => {
                    if let Some(list) = &mut listed {
                        list.insert(meta::uid(&object).to_owned());
                    }
                    if mirror_pod::is_mirror(&object) {
                        dispatcher.handle_mirror_update(object).await;
                        continue;
                    }
                    match Pod::read(object) {
                        Ok(mut pod) => {
                            manifest::sanitize_api_pod(&mut pod);
                            dispatcher.upsert(pod).await;
                        }
                        Err(error) => tracing::warn!(%error, "failed to parse a Pod"),
                    }
                }
                Some(Change::Delete(object)) => dispatcher.handle_deleted(meta::uid(&object)).await,
                Some(Change::Progress { .. }) => {
                    // The initial list is complete. Local pods that are missing from it were deleted from the API
                    // server.
                    if let Some(list) = listed.take() {
                        dispatcher.remove_orphans(&list).await;
                        // Start admitting resizes only after the initial list of pods is complete. A resize that was
                        // admitted earlier could take node capacity that a pod later in the list needs.
                        let watch = resize::run(manager.clone(), shutdown.clone());
                        dispatcher.background.spawn(watch);
                    }
                }
                None => break,
            },
            Some(found) = manifests.recv() => dispatcher.handle_manifest_event(found).await,
            Some(reference) = references.recv() => {
                for uid in manager.references.referencing_pods(&reference) {
                    dispatcher.send(&uid, PodMessage::ReferenceChanged).await;
                }
            }
            Some(joined) = dispatcher.workers.join_next() => match joined {
                Ok(uid) => {
                    dispatcher.index.remove(&uid);
                    manager.allocation_changed.notify_one();
                    dispatcher.start_waiting_statics().await;
                }
                Err(error) => tracing::error!(%error, "a pod worker failed"),
            },
            () = shutdown.cancelled() => break,
        }
    }
    while dispatcher.workers.join_next().await.is_some() {}
    while dispatcher.background.join_next().await.is_some() {}
}

impl Dispatcher {
    /// Adopts the pods that the previous agent left.
    async fn adopt(&mut self, records: Vec<Record>) {
        let manager = self.manager.clone();
        let inventory = Arc::new(Inventory::read(&manager.runtime));
        let mut adopted = BTreeSet::new();
        for (uid, checkpoint) in records {
            match checkpoint {
                Some((pod, runtime)) => {
                    adopted.insert(uid.clone());
                    self.start(pod, runtime, Some(inventory.clone()));
                }
                None => {
                    tracing::warn!(
                        uid,
                        "removing a pod directory because it has no readable checkpoint"
                    );
                    let directory = PodDirectory::new(&manager.context.config.data, &uid);
                    manager.device_manager.devices.release(&uid, &directory);
                    if let Err(error) =
                        crate::volumes::remove(&directory).and_then(|()| directory.remove())
                    {
                        tracing::warn!(uid, %error, "failed to remove a pod directory; will retry");
                        self.orphaned_dirs.push(uid);
                    }
                }
            }
        }
        // Remove the containers whose pod has no checkpoint. Such a container was being removed when the previous agent
        // process stopped.
        for (uid, containers) in &inventory.containers {
            if adopted.contains(uid) {
                continue;
            }
            for container in containers {
                if let Err(error) = manager.runtime.delete(&container.id).await {
                    tracing::warn!(id = container.id, %error, "failed to remove an orphaned container");
                }
            }
        }
        for uid in inventory
            .sandboxes
            .keys()
            .filter(|uid| !adopted.contains(*uid))
        {
            if let Err(error) = manager.runtime.remove_sandbox(uid).await {
                tracing::warn!(uid, %error, "failed to remove an orphaned pod sandbox");
            }
        }
        let network = manager.network.pod_network.clone();
        let cleanup = tokio::task::spawn_blocking(move || {
            for attachment in network.list()? {
                if !adopted.contains(&attachment.pod_uid) {
                    network.teardown(&attachment.pod_uid)?;
                }
            }
            Ok::<(), trireme_network::NetworkError>(())
        })
        .await;
        if let Ok(Err(error)) = cleanup {
            tracing::warn!(%error, "failed to remove orphaned pod networks");
        }
    }

    async fn upsert(&mut self, pod: Pod) {
        let Some(uid) = pod.metadata.uid.clone() else {
            return;
        };
        if self.manager.pods.get(&uid).is_some() {
            self.send(&uid, PodMessage::Pod(Arc::new(pod))).await;
            return;
        }
        let deleting = pod.metadata.deletion_timestamp.is_some();
        if is_terminal(pod.status.as_ref()) && !deleting {
            return; // The pod has already terminated and has no state on this node, so no worker task is started for it.
        }
        let now = trireme_client::now();
        let mut runtime =
            PodRuntime::new(&self.manager.context.config.internal_ip.to_string(), now);
        runtime.second_host_ip = self
            .manager
            .network
            .addresses()
            .second
            .map(|ip| ip.to_string());
        // If the pod's checkpoint was lost, reuse the start time from the pod's status in the API server.
        let reported = pod
            .status
            .as_ref()
            .and_then(|s| s.start_time.as_ref().map(|t| t.0));
        runtime.start_time = reported.or(runtime.start_time);
        let manager = self.manager.clone();
        // Hold the allocation lock from admission until the pod is in the node's pod index. Only pods in the index
        // count against the node's capacity, so the same capacity could otherwise be granted twice.
        let _allocation = manager.allocation_lock.lock().await;
        if !deleting && let Err(outcome) = self.admit(&pod) {
            self.reject(&pod, &mut runtime, outcome);
        }
        self.start(pod, runtime, None);
    }

    /// Rejects a pod. Records an event, and sets the pod's outcome so that none of the pod's containers starts.
    pub fn reject(&self, pod: &Pod, runtime: &mut PodRuntime, outcome: Outcome) {
        let record = EventRecord {
            event_type: EventType::Warning,
            reason: outcome.reason.clone(),
            message: outcome.message.clone(),
            container: None,
        };
        self.manager.context.events.pod(pod, record);
        runtime.outcome = Some(outcome);
    }

    /// Runs kubelet admission for the pod against the pods already on this node.
    fn admit(&self, pod: &Pod) -> Result<(), Outcome> {
        let Some(node) = self.manager.context.node.borrow().clone() else {
            return Ok(());
        };
        let others = self.manager.pods.admitted();
        let others: Vec<&Pod> = others.iter().map(|snapshot| &*snapshot.allocated).collect();
        admit::admit(&node, &others, pod)?;
        self.check_security(pod)
    }

    /// Checks that this node allows the pod's sysctls and supports its AppArmor and SELinux settings.
    pub fn check_security(&self, pod: &Pod) -> Result<(), Outcome> {
        sysctl::admit(pod, &self.manager.context.config.allowed_unsafe_sysctls)?;
        lsm::admit(pod, crate::host::machine::security_modules())
    }

    pub fn start(&mut self, pod: Pod, runtime: PodRuntime, inventory: Option<Arc<Inventory>>) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let (handle, worker) =
            Worker::new(self.manager.clone(), pod, runtime, self.shutdown.clone());
        self.index.insert(&uid, handle);
        self.workers.spawn(async move {
            worker.run(inventory).await;
            uid
        });
    }

    pub async fn send(&self, uid: &str, message: PodMessage) {
        if let Some(handle) = self.manager.pods.get(uid) {
            // Sending fails only if the worker has just exited.
            let _ = handle.mailbox.send(message).await;
        }
    }

    async fn handle_deleted(&mut self, uid: &str) {
        if !self.handle_mirror_deletion(uid).await {
            self.send(uid, PodMessage::Deleted).await;
        }
    }

    /// Spawns a task that removes the volumes and the directory of a pod that has no worker, for example because the
    /// pod's checkpoint is unreadable.
    fn clean_up_pod(&mut self, uid: String) {
        let (manager, shutdown) = (self.manager.clone(), self.shutdown.clone());
        self.background.spawn(async move {
            let directory = PodDirectory::new(&manager.context.config.data, &uid);
            tokio::select! {
                () = crate::volumes::tear_down(&manager.volumes, None, &directory) => {
                    if let Err(error) = directory.remove() {
                        tracing::warn!(uid, %error, "failed to remove a pod directory");
                    }
                }
                () = shutdown.cancelled() => {}
            }
        });
    }

    async fn remove_orphans(&mut self, listed: &BTreeSet<String>) {
        for uid in std::mem::take(&mut self.orphaned_dirs) {
            if self.manager.pods.get(&uid).is_none() {
                self.clean_up_pod(uid);
            }
        }
        for handle in self.manager.pods.all() {
            let snapshot = handle.snapshot.borrow().clone();
            let uid = snapshot.pod.metadata.uid.clone().unwrap_or_default();
            if !listed.contains(&uid) && !manifest::is_static(&snapshot.pod) {
                tracing::info!(
                    namespace = snapshot.pod.metadata.namespace,
                    pod = snapshot.pod.metadata.name,
                    uid,
                    "the pod was deleted while the agent was not running"
                );
                self.send(&uid, PodMessage::Deleted).await;
            }
        }
    }
}

/// Returns true if a container found at agent start has not exited.
pub(crate) fn is_live(status: &ContainerStatus) -> bool {
    !matches!(status.state, ContainerState::Exited(_))
}
