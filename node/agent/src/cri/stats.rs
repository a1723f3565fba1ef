//! The CPU and memory usage of containers and pod sandboxes.

use super::inventory::{Run, Sandbox};
use super::wire::{has_labels, nanoseconds};
use super::{containers, sandboxes};
use crate::pod::PodManager;
use tonic::Status;
use trireme_container::{Cgroup, Stats};
use trireme_proto_cri::{self as cri, UInt64Value};

pub(super) fn list_containers(
    manager: &PodManager,
    request: cri::ListContainerStatsRequest,
) -> cri::ListContainerStatsResponse {
    let cri::ContainerStatsFilter {
        id,
        pod_sandbox_id,
        label_selector,
    } = request.filter.unwrap_or_default();
    let runs = containers::select(
        manager,
        &cri::ContainerFilter {
            id,
            pod_sandbox_id,
            label_selector,
            state: None,
        },
    );
    cri::ListContainerStatsResponse {
        stats: runs.iter().map(|run| of_container(manager, run)).collect(),
    }
}

pub(super) fn get_container(
    manager: &PodManager,
    request: cri::IdRequest,
) -> Result<cri::ListContainerStatsResponse, Status> {
    let run = Run::find(manager, &request.id)?;
    Ok(cri::ListContainerStatsResponse {
        stats: vec![of_container(manager, &run)],
    })
}

pub(super) fn list_sandboxes(
    manager: &PodManager,
    request: cri::ListPodSandboxStatsRequest,
) -> cri::ListPodSandboxStatsResponse {
    let filter = request.filter.unwrap_or_default();
    let stats = Sandbox::all(manager)
        .iter()
        .filter(|sandbox| sandbox.id.starts_with(&filter.id))
        .filter_map(|sandbox| of_sandbox(manager, sandbox))
        .filter(|stats| {
            stats
                .attributes
                .iter()
                .all(|attributes| has_labels(&attributes.labels, &filter.label_selector))
        })
        .collect();
    cri::ListPodSandboxStatsResponse { stats }
}

pub(super) fn get_sandbox(
    manager: &PodManager,
    request: cri::IdRequest,
) -> Result<cri::ListPodSandboxStatsResponse, Status> {
    let sandbox = Sandbox::find(manager, &request.id)?;
    let stats = of_sandbox(manager, &sandbox)
        .ok_or_else(|| Status::failed_precondition("the pod sandbox is not ready"))?;
    Ok(cri::ListPodSandboxStatsResponse { stats: vec![stats] })
}

fn of_container(manager: &PodManager, run: &Run) -> cri::ContainerStats {
    let cri::Container {
        id,
        metadata,
        labels,
        annotations,
        ..
    } = containers::summary(run);
    let stats = manager.runtime.stats(&run.runtime_id()).ok();
    cri::ContainerStats {
        attributes: Some(cri::ContainerAttributes {
            id,
            metadata,
            labels,
            annotations,
        }),
        cpu: stats.as_ref().map(cpu),
        memory: stats.as_ref().map(memory),
    }
}

fn of_sandbox(manager: &PodManager, sandbox: &Sandbox) -> Option<cri::PodSandboxStats> {
    let stats = Cgroup::new(manager.runtime.sandbox(&sandbox.uid).ok()??.cgroup_parent)
        .stats()
        .ok()?;
    let cri::PodSandboxStatus {
        id,
        metadata,
        labels,
        annotations,
        ..
    } = sandboxes::status(manager, sandbox);
    Some(cri::PodSandboxStats {
        attributes: Some(cri::PodSandboxAttributes {
            id,
            metadata,
            labels,
            annotations,
        }),
        linux: Some(cri::LinuxPodSandboxStats {
            cpu: Some(cpu(&stats)),
            memory: Some(memory(&stats)),
            containers: sandbox
                .runs()
                .iter()
                .map(|run| of_container(manager, run))
                .collect(),
        }),
    })
}

fn cpu(stats: &Stats) -> cri::CpuUsage {
    cri::CpuUsage {
        timestamp: nanoseconds(trireme_client::now()),
        usage_core_nano_seconds: Some(UInt64Value {
            value: stats.cpu_usage_ns,
        }),
    }
}

fn memory(stats: &Stats) -> cri::MemoryUsage {
    let wrap = |value| Some(UInt64Value { value });
    cri::MemoryUsage {
        timestamp: nanoseconds(trireme_client::now()),
        working_set_bytes: wrap(stats.memory_working_set_bytes),
        usage_bytes: wrap(stats.memory_usage_bytes),
        rss_bytes: wrap(stats.memory_rss_bytes),
    }
}
