//! The pods of this node: which there are, and one worker for each.

use crate::context::mailbox::Mail;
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
use trireme_model::{kinds, meta, mirror};
use trireme_node_lifecycle::{
    EventRecord, EventType, Outcome, PodRuntime, admit, confinement, manifest, sysctl,
};

/// What the runtime had when the agent started.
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
            Err(error) => tracing::error!(%error, "containers could not be listed"),
        }
        match runtime.sandboxes() {
            Ok(list) => {
                for sandbox in list {
                    inventory
                        .sandboxes
                        .insert(sandbox.spec.pod_uid.clone(), sandbox);
                }
            }
            Err(error) => tracing::error!(%error, "sandboxes could not be listed"),
        }
        inventory
    }
}

pub(crate) struct Dispatcher {
    pub manager: Arc<PodManager>,
    index: PodIndexWriter,
    pub statics: StaticPods,
    workers: JoinSet<String>,
    /// Pods whose state was unreadable, and whose volumes are still here.
    strays: Vec<String>,
    /// What else goes on until the end.
    pub beside: JoinSet<()>,
    pub shutdown: CancellationToken,
}

/// Follows the pods bound to this node until `shutdown`.
pub(crate) async fn follow(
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
        strays: Vec::new(),
        beside: JoinSet::new(),
        shutdown: shutdown.clone(),
    };
    dispatcher.adopt(records).await;
    let mut manifests = manifests::follow(manager.context.clone(), shutdown.clone());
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
                    if mirror::is_mirror(&object) {
                        dispatcher.mirrored(object).await;
                        continue;
                    }
                    match Pod::read(object) {
                        Ok(mut pod) => {
                            manifest::from_api(&mut pod);
                            dispatcher.upsert(pod).await;
                        }
                        Err(error) => tracing::warn!(%error, "a pod cannot be read"),
                    }
                }
                Some(Change::Delete(object)) => dispatcher.gone(meta::uid(&object)).await,
                Some(Change::Progress { .. }) => {
                    // The first complete list: whoever is not in it has lost its object.
                    if let Some(list) = listed.take() {
                        dispatcher.orphans(&list).await;
                        // Not before: who is not known yet may have the room.
                        let watch = resize::watch(manager.clone(), shutdown.clone());
                        dispatcher.beside.spawn(watch);
                    }
                }
                None => break,
            },
            Some(found) = manifests.recv() => dispatcher.found(found).await,
            Some(reference) = references.recv() => {
                for uid in manager.references.users(&reference) {
                    dispatcher.mail(&uid, Mail::ReferenceChanged).await;
                }
            }
            Some(ended) = dispatcher.workers.join_next() => match ended {
                Ok(uid) => {
                    dispatcher.index.remove(&uid);
                    manager.room_changed.notify_one();
                    dispatcher.freed().await;
                }
                Err(error) => tracing::error!(%error, "a pod's worker failed"),
            },
            () = shutdown.cancelled() => break,
        }
    }
    while dispatcher.workers.join_next().await.is_some() {}
    while dispatcher.beside.join_next().await.is_some() {}
}

impl Dispatcher {
    /// Takes over the pods that an earlier agent left.
    async fn adopt(&mut self, records: Vec<Record>) {
        let manager = self.manager.clone();
        let inventory = Arc::new(Inventory::read(&manager.runtime));
        let mut known = BTreeSet::new();
        for (uid, kept) in records {
            match kept {
                Some((pod, runtime)) => {
                    known.insert(uid.clone());
                    self.start(pod, runtime, Some(inventory.clone()));
                }
                None => {
                    tracing::warn!(uid, "a pod directory without a readable state is removed");
                    let directory = PodDirectory::new(&manager.context.config.data, &uid);
                    manager.device_manager.devices.give_back(&uid, &directory);
                    if let Err(error) =
                        crate::volumes::remove(&directory).and_then(|()| directory.remove())
                    {
                        tracing::warn!(uid, %error, "a pod directory could not be removed yet");
                        self.strays.push(uid);
                    }
                }
            }
        }
        // Whatever runs without a record was being removed when the last agent ended.
        for (uid, containers) in &inventory.containers {
            if known.contains(uid) {
                continue;
            }
            for container in containers {
                if let Err(error) = manager.runtime.delete(&container.id).await {
                    tracing::warn!(id = container.id, %error, "a stray container could not be removed");
                }
            }
        }
        for uid in inventory
            .sandboxes
            .keys()
            .filter(|uid| !known.contains(*uid))
        {
            if let Err(error) = manager.runtime.remove_sandbox(uid).await {
                tracing::warn!(uid, %error, "a stray sandbox could not be removed");
            }
        }
        let network = manager.network.pod_network.clone();
        let swept = tokio::task::spawn_blocking(move || {
            for attachment in network.list()? {
                if !known.contains(&attachment.pod_uid) {
                    network.teardown(&attachment.pod_uid)?;
                }
            }
            Ok::<(), trireme_network::NetworkError>(())
        })
        .await;
        if let Ok(Err(error)) = swept {
            tracing::warn!(%error, "stray pod networks could not be removed");
        }
    }

    async fn upsert(&mut self, pod: Pod) {
        let Some(uid) = pod.metadata.uid.clone() else {
            return;
        };
        if self.manager.pods.get(&uid).is_some() {
            self.mail(&uid, Mail::Pod(Arc::new(pod))).await;
            return;
        }
        let deleting = pod.metadata.deletion_timestamp.is_some();
        if is_terminal(pod.status.as_ref()) && !deleting {
            return; // it ended before this agent's records begin: nothing of it is here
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
        // A pod whose record was lost keeps the start time that it has reported.
        let reported = pod
            .status
            .as_ref()
            .and_then(|s| s.start_time.as_ref().map(|t| t.0));
        runtime.start_time = reported.or(runtime.start_time);
        let manager = self.manager.clone();
        // Until its worker holds the room that it was found to have.
        let _room = manager.room.lock().await;
        if !deleting && let Err(outcome) = self.admit(&pod) {
            self.refuse(&pod, &mut runtime, outcome);
        }
        self.start(pod, runtime, None);
    }

    /// Nothing of it will run here.
    pub fn refuse(&self, pod: &Pod, runtime: &mut PodRuntime, outcome: Outcome) {
        let record = EventRecord {
            event_type: EventType::Warning,
            reason: outcome.reason.clone(),
            message: outcome.message.clone(),
            container: None,
        };
        self.manager.context.events.pod(pod, record);
        runtime.outcome = Some(outcome);
    }

    /// Whether the node takes the pod beside those it has.
    fn admit(&self, pod: &Pod) -> Result<(), Outcome> {
        let Some(node) = self.manager.context.node.borrow().clone() else {
            return Ok(());
        };
        let others = self.manager.pods.admitted();
        let others: Vec<&Pod> = others.iter().map(|seen| &*seen.given).collect();
        admit::admit(&node, &others, pod)?;
        self.allows(pod)
    }

    /// Whether pods may have here what it asks for.
    pub fn allows(&self, pod: &Pod) -> Result<(), Outcome> {
        sysctl::admit(pod, &self.manager.context.config.allowed_unsafe_sysctls)?;
        confinement::admit(pod, crate::host::machine::security_modules())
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

    pub async fn mail(&self, uid: &str, mail: Mail) {
        if let Some(handle) = self.manager.pods.get(uid) {
            // An error means that the worker has just ended.
            let _ = handle.mail.send(mail).await;
        }
    }

    async fn gone(&mut self, uid: &str) {
        if !self.unmirrored(uid).await {
            self.mail(uid, Mail::Gone).await;
        }
    }

    /// Removes what is left of a pod that nobody knows.
    fn clear(&mut self, uid: String) {
        let (manager, shutdown) = (self.manager.clone(), self.shutdown.clone());
        self.beside.spawn(async move {
            let directory = PodDirectory::new(&manager.context.config.data, &uid);
            tokio::select! {
                () = crate::volumes::clear(&manager.volumes, None, &directory) => {
                    if let Err(error) = directory.remove() {
                        tracing::warn!(uid, %error, "a pod directory could not be removed");
                    }
                }
                () = shutdown.cancelled() => {}
            }
        });
    }

    async fn orphans(&mut self, listed: &BTreeSet<String>) {
        for uid in std::mem::take(&mut self.strays) {
            if self.manager.pods.get(&uid).is_none() {
                self.clear(uid);
            }
        }
        for handle in self.manager.pods.all() {
            let seen = handle.seen.borrow().clone();
            let uid = seen.pod.metadata.uid.clone().unwrap_or_default();
            if !listed.contains(&uid) && !manifest::is_static(&seen.pod) {
                tracing::info!(
                    namespace = seen.pod.metadata.namespace,
                    pod = seen.pod.metadata.name,
                    uid,
                    "the pod was deleted while this agent was away"
                );
                self.mail(&uid, Mail::Gone).await;
            }
        }
    }
}

/// Whether a container found at the start still lives.
pub(crate) fn is_live(status: &ContainerStatus) -> bool {
    !matches!(status.state, ContainerState::Exited(_))
}
