//! Runs probes and lifecycle hooks against the modelled application.

use std::rc::Rc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trireme_model::ambient::PROXY_CONTAINER;
use trireme_node_lifecycle::{HookKind, ProbeKind, ProbeOutcome};
use trireme_scenario::{Millis, ProbeHandling, hook_time, resolve_port};

use super::network::Sandbox;
use super::upstream::{self, PROBE_HEADER};

/// The time of a `preStop` hook that does something other than sleep. It exceeds the propagation of endpoints.
const UNKNOWN_PRE_STOP_TIME: Duration = Duration::from_secs(2);

/// A probe waits this long for the first configuration of a proxy, which saves a pod two status updates.
const PROXY_START_TIME: Duration = Duration::from_millis(30);

pub async fn run(sandbox: Rc<Sandbox>, name: &str, kind: ProbeKind) -> ProbeOutcome {
    if name == PROXY_CONTAINER {
        if !sandbox.is_proxy_ready() {
            tokio::time::sleep(PROXY_START_TIME).await;
        }
        return connected(sandbox.is_proxy_ready());
    }

    let pod = sandbox.pod();
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let Some(container) = containers.find(|container| container.name == name) else {
        // A sidecar starts before the application.
        return ProbeOutcome::Success;
    };
    let probe = match kind {
        ProbeKind::Startup => &container.startup_probe,
        ProbeKind::Liveness => &container.liveness_probe,
        ProbeKind::Readiness => &container.readiness_probe,
    };
    match probe {
        Some(probe) if !sandbox.is_batch() => run_handler(&sandbox, container, probe, kind).await,
        _ => ProbeOutcome::Success,
    }
}

async fn run_handler(
    sandbox: &Sandbox,
    container: &Container,
    probe: &Probe,
    kind: ProbeKind,
) -> ProbeOutcome {
    let is_main = sandbox.is_main(&container.name);
    // Another container is usually a proxy or an exporter, which is ready when the application is.
    let is_up = sandbox.is_application_listening() || !is_main && kind != ProbeKind::Readiness;

    let http = probe.http_get.as_ref();
    let tcp = probe.tcp_socket.as_ref();
    let http_port = http.and_then(|http| http.host.is_none().then_some(&http.port));
    let tcp_port = tcp.and_then(|tcp| tcp.host.is_none().then_some(&tcp.port));
    let grpc_port = probe.grpc.as_ref().map(|grpc| IntOrString::Int(grpc.port));
    let own_port = http_port.or(tcp_port).or(grpc_port.as_ref());
    let port = match own_port.map(|port| resolve_port(container, port)) {
        Some(Some(port)) => port,
        Some(None) => return ProbeOutcome::Unknown("the container has no such port".into()),
        None if sandbox.model.probes == ProbeHandling::Full => {
            sandbox.model.ports.first().copied().unwrap_or(0)
        }
        None => return connected(is_up),
    };

    let is_open = is_up && sandbox.has_port(port);
    if !is_open || !is_main || tcp_port.is_some() || sandbox.model.probes == ProbeHandling::Separate
    {
        return connected(is_open);
    }

    let path = http.map(|http| http.path.as_deref().unwrap_or("/"));
    let is_request = sandbox.model.probes == ProbeHandling::Full
        || path.is_some_and(|path| sandbox.gets_requests_for(path));
    let work = if is_request { "request" } else { "ping" };
    let header = format!("{PROBE_HEADER}: {work}\r\n");
    let timeout = Duration::from_secs(probe.timeout_seconds.unwrap_or(1).unsigned_abs().into());
    match tokio::time::timeout(timeout, upstream::get_locally(sandbox, port, &header)).await {
        Ok(Some(200..400)) => ProbeOutcome::Success,
        Ok(Some(status)) => {
            ProbeOutcome::Failure(format!("HTTP probe failed with statuscode: {status}"))
        }
        Ok(None) => connected(false),
        Err(_) => ProbeOutcome::Failure("context deadline exceeded".into()),
    }
}

fn connected(is_listening: bool) -> ProbeOutcome {
    match is_listening {
        true => ProbeOutcome::Success,
        false => ProbeOutcome::Failure("connection refused".into()),
    }
}

/// Returns how long a hook takes.
pub fn hook_duration(kind: HookKind, handler: &LifecycleHandler) -> Duration {
    match hook_time(handler) {
        Millis::ZERO if kind == HookKind::PreStop => UNKNOWN_PRE_STOP_TIME,
        time => time.duration(),
    }
}
