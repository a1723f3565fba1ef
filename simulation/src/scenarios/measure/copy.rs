//! The copy of a workload's pod that `--measure` runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::{
    Container, EmptyDirVolumeSource, PodSpec, PodTemplateSpec, Probe, Volume,
};
use serde_json::{Value, json};
use trireme_model::ambient;
use trireme_model::typed::Typed;
use trireme_scenario::{Application, Bytes, INJECT_LABEL, Workload, resolve_port};

use crate::scenarios::job::Job;

/// The deadline of a copy, which ends it even if the command is killed.
pub const MAX_RUN_TIME: Duration = Duration::from_secs(600);
/// Marks a copy, which has none of the labels of its workload.
const COPY_LABEL: &str = "chaos.trireme.io/measure";
/// Bounds the requests of one scan of the ports.
const MAX_CANDIDATE_PORTS: usize = 64;
/// The time that the status of a pod takes to reach the API.
const STATUS_DELAY: Duration = Duration::from_secs(2);

/// A pod to create, and what to observe in it.
pub struct PodCopy {
    pub name: String,
    pub manifest: Value,
    /// The name of the main container.
    pub container: String,
    /// The port of the workload's first Service, or else the first port of the main container.
    pub main_port: Option<u16>,
    /// The ports that the pod declares, that its Services and probes use, or that its settings mention.
    pub candidate_ports: BTreeSet<u16>,
    /// The port and the path of the readiness probe, if that is a plain HTTP request.
    pub health_check: Option<(u16, String)>,
    /// The same for the liveness probe.
    pub liveness_check: Option<(u16, String)>,
    /// The memory that the simulation assumes without a measurement.
    pub inferred_memory: Bytes,
    /// The longest time by which the probes delay the readiness of a pod that already serves.
    pub probe_delay: Duration,
    pub grace_period: Duration,
}

impl PodCopy {
    pub fn new(job: &Job, workload: &Workload) -> Result<PodCopy> {
        let template = PodTemplateSpec::read(workload.object["spec"]["template"].clone())?;
        let mut spec = template.spec.context("the pod template has no spec")?;
        let Application {
            container, memory, ..
        } = job.scenario.application(&workload.id);
        let main = spec
            .containers
            .iter()
            .find(|candidate| candidate.name == container)
            .cloned()
            .unwrap_or_default();

        let candidate_ports = job
            .manifests
            .candidate_ports(workload)
            .into_iter()
            .take(MAX_CANDIDATE_PORTS)
            .collect();
        let mut ports = main.ports.iter().flatten();
        let first_port = ports.find(|port| matches!(port.protocol.as_deref(), None | Some("TCP")));
        let main_port = match job.manifests.port_of(workload) {
            Some(port) => port.try_into().ok(),
            None => first_port.and_then(|port| port.container_port.try_into().ok()),
        };
        let probes = spec
            .containers
            .iter()
            .flat_map(|container| [&container.startup_probe, &container.readiness_probe]);
        let probe_delay = probes.flatten().map(longest_delay).sum::<Duration>() + STATUS_DELAY;
        let grace_period_s = spec.termination_grace_period_seconds.unwrap_or(30);

        let name = format!("measure-{:08x}", rand::random::<u32>());
        isolate(&mut spec);
        let labels = BTreeMap::from([
            (COPY_LABEL, "true"),
            // A proxy would accept the connections to every port.
            (INJECT_LABEL, "false"),
            (ambient::LABEL, ambient::NONE),
        ]);
        Ok(PodCopy {
            manifest: json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels}, "spec": spec}),
            name,
            container,
            main_port,
            candidate_ports,
            health_check: plain_request(&main, &main.readiness_probe),
            liveness_check: plain_request(&main, &main.liveness_probe),
            inferred_memory: memory,
            probe_delay,
            grace_period: Duration::from_secs(grace_period_s.unsigned_abs()),
        })
    }
}

/// Removes from a pod what it would share with the workload's own pods, and what would distort the measurement.
fn isolate(spec: &mut PodSpec) {
    spec.restart_policy = Some("Never".into());
    spec.active_deadline_seconds = Some(MAX_RUN_TIME.as_secs() as i64);
    spec.priority_class_name = None;
    spec.host_network = None;
    spec.subdomain = None;
    spec.topology_spread_constraints = None;
    if let Some(affinity) = &mut spec.affinity {
        affinity.pod_anti_affinity = None;
    }

    let mut mounted = BTreeSet::new();
    let init_containers = spec.init_containers.iter_mut().flatten();
    for container in spec.containers.iter_mut().chain(init_containers) {
        container.liveness_probe = None;
        if let Some(lifecycle) = &mut container.lifecycle {
            lifecycle.pre_stop = None;
        }
        for port in container.ports.iter_mut().flatten() {
            port.host_port = None;
        }
        for mount in container.volume_mounts.iter().flatten() {
            mounted.insert(mount.name.clone());
        }
    }

    // Every volume that can hold data becomes an empty directory. That includes the claim templates of a StatefulSet.
    let original = spec.volumes.take().unwrap_or_default();
    let replace = |name: String| match original
        .iter()
        .find(|volume| volume.name == name && is_configuration(volume))
    {
        Some(volume) => volume.clone(),
        None => Volume {
            name,
            empty_dir: Some(EmptyDirVolumeSource::default()),
            ..Volume::default()
        },
    };
    spec.volumes = Some(mounted.into_iter().map(replace).collect());
}

fn is_configuration(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
        || volume.image.is_some()
}

fn longest_delay(probe: &Probe) -> Duration {
    let seconds = |value: Option<i32>, default| u64::from(value.unwrap_or(default).unsigned_abs());
    let periods = seconds(probe.period_seconds, 10) * seconds(probe.success_threshold, 1);
    Duration::from_secs(seconds(probe.initial_delay_seconds, 0) + periods)
}

/// Returns the port and the path of a probe, if the API server's proxy can send its request.
fn plain_request(container: &Container, probe: &Option<Probe>) -> Option<(u16, String)> {
    let request = probe.as_ref()?.http_get.as_ref()?;
    if request.scheme.as_deref() == Some("HTTPS")
        || request.http_headers.is_some()
        || request.host.is_some()
    {
        return None;
    }
    let port = resolve_port(container, &request.port)?;
    let path = request.path.as_deref().unwrap_or_default();
    let path = path.trim_start_matches('/');
    // The path becomes part of a request to the API server, and must stay below the pod's proxy.
    let is_plain = path
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-_?=&".contains(&byte));
    is_plain.then_some((port, format!("/{path}")))
}
