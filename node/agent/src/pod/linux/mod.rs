//! The pod backend for a real machine: libcontainer, network namespaces, mounts and the pod's directory.

mod execute;
pub(crate) mod node;
mod resize;
mod sandbox;
mod signal;
mod start;
pub(crate) mod volume_refresh;

use crate::context::mailbox::{PodMessage, Sandboxed};
use crate::context::object_cache;
use crate::devices::dra::PreparedClaims;
use crate::host::checkpoint::PodDirectory;
use crate::host::container_id::container_id;
use crate::host::pod_logs;
use crate::mesh::ambient::{self, Membership, WorkerState};
use crate::network::ipv6;
use crate::network::services::host_port::PodPorts;
use crate::pod::PodManager;
use crate::pod::backend::{PodBackend, PodEvent, PodState};
use crate::pod::probe::HttpFaultWindow;
use crate::volumes;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tokio::task::JoinHandle;
use trireme_chaos::Fault;
use trireme_container::{ContainerError, ContainerState, Limits, PodSandbox};
use trireme_model::dra::claims_of;
use trireme_node_lifecycle::{
    Action, EventRecord, Instance, PodRuntime, Report, SandboxState, VolumeState, numa,
};
use volume_refresh::VolumeRefresh;

pub(crate) struct LinuxPod {
    manager: Arc<PodManager>,
    directory: PodDirectory,
    sandbox: Option<Sandboxed>,
    /// The sandbox that the previous agent process left, until it is adopted.
    recovered_sandbox: Option<Arc<PodSandbox>>,
    /// Set while the pod is enrolled, or being enrolled, in the ambient mesh.
    membership: Option<Membership>,
    /// Containers that are being removed from the runtime.
    removals: Vec<JoinHandle<()>>,
    refresh: VolumeRefresh,
    /// The pod's ResourceClaims while they are prepared, so that a sync does not read their checkpoints.
    claims: Option<PreparedClaims>,
    http_fault: HttpFaultWindow,
}

impl PodBackend for LinuxPod {
    fn save_pod(&mut self, pod: &Pod) -> io::Result<()> {
        self.directory.save_pod(pod)
    }

    fn save_runtime(&mut self, runtime: &PodRuntime) -> io::Result<()> {
        self.directory.save_runtime(runtime)
    }

    fn start_in_earlier_boot(&self, container: &str) -> Option<u32> {
        crate::host::start_marker::from_earlier_boot(&self.directory, container)
    }

    fn execute(&mut self, state: &mut PodState, action: Action) {
        self.http_fault.observe(&state.pod, trireme_client::now());
        execute::start_action(self, state, action);
    }

    fn adopt<'a>(
        &'a mut self,
        state: &'a PodState,
        has_live_containers: bool,
    ) -> BoxFuture<'a, bool> {
        volumes::csi::expand::watch_claims(&self.manager.volumes, &state.pod);
        for (name, record) in &state.runtime.containers {
            if let Instance::Starting { attempt } | Instance::Running { attempt, .. } =
                record.instance
            {
                pod_logs::publish(&self.directory, &state.pod, name, attempt);
            }
        }

        if state.runtime.volumes == VolumeState::Ready {
            self.manager.mounts.protect_now(self.directory.volumes());
        }

        if state.runtime.any_alive() && self.manager.placements().is_missing(&state.pod, &state.uid)
        {
            let message = "The pod has no exclusive CPUs or memory under the node's current settings. Recreate it to get them.";
            let event = EventRecord::warning("NoExclusiveResources", message.to_owned(), None);
            self.manager.context.events.pod(&state.pod, event);
        }

        if let Err(error) = self.restore_cpu_quotas(state) {
            tracing::warn!(uid = state.uid, %error, "failed to restore the CPU limits of a pod");
        }

        // The cache of service account tokens does not survive an agent restart.
        self.refresh.due_at = Some(trireme_client::now());
        Box::pin(async move {
            if has_live_containers && state.runtime.volumes == VolumeState::Ready {
                let node_memory_bytes = self.manager.context.node_memory_bytes();
                let messages = volumes::replace_unmounted(
                    &self.directory,
                    &state.allocated_pod,
                    node_memory_bytes,
                )
                .await;
                for message in messages {
                    let event = EventRecord::warning("FailedMount", message, None);
                    self.manager.context.events.pod(&state.pod, event);
                }
                if volumes::has_missing_mounts(&self.directory, &state.pod) {
                    let _ = state.sender.try_send(PodMessage::Unmounted);
                }
            }

            let SandboxState::Ready { ip } = &state.runtime.sandbox else {
                return false;
            };
            let sandbox = self.intact_sandbox(state, ip).await;
            self.set_sandbox(state, sandbox);
            if self.sandbox.is_none()
                && !has_live_containers
                && let Err(error) =
                    sandbox::remove_sandbox(&self.manager, &state.pod, &state.uid).await
            {
                tracing::warn!(
                    uid = state.uid,
                    error = error.to_string(),
                    "failed to clean up a leftover pod sandbox"
                );
            }
            self.sandbox.is_some()
        })
    }

    fn wait_for_start(
        &self,
        container: &str,
        attempt: u32,
    ) -> BoxFuture<'static, Option<ContainerState>> {
        let id = container_id(self.directory.uid(), container, attempt);
        Box::pin(start::wait_for_start(self.manager.runtime.clone(), id))
    }

    fn wait_for_exit(
        &self,
        state: &PodState,
        container: &str,
        attempt: u32,
    ) -> BoxFuture<'static, Report> {
        Box::pin(start::wait_for_exit(self, state, container, attempt))
    }

    fn remove_container(&mut self, container: &str, attempt: u32) {
        let id = container_id(self.directory.uid(), container, attempt);
        let runtime = self.manager.runtime.clone();
        self.removals.retain(|removal| !removal.is_finished());
        self.removals.push(tokio::spawn(async move {
            if let Err(error) = runtime.delete(&id).await {
                tracing::warn!(id, %error, "failed to remove an exited container");
            }
        }));
    }

    fn notify(&mut self, state: &mut PodState, event: PodEvent<'_>) {
        match event {
            PodEvent::Updated { previous } => {
                if previous.spec != state.pod.spec {
                    self.watch_references(&state.pod);
                }
                let old = &previous.metadata;
                let new = &state.pod.metadata;
                if old.labels != new.labels || old.annotations != new.annotations {
                    if self.sandbox.is_some() {
                        self.update_network_policies(state);
                    }
                    self.refresh_volumes(state);
                }
            }
            PodEvent::VolumeSourceChanged => self.refresh_volumes(state),
            PodEvent::VolumesRefreshed(result) => self.finish_refresh(state, result),
            PodEvent::SandboxChanged(sandbox) => self.set_sandbox(state, sandbox),
            PodEvent::Published => {
                self.http_fault.observe(&state.pod, trireme_client::now());
                let annotations = state.pod.metadata.annotations.as_ref();
                if !Fault::active(annotations, trireme_client::now()).is_empty() {
                    self.manager.has_faults.notify_one();
                }
            }
        }
    }

    fn sync(&mut self, state: &mut PodState, status: &mut PodStatus) -> Option<Timestamp> {
        self.sync_mesh_membership(state);
        if let Some(condition) = self.manager.ambient.condition(&state.uid) {
            status.conditions.get_or_insert_default().push(condition);
        }
        self.add_claim_health(state, status);
        self.refresh_volumes_if_due(state)
    }

    fn clean_up(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            for removal in self.removals.drain(..) {
                let _ = removal.await;
            }
            let manager = &self.manager;
            let uid = self.directory.uid();
            manager.references.set_references(uid, &BTreeSet::new());
            manager.tokens.remove_pod(uid);
            manager.users.release(uid);
            manager.mounts.release(&self.directory.volumes());
            sandbox::release_sandbox_mounts(manager, uid);
            // A sandbox that was lost, and was not replaced before the pod ended, has never been removed.
            let pod = manager
                .pods
                .get(uid)
                .map(|handle| handle.snapshot.borrow().pod.clone());
            if let Some(pod) = pod
                && sandbox::has_remains(manager, uid)
                && let Err(error) = sandbox::remove_sandbox(manager, &pod, uid).await
            {
                tracing::warn!(uid, %error, "failed to remove a lost pod sandbox");
            }
            manager.ambient.release(uid);
            manager.network.policies.remove_pod(uid);
            let directory = self.directory.clone();
            let remove = move || volumes::remove(&directory).and_then(|()| directory.remove());
            if let Ok(Err(error)) = tokio::task::spawn_blocking(remove).await {
                tracing::warn!(uid, %error, "failed to remove a pod directory");
            }
        })
    }
}

impl LinuxPod {
    /// Limits the containers of a pod that has lost the exclusive CPUs which replaced their CFS quotas.
    fn restore_cpu_quotas(&self, state: &PodState) -> Result<(), ContainerError> {
        let manager = &self.manager;
        let pod = &state.allocated_pod;
        let pod_limits = manager.sandbox_limits(pod);
        let has_no_quota = self.recovered_sandbox.as_ref().is_some_and(|sandbox| {
            sandbox.is_intact() && sandbox.spec.limits.cpu_quota_us.is_none()
        });
        if !has_no_quota || !numa::is_eligible(pod) || pod_limits.cpu_quota_us.is_none() {
            return Ok(());
        }

        let quota = |limits: Limits| Limits {
            cpu_quota_us: limits.cpu_quota_us,
            ..Limits::default()
        };
        manager
            .runtime
            .resize_sandbox(&state.uid, &quota(pod_limits))?;
        for (name, record) in &state.runtime.containers {
            if let Instance::Running { attempt, .. } = record.instance
                && let Some(container) = state.container(name)
            {
                let limits = quota(manager.container_limits(pod, &container));
                manager
                    .runtime
                    .resize(&container_id(&state.uid, name, attempt), &limits)?;
            }
        }
        Ok(())
    }

    fn add_claim_health(&mut self, state: &PodState, status: &mut PodStatus) {
        // Claims are prepared and released together with the volumes.
        if state.runtime.volumes != VolumeState::Ready || claims_of(&state.pod).next().is_none() {
            self.claims = None;
            return;
        }
        let claims = self
            .claims
            .get_or_insert_with(|| PreparedClaims::read(&self.directory));
        claims.add_health(&self.manager.dra.claims, &state.pod, status);
    }

    fn watch_references(&self, pod: &Pod) {
        let references = object_cache::references(pod);
        self.manager
            .references
            .set_references(self.directory.uid(), &references);
    }

    /// Returns the recovered sandbox if its namespaces and its network still exist.
    async fn intact_sandbox(&mut self, state: &PodState, ip: &str) -> Option<Sandboxed> {
        let sandbox = self
            .recovered_sandbox
            .take()
            .filter(|sandbox| sandbox.is_intact())?;
        let mut netns = None;
        if state.pod.spec.as_ref().and_then(|spec| spec.host_network) != Some(true) {
            if !sandbox::has_network(&self.manager, &state.uid).await {
                // The routes of a replaced network would capture addresses that the new one assigns.
                if let Err(error) =
                    sandbox::remove_network(&self.manager, &state.pod, &state.uid).await
                {
                    tracing::warn!(uid = state.uid, %error, "failed to remove a pod's previous network");
                }
                return None;
            }
            netns = Some(self.manager.network.pod_network.path(&state.uid));
        }
        let addresses = ipv6::addresses(ip, state.runtime.second_ip.as_deref())?;
        Some(Sandboxed {
            sandbox,
            netns,
            addresses,
        })
    }

    /// Records the pod's sandbox and updates its host ports, its kept mounts and its NetworkPolicy state.
    fn set_sandbox(&mut self, state: &PodState, sandbox: Option<Sandboxed>) {
        let rules = sandbox
            .as_ref()
            .map_or_else(PodPorts::default, |sandboxed| {
                PodPorts::of(&state.pod, &sandboxed.addresses)
            });
        self.manager.network.host_ports.send_if_modified(|all| {
            if rules == PodPorts::default() {
                return all.remove(&state.uid).is_some();
            }
            all.insert(state.uid.clone(), rules.clone()).as_ref() != Some(&rules)
        });
        for path in sandbox::sandbox_mounts(&self.manager, &state.uid) {
            match sandbox {
                Some(_) => self.manager.mounts.protect(path),
                None => self.manager.mounts.release(&path),
            }
        }
        self.sandbox = sandbox;
        self.update_network_policies(state);
    }

    fn update_network_policies(&self, state: &PodState) {
        let addresses = self.sandbox.as_ref().map(|sandboxed| sandboxed.addresses);
        self.manager
            .network
            .policies
            .update_pod(&state.pod, addresses);
    }

    /// Adds the pod to the ambient mesh or removes it from the mesh, depending on the pod's labels and sandbox.
    fn sync_mesh_membership(&mut self, state: &mut PodState) {
        let state = WorkerState {
            pod: &state.pod,
            uid: &state.uid,
            runtime: &state.runtime,
            sandbox: self.sandbox.as_ref(),
            directory: &self.directory,
            sender: &state.sender,
            membership: &mut self.membership,
            tasks: &mut state.tasks,
        };
        ambient::sync_membership(&self.manager.ambient, state);
    }
}
