//! The lifecycle of the pods on one hollow node. As in the agent and the kubelet, each pod has its own worker.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use futures_util::future::BoxFuture;
use serde_json::Value;
use tokio::sync::watch;

use super::objects::{NAMESPACE_PREFIX, Profile};
use super::pod_status::StatusPatches;
use super::progress::Progress;
use super::wire::{Metadata, Pod};

/// Pods get consecutive addresses, which are never reused.
const FIRST_POD_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 1);

/// A node's writes to its pods. Both retry temporary failures, and succeed if the pod no longer exists.
pub trait PodWriter: Sync {
    fn patch_status<'a>(
        &'a self,
        pod: &'a Metadata,
        patch: Value,
    ) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Deletes the pod without a grace period.
    fn delete_pod<'a>(&'a self, pod: &'a Metadata) -> BoxFuture<'a, anyhow::Result<()>>;
}

pub struct Pods<'a> {
    node_address: Ipv4Addr,
    profile: Profile,
    progress: &'a Progress,
    /// Whether each pod is terminating, by UID.
    is_terminating: HashMap<String, watch::Sender<bool>>,
}

impl<'a> Pods<'a> {
    pub fn new(node_address: Ipv4Addr, profile: Profile, progress: &'a Progress) -> Pods<'a> {
        Pods {
            node_address,
            profile,
            progress,
            is_terminating: HashMap::new(),
        }
    }

    /// Handles an added or modified pod. Returns a worker, which the caller must run, if the pod is new. Ignores pods
    /// outside the workload, such as those of the built-in gateways.
    pub fn upsert(&mut self, pod: Pod) -> Option<PodWorker<'a>> {
        if !pod.metadata.namespace.starts_with(NAMESPACE_PREFIX) {
            return None;
        }
        let is_terminating = pod.metadata.deletion_timestamp.is_some();
        if let Some(known) = self.is_terminating.get(&pod.metadata.uid) {
            known.send_replace(is_terminating);
            return None;
        }

        let (sender, receiver) = watch::channel(is_terminating);
        self.is_terminating.insert(pod.metadata.uid.clone(), sender);
        let number = self.progress.bound_pods.increment();
        Some(PodWorker {
            pod,
            address: Ipv4Addr::from_bits(FIRST_POD_ADDRESS.to_bits() + number),
            node_address: self.node_address,
            profile: self.profile,
            progress: self.progress,
            is_terminating: receiver,
        })
    }

    pub fn remove(&mut self, uid: &str) {
        if self.is_terminating.remove(uid).is_some() {
            self.progress.deleted_pods.increment();
        }
    }
}

pub struct PodWorker<'a> {
    pod: Pod,
    pub address: Ipv4Addr,
    node_address: Ipv4Addr,
    profile: Profile,
    progress: &'a Progress,
    /// Closes when the pod has been removed.
    is_terminating: watch::Receiver<bool>,
}

impl PodWorker<'_> {
    /// Reports the pod as running and ready. When it terminates, reports that and deletes it.
    pub async fn run(mut self, writer: &dyn PodWriter) -> anyhow::Result<()> {
        let metadata = &self.pod.metadata;
        let patches = StatusPatches::new(&self.pod, self.address, self.node_address);

        let is_starting = !*self.is_terminating.borrow();
        if is_starting {
            let ready = match self.profile {
                Profile::Realistic => {
                    writer.patch_status(metadata, patches.running()).await?;
                    patches.ready()
                }
                Profile::Minimal => patches.minimal(),
            };
            self.progress.propagation.record_ready(self.address);
            writer.patch_status(metadata, ready).await?;
            self.progress.started_pods.increment();
        }

        let terminating = self
            .is_terminating
            .wait_for(|is_terminating| *is_terminating);
        let is_removed = terminating.await.is_err();
        self.progress.propagation.cancel(self.address);
        if is_removed {
            return Ok(());
        }

        if self.profile == Profile::Realistic {
            writer.patch_status(metadata, patches.terminated()).await?;
        }
        writer.delete_pod(metadata).await
    }
}
