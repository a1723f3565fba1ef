//! A hollow node that uses the Kubernetes REST API. It reads the events of its own pods, and discards all others.

mod heartbeat;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use serde_json::Value;
use tokio::sync::mpsc;

use super::client::Client;
use super::hollow_node::{HollowNode, KUBELET_RENEW_INTERVAL};
use super::objects::Profile;
use super::pods::{PodWriter, Pods};
use super::progress::Progress;
use super::wire::{Event, Metadata, Pod};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// The kubelet's watches, other than those of its pods and its Node.
const KUBELET_WATCHES: [&str; 3] = [
    "/api/v1/services?fieldSelector=spec.clusterIP%21%3DNone&",
    "/apis/storage.k8s.io/v1/csidrivers?",
    "/apis/node.k8s.io/v1/runtimeclasses?",
];
/// kube-proxy's watches, other than that of its Node.
const KUBE_PROXY_WATCHES: [&str; 3] = [
    "/api/v1/services?fieldSelector=spec.clusterIP%21%3DNone&labelSelector=%21service.kubernetes.io%2Fservice-proxy-name&",
    "/apis/discovery.k8s.io/v1/endpointslices?labelSelector=%21service.kubernetes.io%2Fheadless&",
    "/apis/networking.k8s.io/v1/servicecidrs?",
];
const SERVICE_WATCHES: [&str; 2] = [
    "/api/v1/services?",
    "/apis/discovery.k8s.io/v1/endpointslices?",
];

/// A node's watches in addition to that of its pods. Kubernetes does not allow a node to watch EndpointSlices, so `kube_proxy`
/// is a second connection with kube-proxy's identity.
pub enum Watches {
    None,
    Services { kube_proxy: Arc<Client> },
    KubeletAndKubeProxy { kube_proxy: Arc<Client> },
}

pub struct RestNode {
    pub node: HollowNode,
    pub client: Arc<Client>,
    pub watches: Watches,
    pub profile: Profile,
}

impl RestNode {
    /// Registers the node, calls `on_started`, and runs the node. Returns only on a permanent error.
    pub async fn run(self, progress: &Progress, on_started: impl FnOnce()) -> anyhow::Result<()> {
        self.client
            .create("/api/v1/nodes", &self.node.object())
            .await?;
        self.client
            .create(LEASES, &self.node.kubelet_lease())
            .await?;
        on_started();

        let tasks = FuturesUnordered::new();
        tasks.push(self.run_pods(progress).boxed());
        tasks.push(match self.node.has_kubelet_lease {
            true => self.renew_kubelet_lease().boxed(),
            false => heartbeat::run(&self.client, &self.node).boxed(),
        });
        for (client, path) in self.discarded_watches() {
            tasks.push(async move { client.discard_watch(&path).await }.boxed());
        }
        tasks.try_collect().await
    }

    pub fn clients(&self) -> impl Iterator<Item = &Arc<Client>> {
        let kube_proxy = match &self.watches {
            Watches::None => None,
            Watches::Services { kube_proxy } | Watches::KubeletAndKubeProxy { kube_proxy } => {
                Some(kube_proxy)
            }
        };
        std::iter::once(&self.client).chain(kube_proxy)
    }

    /// Returns the client and the path of each watch.
    fn discarded_watches(&self) -> Vec<(&Client, String)> {
        let mut watches = Vec::new();
        match &self.watches {
            Watches::None => {}
            Watches::Services { kube_proxy } => {
                watches.extend(SERVICE_WATCHES.map(|path| (&**kube_proxy, path.to_owned())));
            }
            Watches::KubeletAndKubeProxy { kube_proxy } => {
                let own_node = format!(
                    "/api/v1/nodes?fieldSelector=metadata.name%3D{}&",
                    self.node.name
                );
                for (client, paths) in [
                    (&*self.client, KUBELET_WATCHES),
                    (&**kube_proxy, KUBE_PROXY_WATCHES),
                ] {
                    watches.push((client, own_node.clone()));
                    watches.extend(paths.map(|path| (client, path.to_owned())));
                }
            }
        }
        watches
    }

    async fn run_pods(&self, progress: &Progress) -> anyhow::Result<()> {
        let mut pods = Pods::new(self.node.address(), self.profile, progress);
        let (sender, mut new_workers) = mpsc::unbounded_channel();
        let handle = |event: Event<Pod>, _: &[u8]| {
            if event.r#type == "DELETED" {
                pods.remove(&event.object.metadata.uid);
            } else if let Some(worker) = pods.upsert(event.object) {
                // The receiver lives as long as the watch.
                let _ = sender.send(worker);
            }
        };

        let working = async {
            let mut workers = FuturesUnordered::new();
            loop {
                tokio::select! {
                    Some(worker) = new_workers.recv() => workers.push(worker.run(&*self.client)),
                    Some(result) = workers.next() => result?,
                }
            }
        };
        let path = format!(
            "/api/v1/pods?fieldSelector=spec.nodeName%3D{}&",
            self.node.name
        );
        tokio::select! {
            result = self.client.watch(&path, handle) => result,
            result = working => result,
        }
    }

    async fn renew_kubelet_lease(&self) -> anyhow::Result<()> {
        let path = format!("{LEASES}/{}", self.node.name);
        let mut ticks = self.node.ticks(KUBELET_RENEW_INTERVAL);
        loop {
            ticks.tick().await;
            self.client.patch(&path, &self.node.kubelet_lease()).await?;
        }
    }
}

fn pod_path(pod: &Metadata) -> String {
    format!("/api/v1/namespaces/{}/pods/{}", pod.namespace, pod.name)
}

impl PodWriter for Client {
    fn patch_status<'a>(
        &'a self,
        pod: &'a Metadata,
        patch: Value,
    ) -> BoxFuture<'a, anyhow::Result<()>> {
        let path = format!("{}/status", pod_path(pod));
        Box::pin(async move { self.patch(&path, &patch).await })
    }

    fn delete_pod<'a>(&'a self, pod: &'a Metadata) -> BoxFuture<'a, anyhow::Result<()>> {
        let path = format!("{}?gracePeriodSeconds=0", pod_path(pod));
        Box::pin(async move { self.delete(&path).await })
    }
}
