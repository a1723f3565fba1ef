//! A hollow node that uses the client of Trireme's agent, and opens the streams that the agent opens.
//!
//! A full view of the network feed costs about 10 KB for each Service, and all hollow nodes share one machine with the
//! servers. Only the [`deriving`] nodes therefore apply the feed and derive rules from it. The [`discarding`] nodes send
//! the same requests and receive the same bytes, so a server does the same work for both.
//!
//! Unlike the agent, these nodes write no Events and no periodic Node status, and run no sidecars.

mod deriving;
mod discarding;
mod list_watch;
mod trust;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_agent::portable::{Heartbeat, PolicyEnforcer};
use trireme_client::{
    Change, Client, ClientConfig, DeleteOptions, Error, Informer, InformerOptions, ListOptions,
    PatchType,
};
use trireme_identity::Credential;
use trireme_model::heartbeat::LEASE_NAMESPACE;
use trireme_model::kinds::{self, Kind};
use trireme_model::typed::Typed;
use trireme_model::{ambient, cluster_dns, meta, volumes};

use super::hollow_node::{HollowNode, KUBELET_RENEW_INTERVAL};
use super::objects::Profile;
use super::pods::{PodWorker, PodWriter, Pods};
use super::progress::Progress;
use super::wire::{self, Metadata};

/// Delay before a failed request or stream is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub struct AgentNode {
    pub node: HollowNode,
    pub credential: Credential,
    pub config: ClientConfig,
    pub is_deriving: bool,
}

impl AgentNode {
    /// Registers and runs the node. Calls `on_started` when the node has the cluster's network state. Returns only on a
    /// permanent error.
    pub async fn run(
        self,
        progress: &Progress,
        on_started: impl FnOnce() + Send,
    ) -> anyhow::Result<()> {
        // The client's connection and its member stream run on the thread that creates it.
        let client = &Client::new(self.config.clone())?;
        let node = &self.node;
        create(client, kinds::NODE, "", &node.object()).await?;

        let enforcer = &PolicyEnforcer::new([]);
        let requests = enforcer.requests().context("the enforcer is disabled")?;
        let (mut policies, network) = match self.is_deriving {
            true => deriving::start(
                client,
                &node.name,
                enforcer,
                requests,
                &progress.propagation,
            ),
            false => discarding::start(client, enforcer, requests),
        };
        let starting = async move {
            policies
                .wait_for(|snapshot| snapshot.answer().is_some())
                .await?;
            on_started();
            Ok(())
        };

        let (node_sender, node_object) = watch::channel(None);
        let tasks = FuturesUnordered::new();
        tasks.push(network);
        tasks.push(starting.boxed());
        tasks.push(watch_own_node(client, &node.name, node_sender).boxed());
        tasks.push(send_heartbeats(client, node, node_object).boxed());
        tasks.push(run_pods(client, node, enforcer, progress).boxed());
        tasks.push(trust::poll(client, &self.config, &self.credential).boxed());
        for (kind, options) in small_watches(&node.name) {
            tasks.push(run_small_watch(client, kind, options).boxed());
        }
        tasks.try_collect().await
    }
}

/// Returns the watches of the agent that have no objects in this benchmark.
fn small_watches(node: &str) -> [(&'static Kind, ListOptions); 6] {
    let custom_dns = ListOptions {
        namespace: Some(cluster_dns::NAMESPACE.to_owned()),
        field_selector: format!("metadata.name={}", cluster_dns::CONFIG_MAP),
        ..ListOptions::default()
    };
    let labelled = |key: &str, value: &str| ListOptions {
        label_selector: format!("{key}={value}"),
        ..ListOptions::default()
    };
    [
        (kinds::IP_ADDRESS_POOL, ListOptions::default()),
        (kinds::L2_ADVERTISEMENT, ListOptions::default()),
        (kinds::BGP_PEER, ListOptions::default()),
        (kinds::CONFIG_MAP, custom_dns),
        (kinds::NAMESPACE, labelled(ambient::LABEL, ambient::AMBIENT)),
        (
            kinds::PERSISTENT_VOLUME,
            labelled(volumes::NODE_LABEL, node),
        ),
    ]
}

async fn run_small_watch(client: &Client, kind: &Kind, options: ListOptions) -> anyhow::Result<()> {
    let is_forbidden =
        |error: &anyhow::Error| error.downcast_ref().is_some_and(Error::is_forbidden);
    match list_watch::run(client, kind, options, drop).await {
        // Release 0.3.0 has no custom DNS rules, so its nodes may not watch their ConfigMap.
        Err(error) if kind == kinds::CONFIG_MAP && is_forbidden(&error) => Ok(()),
        other => other,
    }
}

async fn watch_own_node(
    client: &Client,
    name: &str,
    sender: watch::Sender<Option<Arc<Node>>>,
) -> anyhow::Result<()> {
    let options = InformerOptions {
        field_selector: format!("metadata.name={name}"),
        ..InformerOptions::default()
    };
    let (_informer, mut changes) = Informer::start(client.clone(), kinds::NODE, options);
    loop {
        if let Change::Upsert(object) = changes
            .recv()
            .await
            .context("the Node informer has stopped")?
        {
            sender.send_replace(Some(Arc::new(Node::read(object)?)));
        }
    }
}

async fn send_heartbeats(
    client: &Client,
    node: &HollowNode,
    node_object: watch::Receiver<Option<Arc<Node>>>,
) -> anyhow::Result<()> {
    if node.has_kubelet_lease {
        return renew_kubelet_lease(client, node).await;
    }
    let heartbeat = Heartbeat {
        client: client.clone(),
        name: node.name.clone(),
        node: node_object,
    };
    heartbeat.run(CancellationToken::new()).await;
    Ok(())
}

async fn renew_kubelet_lease(client: &Client, node: &HollowNode) -> anyhow::Result<()> {
    create(client, kinds::LEASE, LEASE_NAMESPACE, &node.kubelet_lease()).await?;
    let mut ticks = node.ticks(KUBELET_RENEW_INTERVAL);
    loop {
        ticks.tick().await;
        let lease = node.kubelet_lease();
        retry(|| {
            client.patch(
                kinds::LEASE,
                LEASE_NAMESPACE,
                &node.name,
                "",
                PatchType::Merge,
                &lease,
            )
        })
        .await?;
    }
}

async fn run_pods(
    client: &Client,
    node: &HollowNode,
    enforcer: &PolicyEnforcer,
    progress: &Progress,
) -> anyhow::Result<()> {
    let options = InformerOptions {
        field_selector: format!("spec.nodeName={}", node.name),
        ..InformerOptions::default()
    };
    let (_informer, mut changes) = Informer::start(client.clone(), kinds::POD, options);
    let mut pods = Pods::new(node.address(), Profile::Realistic, progress);
    let mut workers = FuturesUnordered::new();
    loop {
        tokio::select! {
            change = changes.recv() => match change.context("the pod informer has stopped")? {
                Change::Upsert(object) => {
                    if let Some(worker) = pods.upsert(wire::Pod::deserialize(&object)?) {
                        workers.push(run_pod(client, enforcer, worker, object));
                    }
                }
                Change::Delete(object) => pods.remove(meta::uid(&object)),
                Change::Progress { .. } => {}
            },
            Some(result) = workers.next() => result?,
        }
    }
}

async fn run_pod(
    client: &Client,
    enforcer: &PolicyEnforcer,
    worker: PodWorker<'_>,
    object: Value,
) -> anyhow::Result<()> {
    let uid = meta::uid(&object).to_owned();
    // The box keeps the typed pod out of this future, which lives as long as the pod.
    Box::pin(enforce_policies(enforcer, object, worker.address)).await?;
    worker.run(client).await?;
    enforcer.remove_pod(&uid);
    Ok(())
}

/// Requests the NetworkPolicies for a new pod, and waits until the node has derived its rules from the answer.
async fn enforce_policies(
    enforcer: &PolicyEnforcer,
    object: Value,
    address: Ipv4Addr,
) -> anyhow::Result<()> {
    let pod = Pod::read(object)?;
    enforcer.update_pod(&pod, Some(address.into()));
    // The agent also tries again after a timeout.
    while enforcer.wait_until_enforced(&pod).await.is_err() {}
    Ok(())
}

impl PodWriter for Client {
    fn patch_status<'a>(
        &'a self,
        pod: &'a Metadata,
        patch: Value,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let patch_type = PatchType::StrategicMerge;
            let client = self.without_managed_fields();
            let patching = retry(|| {
                client.patch(
                    kinds::POD,
                    &pod.namespace,
                    &pod.name,
                    "status",
                    patch_type,
                    &patch,
                )
            });
            ignore_missing_pod(patching.await).context("failed to patch a pod's status")
        })
    }

    fn delete_pod<'a>(&'a self, pod: &'a Metadata) -> BoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let options = DeleteOptions {
                grace_period_seconds: Some(0),
                uid: pod.uid.clone(),
                ..DeleteOptions::default()
            };
            let deleting = retry(|| self.delete(kinds::POD, &pod.namespace, &pod.name, &options));
            ignore_missing_pod(deleting.await).context("failed to delete a pod")
        })
    }
}

/// Treats a write to a pod that has been deleted or replaced as successful.
fn ignore_missing_pod(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
        other => other,
    }
}

/// Creates an object, unless an earlier attempt has created it.
async fn create(
    client: &Client,
    kind: &Kind,
    namespace: &str,
    object: &Value,
) -> Result<(), Error> {
    match retry(|| client.create(kind, namespace, object)).await {
        Err(error) if error.is_already_exists() => Ok(()),
        other => other,
    }
}

/// Repeats a write until it succeeds or fails permanently.
async fn retry<'a, T>(write: impl Fn() -> BoxFuture<'a, Result<T, Error>>) -> Result<(), Error> {
    loop {
        match write().await.map(drop) {
            Err(error) if error.is_retryable() => tokio::time::sleep(RETRY_DELAY).await,
            other => return other,
        }
    }
}
