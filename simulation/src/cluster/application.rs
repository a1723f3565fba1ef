//! The models of an application and of a load generator. Both speak real HTTP.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use trireme_chaos::{Action, Fault};
use trireme_proxy::net::{Accepted, Stream};
use trireme_scenario::{Application, Target};

use super::mesh_invariants::{self, CALLER_HEADER};
use super::network::{APPLICATION, Sandbox};
use crate::scenarios::job::Suite;

/// The 99th percentile of the standard normal distribution.
const Z_99: f64 = 2.326;
/// A client reads this much of a response.
const HEAD_BYTES: usize = 512;
const MAX_LATENCY_S: f64 = 86_400.0;

struct Server {
    sandbox: Rc<Sandbox>,
    workload: String,
    model: Application,
    calls: Vec<Upstream>,
    slots: Semaphore,
    waiting: Cell<u32>,
}

#[derive(Clone)]
struct LocalExecutor;

impl<F: Future + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, task: F) {
        spawn_local(task);
    }
}

pub async fn serve(sandbox: Rc<Sandbox>, workload: String, terminate: CancellationToken) {
    let job = sandbox.node.world.job.clone();
    let model = job.scenario.application(&workload);
    if timeout(model.startup.duration(), terminate.cancelled())
        .await
        .is_ok()
    {
        return;
    }

    let server = Rc::new(Server {
        calls: model
            .calls
            .iter()
            .filter_map(|call| job.manifests.target(call).ok())
            .map(|target| Upstream::new(target, &sandbox))
            .collect(),
        slots: Semaphore::new(model.capacity as usize),
        waiting: Cell::new(0),
        sandbox,
        workload,
        model,
    });

    let mut listener = server.sandbox.listen(APPLICATION);
    let mut connections = JoinSet::new();
    let closing = CancellationToken::new();
    let mut stop = std::pin::pin!(async {
        terminate.cancelled().await;
        sleep(server.model.shutdown.duration()).await;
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
    closing.cancel();
    connections.join_all().await;
}

impl Server {
    async fn serve_connection(self: Rc<Self>, accepted: Accepted, closing: CancellationToken) {
        let port = accepted.original.map_or(0, |address| address.port());
        let service = hyper::service::service_fn(move |request: http::Request<_>| {
            if self.sandbox.node.world.job.suite == Some(Suite::Application) {
                mesh_invariants::check_request(&self.sandbox, &self.workload, &request);
            }
            self.clone().respond(port)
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
    async fn respond(self: Rc<Self>, port: u16) -> Result<Response<Empty<Bytes>>, Infallible> {
        let faults = Fault::active(
            self.sandbox.pod().metadata.annotations.as_ref(),
            trireme_client::now(),
        );
        let fault = faults
            .into_iter()
            .find_map(|(_, fault)| match fault.action {
                Action::Http(http) if http.port == port => Some(http),
                _ => None,
            });
        if let Some(fault) = &fault {
            sleep(fault.delay).await;
        }
        // Like most servers, the application finishes a request even if its client has given up.
        let status = spawn_local(self.handle())
            .await
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = Response::new(Empty::new());
        *response.status_mut() = fault
            .and_then(|fault| fault.replace_code.try_into().ok())
            .unwrap_or(status);
        Ok(response)
    }

    async fn handle(self: Rc<Self>) -> StatusCode {
        if self.slots.available_permits() == 0 {
            let recorder = &self.sandbox.node.world.recorder;
            recorder.borrow_mut().record_queued_request(&self.workload);
            if self.waiting.get() >= self.model.queue {
                return StatusCode::SERVICE_UNAVAILABLE;
            }
        }

        self.waiting.update(|count| count + 1);
        let _slot = self.slots.acquire().await;
        self.waiting.update(|count| count - 1);
        sleep(latency(&self.model)).await;
        if rand::random_bool(self.model.error_rate.0 / 100.0) {
            return StatusCode::INTERNAL_SERVER_ERROR;
        }

        for upstream in &self.calls {
            let status = upstream
                .get(&self.sandbox, self.model.timeout.duration())
                .await;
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

/// A client of one Service.
struct Upstream {
    target: Target,
    request: String,
    /// Only connections to the pod's own proxy are reused, because that proxy balances each request.
    idle: RefCell<Vec<Stream>>,
}

impl Upstream {
    fn new(target: Target, from: &Sandbox) -> Upstream {
        let pod = from.pod();
        let account = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.service_account_name.as_ref())
            .filter(|_| from.node.world.job.suite.is_some());
        let caller = pod
            .metadata
            .namespace
            .as_ref()
            .zip(account)
            .map(|(namespace, account)| {
                format!("{CALLER_HEADER}: spiffe://cluster.local/ns/{namespace}/sa/{account}\r\n")
            });
        let Target {
            host, port, path, ..
        } = &target;
        Upstream {
            request: format!(
                "GET {path} HTTP/1.1\r\nhost: {host}:{port}\r\n{}\r\n",
                caller.unwrap_or_default()
            ),
            target,
            idle: RefCell::default(),
        }
    }

    /// Returns the response's status, or `None` if there is none in time.
    async fn get(&self, from: &Sandbox, limit: Duration) -> Option<u16> {
        timeout(limit, self.exchange(from)).await.ok().flatten()
    }

    async fn exchange(&self, from: &Sandbox) -> Option<u16> {
        let mut idle = self.idle.borrow_mut().pop();
        // Writing to a closed pipe fails at once.
        if let Some(stream) = &mut idle
            && stream.write_all(self.request.as_bytes()).await.is_err()
        {
            idle = None;
        }

        let mut stream = match idle {
            Some(stream) => stream,
            None => {
                let mut stream = from
                    .connect(&self.target.host, self.target.port)
                    .await
                    .ok()?;
                stream.write_all(self.request.as_bytes()).await.ok()?;
                stream
            }
        };
        let mut head = Vec::with_capacity(HEAD_BYTES);
        stream.read_buf(&mut head).await.ok()?;

        let head = String::from_utf8_lossy(&head);
        if head.ends_with("\r\n\r\n")
            && head.contains("server: envoy")
            && head.contains("content-length: 0")
            && !head.contains("connection: close")
        {
            self.idle.borrow_mut().push(stream);
        }
        head.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()
    }
}

/// Sends the requests of one entry of the scenario's load at a fixed rate, like `cli/hello/load.rs`.
pub async fn generate_load(sandbox: Rc<Sandbox>, index: usize) -> Option<Infallible> {
    let job = &sandbox.node.world.job;
    let load = job.scenario.load.get(index)?;
    let upstream = Rc::new(Upstream::new(
        job.manifests.target(&load.service).ok()?,
        &sandbox,
    ));
    let limit = load.timeout.duration();
    let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / load.rate));
    loop {
        ticks.tick().await;
        let sandbox = sandbox.clone();
        let upstream = upstream.clone();
        let start = Instant::now();
        spawn_local(async move {
            let status = upstream.get(&sandbox, limit).await;
            sandbox.node.world.recorder.borrow_mut().record_request(
                &upstream.target.service,
                status,
                start.elapsed().min(limit),
            );
        });
    }
}
