//! Pod dispatcher: watches this node's pods, admits them and runs one worker for each.

use crate::context::events;
use crate::context::mailbox::PodMessage;
use crate::context::pod_index::{PodIndexWriter, is_terminal};
use crate::context::resize_metrics::RetryTrigger;
use crate::pod::backend::{ContainerStates, NodeBackend};
use crate::pod::manifests::ManifestEvent;
use crate::pod::static_pods::StaticPods;
use crate::pod::worker::Worker;
use crate::pod::{WorkerContext, resize};
use futures_util::FutureExt;
use k8s_openapi::api::core::v1::{Node, Pod};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use trireme_client::{Change, Client, Informer, InformerOptions};
use trireme_model::typed::Typed;
use trireme_model::{import_hold, kinds, meta, mirror_pod};
use trireme_node_lifecycle::{EventRecord, EventType, Outcome, PodRuntime, admit, manifest, numa};

pub(crate) struct Dispatcher {
    pub context: Arc<WorkerContext>,
    pub backend: Box<dyn NodeBackend>,
    index: PodIndexWriter,
    pub statics: StaticPods,
    workers: JoinSet<String>,
    /// Background tasks, which are awaited at shutdown.
    pub background: JoinSet<()>,
    pub shutdown: CancellationToken,
}

/// Runs the pods of a node on another backend than this machine, without static pods. Dropping the future is like
/// killing the agent. Only the events that `event_filter` selects are written.
pub async fn run_pods(
    name: String,
    client: Client,
    node: watch::Receiver<Option<Arc<Node>>>,
    backend: Box<dyn NodeBackend>,
    event_filter: fn(&trireme_node_lifecycle::EventRecord) -> bool,
) {
    let (mut events, writer) = events::channel(client.clone(), &name);
    events.pod_filter = event_filter;
    let index = PodIndexWriter::default();
    let (_, manifests) = mpsc::channel(1);
    let context = WorkerContext::new(name, client, events, node, index.index());
    tokio::join!(
        writer.run(),
        run(context, backend, index, manifests, CancellationToken::new())
    );
}

/// Watches the pods bound to this node until `shutdown`.
pub(crate) async fn run(
    context: Arc<WorkerContext>,
    backend: Box<dyn NodeBackend>,
    index: PodIndexWriter,
    mut manifests: mpsc::Receiver<ManifestEvent>,
    shutdown: CancellationToken,
) {
    let mut dispatcher = Dispatcher {
        context: context.clone(),
        backend,
        index,
        statics: StaticPods::default(),
        workers: JoinSet::new(),
        background: JoinSet::new(),
        shutdown: shutdown.clone(),
    };
    for found in dispatcher.backend.recover() {
        dispatcher.start(found.pod, found.runtime, Some(found.containers));
    }

    dispatcher.backend.remove_orphans().await;
    let options = InformerOptions {
        field_selector: format!("spec.nodeName={}", context.name),
        ..InformerOptions::default()
    };
    let (_informer, mut changes) = Informer::start(context.client.clone(), kinds::POD, options);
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
                        let watch = resize::run(context.clone(), dispatcher.backend.exclusive_resources(), shutdown.clone());
                        dispatcher.background.spawn(watch);
                    }
                }
                None => break,
            },
            Some(found) = manifests.recv() => dispatcher.handle_manifest_event(found).await,
            Some(joined) = dispatcher.workers.join_next() => match joined {
                Ok(uid) => {
                    dispatcher.index.remove(&uid);
                    context.allocation_changed.send_replace(RetryTrigger::PodsRemoved);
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
    async fn upsert(&mut self, pod: Pod) {
        let Some(uid) = pod.metadata.uid.clone() else {
            return;
        };
        if self.context.pods.get(&uid).is_some() {
            self.send(&uid, PodMessage::Pod(Arc::new(pod))).await;
            return;
        }
        let deleting = pod.metadata.deletion_timestamp.is_some();
        if is_terminal(pod.status.as_ref()) && !deleting {
            return; // The pod has already terminated and has no state on this node, so no worker task is started for it.
        }
        if import_hold::is_held(&pod.metadata) {
            return;
        }

        let mut runtime = self.new_runtime(&pod);
        // If the pod's checkpoint was lost, reuse the start time from the pod's status in the API server.
        let reported = pod
            .status
            .as_ref()
            .and_then(|s| s.start_time.as_ref().map(|t| t.0));
        runtime.start_time = reported.or(runtime.start_time);
        let context = self.context.clone();
        // Hold the allocation lock from admission until the pod is in the node's pod index. Only pods in the index
        // count against the node's capacity, so the same capacity could otherwise be granted twice.
        let _allocation = context.allocation_lock.lock().await;
        if !deleting && let Err(outcome) = self.admit(&pod) {
            self.reject(&pod, &mut runtime, outcome);
        }
        self.start(pod, runtime, None);
    }

    pub fn new_runtime(&self, pod: &Pod) -> PodRuntime {
        let addresses = self.backend.addresses();
        let mut runtime = PodRuntime::new(&addresses.first.to_string(), trireme_client::now());
        runtime.second_host_ip = addresses.second.map(|ip| ip.to_string());
        if !self.backend.exclusive_resources().is_empty() && numa::is_eligible(pod) {
            runtime.require_allocation();
        }
        runtime
    }

    /// Rejects a pod. Records an event, and sets the pod's outcome so that none of the pod's containers starts.
    pub fn reject(&self, pod: &Pod, runtime: &mut PodRuntime, outcome: Outcome) {
        let record = EventRecord {
            event_type: EventType::Warning,
            reason: outcome.reason.clone(),
            message: outcome.message.clone(),
            container: None,
        };
        self.context.events.pod(pod, record);
        runtime.outcome = Some(outcome);
    }

    /// Runs kubelet admission for the pod against the pods already on this node.
    fn admit(&self, pod: &Pod) -> Result<(), Outcome> {
        if let Some(node) = self.context.node.borrow().clone() {
            let mut others = self.context.pods.admitted();
            // As in the kubelet, a force-deleted pod holds nothing, because the scheduler no longer counts it.
            others.retain(|snapshot| !snapshot.runtime.gone);
            let others: Vec<&Pod> = others.iter().map(|snapshot| &*snapshot.allocated).collect();
            admit::admit(&node, &others, pod)?;
        }
        self.backend.check_security(pod)
    }

    pub fn start(&mut self, pod: Pod, mut runtime: PodRuntime, recovered: Option<ContainerStates>) {
        // The node's address may have changed since the checkpoint. A `hostNetwork` pod shares it.
        let host_ip = self.backend.addresses().first.to_string();
        if runtime.ip.as_ref() == Some(&runtime.host_ip) {
            runtime.ip = Some(host_ip.clone());
        }
        runtime.host_ip = host_ip;

        let pod = Arc::new(pod);
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let (handle, worker) = Worker::new(
            self.context.clone(),
            self.backend.open(&pod),
            pod,
            runtime,
            self.shutdown.clone(),
        );
        self.index.insert(&uid, handle);
        self.workers.spawn(async move {
            worker.run(recovered).await;
            uid
        });
    }

    pub async fn send(&self, uid: &str, message: PodMessage) {
        self.context.pods.send(uid, message).await;
    }

    async fn handle_deleted(&mut self, uid: &str) {
        if !self.handle_mirror_deletion(uid).await {
            self.send(uid, PodMessage::Deleted).await;
        }
    }

    async fn remove_orphans(&mut self, listed: &BTreeSet<String>) {
        let removal = self.backend.remove_orphaned_volumes();
        self.background.spawn(
            self.shutdown
                .clone()
                .run_until_cancelled_owned(removal)
                .map(drop),
        );
        for handle in self.context.pods.all() {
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
