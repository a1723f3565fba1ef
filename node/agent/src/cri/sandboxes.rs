//! Lists and inspects pod sandboxes.

use super::inventory::Sandbox;
use super::wire::{has_labels, info, nanoseconds};
use crate::pod::PodManager;
use serde_json::json;
use tonic::Status;
use trireme_node_lifecycle::SandboxState;
use trireme_proto_cri::{self as cri, NamespaceMode, PodSandboxState};

pub(super) fn list(
    manager: &PodManager,
    request: cri::ListPodSandboxRequest,
) -> cri::ListPodSandboxResponse {
    let filter = request.filter.unwrap_or_default();
    let items = Sandbox::all(manager)
        .iter()
        .filter(|sandbox| sandbox.id.starts_with(&filter.id))
        .map(|sandbox| status(manager, sandbox))
        .filter(|status| {
            filter
                .state
                .is_none_or(|wanted| wanted.state == status.state)
                && has_labels(&status.labels, &filter.label_selector)
        })
        .map(|status| cri::PodSandbox {
            id: status.id,
            metadata: status.metadata,
            state: status.state,
            created_at: status.created_at,
            labels: status.labels,
            annotations: status.annotations,
            runtime_handler: status.runtime_handler,
        })
        .collect();
    cri::ListPodSandboxResponse { items }
}

pub(super) fn inspect(
    manager: &PodManager,
    request: cri::IdRequest,
) -> Result<cri::PodSandboxStatusResponse, Status> {
    let sandbox = Sandbox::find(manager, &request.id)?;
    let netns = Some(manager.network.pod_network.path(&sandbox.uid)).filter(|path| path.exists());
    let cgroup = manager
        .runtime
        .sandbox(&sandbox.uid)
        .ok()
        .flatten()
        .map(|created| created.cgroup_parent);
    let namespaces = Vec::from_iter(netns.map(|path| json!({"type": "network", "path": path})));
    let details =
        json!({"runtimeSpec": {"linux": {"cgroupsPath": cgroup, "namespaces": namespaces}}});
    Ok(cri::PodSandboxStatusResponse {
        status: Some(status(manager, &sandbox)),
        info: info(request.verbose, details),
    })
}

pub(super) fn status(manager: &PodManager, sandbox: &Sandbox) -> cri::PodSandboxStatus {
    let metadata = &sandbox.snapshot.pod.metadata;
    let runtime = &sandbox.snapshot.runtime;
    let mut labels = metadata.labels.clone().unwrap_or_default();
    labels.extend(sandbox.identity_labels());
    let state = match runtime.sandbox {
        SandboxState::Ready { .. } => PodSandboxState::SandboxReady,
        _ => PodSandboxState::SandboxNotready,
    };
    let handler = manager
        .runtime
        .sandbox(&sandbox.uid)
        .ok()
        .flatten()
        .and_then(|created| created.spec.handler);

    cri::PodSandboxStatus {
        id: sandbox.id.clone(),
        metadata: Some(cri::PodSandboxMetadata {
            name: metadata.name.clone().unwrap_or_default(),
            uid: sandbox.uid.clone(),
            namespace: metadata.namespace.clone().unwrap_or_default(),
            attempt: runtime.sandbox_attempt.saturating_sub(1),
        }),
        state: state.into(),
        created_at: runtime.start_time.map_or(0, nanoseconds),
        network: Some(cri::PodSandboxNetworkStatus {
            ip: runtime.ip.clone().unwrap_or_default(),
            additional_ips: Vec::from_iter(runtime.second_ip.clone().map(|ip| cri::PodIp { ip })),
        }),
        linux: Some(cri::LinuxPodSandboxStatus {
            namespaces: Some(cri::Namespace {
                options: namespace_modes(sandbox),
            }),
        }),
        labels,
        annotations: metadata.annotations.clone().unwrap_or_default(),
        runtime_handler: handler.map(|handler| handler.name).unwrap_or_default(),
    }
}

fn namespace_modes(sandbox: &Sandbox) -> Option<cri::NamespaceOption> {
    let spec = sandbox.snapshot.pod.spec.as_ref()?;
    let mode = |uses_host: Option<bool>, otherwise| {
        i32::from(if uses_host == Some(true) {
            NamespaceMode::Node
        } else {
            otherwise
        })
    };
    let own_pids = match spec.share_process_namespace {
        Some(true) => NamespaceMode::Pod,
        _ => NamespaceMode::Container,
    };
    Some(cri::NamespaceOption {
        network: mode(spec.host_network, NamespaceMode::Pod),
        pid: mode(spec.host_pid, own_pids),
        ipc: mode(spec.host_ipc, NamespaceMode::Pod),
    })
}
