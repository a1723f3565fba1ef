//! Creates and removes a pod's sandbox and its networks.

use crate::context::mailbox::Sandboxed;
use crate::context::metrics;
use crate::host::checkpoint::PodDirectory;
use crate::host::{huge_pages, machine};
use crate::mesh::intercept;
use crate::network::cni::error::CniError;
use crate::network::ipam::IpamError;
use crate::network::network_policy::enforcer::PolicyTimeout;
use crate::pod::{PodManager, container, hosts};
use crate::security::runtime_class::{self, RuntimeClassError};
use crate::security::userns::UserNamespaceError;
use k8s_openapi::api::core::v1::Pod;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::task::spawn_blocking;
use trireme_container::{ContainerError, Limits, SandboxSpec};
use trireme_network::{Addresses, AnnotationError, NetworkError, conntrack, namespace};
use trireme_node_lifecycle::EventRecord;

/// A failure to create or remove a pod's sandbox and network.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxError {
    #[error(transparent)]
    RuntimeClass(#[from] RuntimeClassError),
    #[error(transparent)]
    UserNamespace(#[from] UserNamespaceError),
    #[error(transparent)]
    MeshAnnotation(#[from] AnnotationError),
    #[error(transparent)]
    Cni(#[from] CniError),
    #[error(transparent)]
    Ipam(#[from] IpamError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    NetworkPolicy(#[from] PolicyTimeout),
    #[error(transparent)]
    Runtime(#[from] ContainerError),
    /// The pod's `/etc/hosts`, `/etc/hostname` or `/etc/resolv.conf` could not be written.
    #[error(transparent)]
    EtcFiles(#[from] std::io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Returns the paths at or below which a pod's sandbox has its mounts.
pub(super) fn sandbox_mounts(manager: &PodManager, uid: &str) -> [PathBuf; 2] {
    [
        manager.runtime.pod_directory(uid),
        manager.network.pod_network.path(uid),
    ]
}

pub(super) fn release_sandbox_mounts(manager: &PodManager, uid: &str) {
    for path in sandbox_mounts(manager, uid) {
        manager.mounts.release(&path);
    }
}

pub(super) async fn create_sandbox(
    manager: &PodManager,
    pod: &Pod,
    directory: &PodDirectory,
) -> Result<Sandboxed, SandboxError> {
    let uid = directory.uid();
    let spec = pod.spec.clone().unwrap_or_default();
    let handler = runtime_class::handler(
        &manager.context.client,
        &manager.context.config.runtime_handlers,
        pod,
    )
    .await?;

    let host_network = spec.host_network == Some(true);
    let (hostname, _) = hosts::hostname_and_fqdn(
        pod,
        &manager.context.config.name,
        &manager.context.config.cluster_domain,
    );
    let sysctls = spec
        .security_context
        .iter()
        .flat_map(|c| c.sysctls.iter().flatten());
    let first_user = match spec.host_users {
        Some(false) => Some(manager.users.allocate(uid, directory)?),
        _ => None,
    };
    let sandbox_spec = SandboxSpec {
        pod_uid: uid.to_owned(),
        hostname,
        qos: container::qos_of(pod),
        limits: Limits {
            pids: machine::pod_pids_limit(manager.context.config.pod_max_pids),
            ..manager.sandbox_limits(pod)
        },
        host_network,
        host_ipc: spec.host_ipc == Some(true),
        host_pid: spec.host_pid == Some(true),
        share_process_namespace: spec.share_process_namespace == Some(true),
        sysctls: sysctls
            .filter(|sysctl| !sysctl.name.starts_with("net."))
            .map(|sysctl| (sysctl.name.clone(), sysctl.value.clone()))
            .collect(),
        first_user,
        handler,
    };

    let network = async |existing_netns| -> Result<_, SandboxError> {
        if host_network {
            return Ok((None, manager.network.addresses()));
        }
        let (netns, addresses) = create_network(manager, pod, uid, existing_netns).await?;
        Ok((Some(netns), addresses))
    };
    let sandbox = async {
        let start = std::time::Instant::now();
        let created = manager.runtime.create_sandbox(&sandbox_spec).await;
        metrics::CGROUP_DURATION
            .observe(&metrics::operation("create"), start.elapsed().as_secs_f64());
        created
    };
    let (network, sandbox) = if first_user.is_some() {
        // The pod's network namespace must be owned by the pod's user namespace. The sandbox creates the user
        // namespace, so create the sandbox before the network.
        let sandbox = sandbox.await?;
        (network(sandbox.network()).await, Ok(sandbox))
    } else {
        tokio::join!(network(None), sandbox)
    };

    let (netns, addresses) = network?;
    let sandbox = sandbox?;
    huge_pages::limit(pod, &sandbox.cgroup_parent)?;
    hosts::write(&manager.context.config, pod, &addresses, directory)?;
    Ok(Sandboxed {
        sandbox: Arc::new(sandbox),
        netns,
        addresses,
    })
}

async fn create_network(
    manager: &PodManager,
    pod: &Pod,
    uid: &str,
    existing_netns: Option<PathBuf>,
) -> Result<(PathBuf, Addresses), SandboxError> {
    let network = &manager.network;
    let mut interception = intercept::rules_for(pod)?;
    if let Some(rules) = interception
        .as_mut()
        .filter(|_| intercept::captures_dns(pod))
    {
        rules.captured_dns = hosts::first_nameserver(&manager.context.config, pod);
    }
    undo_cni(manager, pod, uid).await?;
    let cni_plan = network
        .plan_cni(pod, manager.device_manager.devices.of_pod(uid))
        .await?;

    let built_in = match manager.context.config.network.has_pod_network {
        true => Some(network.allocate(uid).await?),
        false => None,
    };
    // This lets the NetworkPolicy rules be written while the namespace is created.
    network.policies.update_pod(pod, built_in);
    let pod_network = network.pod_network.clone();
    let owner = uid.to_owned();
    let netns = spawn_blocking(move || match built_in {
        Some(addresses) => pod_network.setup_in(&owner, addresses, existing_netns.as_deref()),
        None => pod_network.setup_empty(&owner, existing_netns.as_deref()),
    })
    .await??;

    let attached = network.attach_cni(pod, cni_plan, &netns, built_in).await;
    if attached.is_err() {
        undo_cni(manager, pod, uid).await?;
    }
    let addresses = attached?;

    // Install the traffic interception rules before any container starts, so that no connection bypasses the sidecar.
    // They depend on the IP families of the interfaces.
    if let Some(interception) = interception {
        let netns = netns.clone();
        spawn_blocking(move || interception.apply(&netns)).await??;
    }

    // NetworkPolicies must also apply before any container starts.
    network.policies.update_pod(pod, Some(addresses));
    network.policies.wait_until_enforced(pod).await?;
    spawn_blocking(move || delete_inherited_flows(addresses)).await?;
    Ok((netns, addresses))
}

/// Keeps the flows of an earlier pod with the same addresses from bypassing the new pod's NetworkPolicies. A failure is only
/// logged, so that pods still start on a kernel without ctnetlink.
fn delete_inherited_flows(addresses: Addresses) {
    for address in addresses.iter() {
        if let Err(error) = conntrack::delete_flows_of(address) {
            tracing::warn!(%address, %error, "failed to delete the conntrack entries of a new pod's IP; old flows may bypass its NetworkPolicies");
        }
    }
}

/// Removes the network of an attempt that has called CNI plugins, because they cannot repeat ADD in the same namespace.
async fn undo_cni(manager: &PodManager, pod: &Pod, uid: &str) -> Result<(), SandboxError> {
    match manager.network.attachments.has_pod(uid) {
        true => remove_network(manager, pod, uid).await,
        false => Ok(()),
    }
}

pub(super) async fn remove_network(
    manager: &PodManager,
    pod: &Pod,
    uid: &str,
) -> Result<(), SandboxError> {
    for error in manager.network.attachments.detach(uid).await {
        let message = format!("{error}; retrying in the background");
        manager.context.events.pod(
            pod,
            EventRecord::warning("FailedRemoveNetwork", message, None),
        );
    }

    let network = manager.network.pod_network.clone();
    let owner = uid.to_owned();
    Ok(spawn_blocking(move || network.teardown(&owner)).await??)
}

/// Returns true if a pod still has the primary network that the node is configured for.
pub(super) async fn has_network(manager: &PodManager, uid: &str) -> bool {
    let network = manager.network.pod_network.clone();
    if !manager.context.config.network.has_pod_network {
        return manager.network.has_cni_primary(uid) && namespace::exists(&network.path(uid));
    }

    let Ok(Ok(attachments)) = spawn_blocking(move || network.list()).await else {
        return false;
    };
    attachments
        .iter()
        .any(|attachment| attachment.pod_uid == uid && attachment.address.is_some())
}

/// Returns true if any part of a pod's sandbox or network exists.
pub(super) fn has_remains(manager: &PodManager, uid: &str) -> bool {
    manager.network.attachments.has_pod(uid)
        || sandbox_mounts(manager, uid)
            .iter()
            .any(|path| path.exists())
}

/// Removes a pod's sandbox and network, after its containers have been removed.
pub(super) async fn remove_sandbox(
    manager: &PodManager,
    pod: &Pod,
    uid: &str,
) -> Result<(), SandboxError> {
    release_sandbox_mounts(manager, uid);
    metrics::time("remove_podsandbox", manager.runtime.remove_sandbox(uid)).await?;
    remove_network(manager, pod, uid).await?;
    manager.network.release(uid);
    Ok(())
}
