//! The model of an application. It speaks real HTTP.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use trireme_chaos::{Action, Fault};
use trireme_model::ambient::PROXY_CONTAINER;
use trireme_node_lifecycle::containers;
use trireme_proxy::net::Accepted;
use trireme_scenario::{Application, FaultType, Millis, ProbeHandling, SymptomKind};

use super::cgroup::Cgroup;
use super::mesh_invariants;
use super::network::{APPLICATION, Sandbox};
use super::topology::node_host;
use super::upstream::{PROBE_HEADER, Upstream};
use crate::connection::LocalExecutor;
use crate::scenarios::job::Suite;

/// The 99th percentile of the standard normal distribution.
const Z_99: f64 = 2.326;
const MAX_LATENCY_S: f64 = 86_400.0;

struct Server {
    sandbox: Rc<Sandbox>,
    cgroup: Rc<Cgroup>,
    calls: Vec<Upstream>,
    slots: Semaphore,
    waiting: Cell<u32>,
}

/// The types of requests.
#[derive(Clone, Copy, PartialEq)]
enum Work {
    Request,
    /// A probe that does the work of a request.
    Probe,
    /// A probe that only waits for its turn.
    Ping,
}

pub async fn serve(sandbox: Rc<Sandbox>, cgroup: Rc<Cgroup>, terminate: CancellationToken) {
    let model = &sandbox.model;
    let targets = model
        .calls
        .iter()
        .filter_map(|call| sandbox.node.world.job.manifests.target(call).ok());
    let server = Rc::new(Server {
        calls: targets
            .map(|target| Upstream::new(target, &sandbox))
            .collect(),
        slots: Semaphore::new(model.capacity as usize),
        waiting: Cell::new(0),
        sandbox: sandbox.clone(),
        cgroup,
    });

    let startup = futures_util::future::join(
        wait_for_startup(&sandbox),
        server.use_cpu(model.startup_cpu),
    );
    if terminate.run_until_cancelled(startup).await.is_none() {
        return;
    }

    let mut listener = server.sandbox.listen(APPLICATION);
    let mut connections = JoinSet::new();
    let closing = CancellationToken::new();
    let mut stop = std::pin::pin!(async {
        terminate.cancelled().await;
        sleep(model.shutdown.duration()).await;
    });
    loop {
        tokio::select! {
            biased;
            () = &mut stop => break,
            Some(_) = connections.join_next() => {}
            Some(accepted) = listener.recv() => drop(connections.spawn_local(server.clone().serve_connection(accepted, closing.clone()))),
        }
    }

    drop(listener);
    if !server.has_quorum() {
        sandbox.report(SymptomKind::QuorumLost, "");
    }
    closing.cancel();
    connections.join_all().await;
}

/// Waits for the application's startup time. Before the load starts, that time matters only if a probe can restart a
/// container.
async fn wait_for_startup(sandbox: &Sandbox) {
    let world = &sandbox.node.world;
    let pod = sandbox.pod();
    let can_be_restarted = containers(&pod)
        .iter()
        .map(|entry| &entry.container)
        .filter(|container| container.name != PROXY_CONTAINER)
        .any(|container| container.liveness_probe.is_some() || container.startup_probe.is_some());
    if can_be_restarted || world.has_started.is_cancelled() || world.job.suite.is_some() {
        sleep(sandbox.model.startup.duration()).await;
    }
}

impl Server {
    async fn serve_connection(self: Rc<Self>, accepted: Accepted, closing: CancellationToken) {
        let port = accepted.original.map_or(0, |address| address.port());
        let service = hyper::service::service_fn(move |request: http::Request<_>| {
            if self.sandbox.node.world.job.suite == Some(Suite::Application) {
                mesh_invariants::check_request(&self.sandbox, &request);
            }
            let work = match request.headers().get(PROBE_HEADER) {
                None => Work::Request,
                Some(value) if value == "ping" => Work::Ping,
                Some(_) => Work::Probe,
            };
            self.clone().respond(port, work)
        });
        let builder = hyper_util::server::conn::auto::Builder::new(LocalExecutor);
        let mut connection =
            std::pin::pin!(builder.serve_connection(TokioIo::new(accepted.stream), service));
        if closing.run_until_cancelled(&mut connection).await.is_none() {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        }
    }

    /// Applies the pod's HTTPChaos, as the node does in front of a real application.
    async fn respond(self: Rc<Self>, port: u16, work: Work) -> Result<Response<Empty<Bytes>>, !> {
        let faults = Fault::active(
            self.sandbox.pod().metadata.annotations.as_ref(),
            trireme_client::now(),
        );
        let fault = faults
            .into_iter()
            .find_map(|(_, fault)| match fault.action {
                Action::Http(http) if http.port == port && work == Work::Request => Some(http),
                _ => None,
            });
        if let Some(fault) = &fault {
            sleep(fault.delay).await;
        }
        // Like most servers, the application finishes a request even if its client has given up.
        let status = spawn_local(self.handle(work))
            .await
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = Response::new(Empty::new());
        *response.status_mut() = fault
            .and_then(|fault| fault.replace_code.try_into().ok())
            .unwrap_or(status);
        Ok(response)
    }

    async fn use_cpu(&self, work: Millis) {
        let millicores = self.cgroup.limits.millicores;
        let report = || {
            self.sandbox
                .report(SymptomKind::Throttled, &format!("{millicores}m"))
        };
        self.cgroup.use_cpu(work.duration(), report).await;
    }

    fn has_quorum(&self) -> bool {
        let sandbox = &self.sandbox;
        if sandbox.model.quorum == 0 {
            return true;
        }
        let world = &sandbox.node.world;
        let outages = world.outages.borrow();
        let is_reachable = |node: &str| {
            node == sandbox.node.name
                || !outages.separates(&node_host(node), &node_host(&sandbox.node.name))
        };
        let mut members = world.network.sandboxes();
        members.retain(|peer| {
            peer.workload == sandbox.workload
                && peer.is_application_listening()
                && is_reachable(&peer.node.name)
        });
        members.len() as u64 >= sandbox.model.quorum
    }

    async fn handle(self: Rc<Self>, work: Work) -> StatusCode {
        let model = &self.sandbox.model;
        let workload = &self.sandbox.workload;
        let world = &self.sandbox.node.world;
        if self.slots.available_permits() == 0 {
            world.recorder.borrow_mut().record_queued_request(workload);
            if self.waiting.get() >= model.queue {
                return StatusCode::SERVICE_UNAVAILABLE;
            }
        }

        let _memory =
            (work != Work::Ping).then(|| self.cgroup.allocate(model.memory_per_request.0));
        self.waiting.update(|count| count + 1);
        let _slot = self.slots.acquire().await;
        self.waiting.update(|count| count - 1);

        if let Some(slowdown) = world.application_fault(FaultType::Slowdown, workload) {
            sleep(slowdown.delay.duration()).await;
        }
        if work == Work::Ping {
            self.use_cpu(Millis::ZERO).await;
            return StatusCode::OK;
        }
        self.use_cpu(model.cpu).await;
        sleep(latency(model)).await;

        if (work == Work::Request || model.probes == ProbeHandling::Full) && !self.has_quorum() {
            self.sandbox.report(SymptomKind::NoQuorum, "");
            return StatusCode::SERVICE_UNAVAILABLE;
        }
        if rand::random_bool(model.error_rate.0 / 100.0) {
            return StatusCode::INTERNAL_SERVER_ERROR;
        }

        for upstream in &self.calls {
            let status = upstream.get(&self.sandbox, model.timeout.duration()).await;
            match status {
                Some(200..400) => {}
                Some(status) => return status.try_into().unwrap_or(StatusCode::BAD_GATEWAY),
                None => return StatusCode::BAD_GATEWAY,
            }
        }
        StatusCode::OK
    }
}

/// Draws from the log-normal distribution, with the Box-Muller transform.
fn latency(model: &Application) -> Duration {
    let Some(p99) = model.latency_p99 else {
        return model.latency.duration();
    };
    let normal = (-2.0 * (1.0 - rand::random::<f64>()).ln()).sqrt()
        * (std::f64::consts::TAU * rand::random::<f64>()).cos();
    let factor = (p99.0 as f64 / model.latency.0 as f64).powf(normal / Z_99);
    Duration::from_secs_f64((model.latency.duration().as_secs_f64() * factor).min(MAX_LATENCY_S))
}
