//! Finds the pods that the previous agent process left on this machine, and removes what belongs to none of them.

use super::LinuxPod;
use crate::host::checkpoint::{PodDirectory, Record};
use crate::host::{container_id, machine};
use crate::pod::PodManager;
use crate::pod::backend::{ContainerStates, NodeBackend, PodBackend, RecoveredPod};
use crate::pod::probe::HttpFaultWindow;
use crate::volumes;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use k8s_openapi::api::core::v1::Pod;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use trireme_container::PodSandbox;
use trireme_network::{Addresses, NetworkError};
use trireme_node_lifecycle::{Outcome, lsm, sysctl};

pub(crate) struct LinuxNode {
    manager: Arc<PodManager>,
    records: Vec<Record>,
    /// The containers and sandboxes that the runtime had when the agent started, by pod UID, until they are adopted.
    containers: BTreeMap<String, ContainerStates>,
    sandboxes: BTreeMap<String, PodSandbox>,
    recovered: BTreeSet<String>,
    /// The pod directories without a readable checkpoint, until the API server has listed this node's pods.
    orphaned_dirs: Vec<PodDirectory>,
}

impl LinuxNode {
    pub fn new(manager: Arc<PodManager>, records: Vec<Record>) -> LinuxNode {
        let mut containers = BTreeMap::<_, ContainerStates>::new();
        let listed = manager.runtime.list();
        let listed =
            listed.inspect_err(|error| tracing::error!(%error, "failed to list containers"));
        for status in listed.unwrap_or_default() {
            if let Some((uid, name, attempt)) = container_id::parse(&status.id) {
                let of_pod = containers.entry(uid.to_owned()).or_default();
                of_pod.insert((name.to_owned(), attempt), status.state);
            }
        }
        let sandboxes = manager
            .runtime
            .sandboxes()
            .inspect_err(|error| tracing::error!(%error, "failed to list pod sandboxes"))
            .unwrap_or_default()
            .into_iter()
            .map(|sandbox| (sandbox.spec.pod_uid.clone(), sandbox))
            .collect();
        LinuxNode {
            manager,
            records,
            containers,
            sandboxes,
            recovered: BTreeSet::new(),
            orphaned_dirs: Vec::new(),
        }
    }

    /// Keeps the volumes of a pod whose checkpoint is lost, as after a power failure, because the pod may still exist.
    fn keep_directory(&mut self, uid: &str) {
        tracing::warn!(
            uid,
            "a pod has no readable checkpoint; if it still exists, its containers are restarted with the same volumes"
        );
        let directory = PodDirectory::new(&self.manager.context.config.data, uid);
        self.manager.device_manager.devices.release(uid, &directory);
        self.orphaned_dirs.push(directory);
    }
}

impl NodeBackend for LinuxNode {
    fn addresses(&self) -> Addresses {
        self.manager.network.addresses()
    }

    fn check_security(&self, pod: &Pod) -> Result<(), Outcome> {
        sysctl::admit(pod, &self.manager.context.config.allowed_unsafe_sysctls)?;
        lsm::admit(pod, machine::security_modules())
    }

    fn exclusive_resources(&self) -> Vec<&'static str> {
        self.manager
            .context
            .config
            .allocator
            .settings()
            .exclusive_resources()
    }

    fn recover(&mut self) -> Vec<RecoveredPod> {
        let mut pods = Vec::new();
        for (uid, checkpoint) in take(&mut self.records) {
            let Some((pod, runtime)) = checkpoint else {
                self.keep_directory(&uid);
                continue;
            };
            let containers = self.containers.remove(&uid).unwrap_or_default();
            pods.push(RecoveredPod {
                pod,
                runtime,
                containers,
            });
            self.recovered.insert(uid);
        }
        pods
    }

    fn remove_orphans(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let runtime = &self.manager.runtime;
            let recovered = take(&mut self.recovered);
            // These containers were being removed when the previous agent process stopped.
            for (uid, containers) in take(&mut self.containers) {
                for (name, attempt) in containers.into_keys() {
                    let id = container_id::container_id(&uid, &name, attempt);
                    if let Err(error) = runtime.delete(&id).await {
                        tracing::warn!(id, %error, "failed to remove an orphaned container");
                    }
                }
            }
            for uid in take(&mut self.sandboxes).into_keys() {
                if !recovered.contains(&uid)
                    && let Err(error) = runtime.remove_sandbox(&uid).await
                {
                    tracing::warn!(uid, %error, "failed to remove an orphaned pod sandbox");
                }
            }
            self.manager.network.attachments.keep_only(&recovered);
            if let Err(error) = self.manager.placements().apply(runtime) {
                tracing::warn!(%error, "failed to update the cpuset of a container");
            }
            let network = self.manager.network.pod_network.clone();
            let cleanup = tokio::task::spawn_blocking(move || {
                for attachment in network.list()? {
                    if !recovered.contains(&attachment.pod_uid) {
                        network.teardown(&attachment.pod_uid)?;
                    }
                }
                Ok::<(), NetworkError>(())
            });
            if let Ok(Err(error)) = cleanup.await {
                tracing::warn!(%error, "failed to remove orphaned pod networks");
            }
        })
    }

    fn remove_orphaned_volumes(&mut self) -> BoxFuture<'static, ()> {
        let directories = take(&mut self.orphaned_dirs).into_iter();
        let unused =
            directories.filter(|directory| self.manager.pods.get(directory.uid()).is_none());
        let removals = unused.map(|directory| {
            let manager = self.manager.clone();
            async move {
                volumes::tear_down(&manager.volumes, None, &directory).await;
                manager.users.release(directory.uid());
                if let Err(error) = directory.remove() {
                    tracing::warn!(uid = directory.uid(), %error, "failed to remove a pod directory");
                }
            }
        });
        join_all(removals).map(drop).boxed()
    }

    fn open(&mut self, pod: &Arc<Pod>) -> Box<dyn PodBackend> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let backend = LinuxPod {
            manager: self.manager.clone(),
            directory: PodDirectory::new(&self.manager.context.config.data, uid),
            sandbox: None,
            recovered_sandbox: self.sandboxes.remove(uid).map(Arc::new),
            membership: None,
            removals: Vec::new(),
            refresh: Default::default(),
            claims: None,
            http_fault: HttpFaultWindow::default(),
        };
        backend.watch_references(pod);
        // The request for the pod's NetworkPolicies is answered while its volumes and its sandbox are set up.
        self.manager.network.policies.add_pod(pod);
        Box::new(backend)
    }
}
