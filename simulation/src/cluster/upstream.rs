//! The HTTP client of applications, load generators and probes.

use std::cell::RefCell;
use std::net::SocketAddrV4;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use trireme_proxy::net::Stream;
use trireme_scenario::Target;

use super::mesh_invariants::CALLER_HEADER;
use super::network::{APPLICATION, Sandbox};
use crate::scenarios::{api, pods};

/// Marks a probe. Its value is `request` if the application handles it like one, and otherwise `ping`.
pub const PROBE_HEADER: &str = "x-probe";
/// A client reads this much of a response.
const HEAD_BYTES: usize = 512;

/// Sends a request to a pod's application from its own node, which bypasses the proxy. Returns the response's status.
pub async fn get_locally(sandbox: &Sandbox, port: u16, headers: &str) -> Option<u16> {
    let mut stream = sandbox
        .connect_locally(APPLICATION, SocketAddrV4::new(sandbox.ip, port))
        .ok()?;
    stream
        .write_all(format!("GET / HTTP/1.1\r\nhost: pod\r\n{headers}\r\n").as_bytes())
        .await
        .ok()?;
    status(&read_head(&mut stream).await?)
}

async fn read_head(stream: &mut Stream) -> Option<String> {
    let mut head = Vec::with_capacity(HEAD_BYTES);
    stream.read_buf(&mut head).await.ok()?;
    Some(String::from_utf8_lossy(&head).into_owned())
}

fn status(head: &str) -> Option<u16> {
    head.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()
}

/// Returns true for a Service that routes to hosts outside the cluster.
fn is_external(service: Service) -> bool {
    let spec = service.spec.unwrap_or_default();
    spec.selector.is_none() || spec.type_.as_deref() == Some("ExternalName")
}

/// A client of one Service.
pub struct Upstream {
    is_external: bool,
    /// If true, a request fails if a NetworkPolicy drops DNS queries.
    needs_dns: bool,
    pub target: Target,
    request: String,
    /// Only connections to a proxy are reused, because it balances each request.
    idle: RefCell<Vec<Stream>>,
}

impl Upstream {
    pub fn new(target: Target, from: &Sandbox) -> Upstream {
        let job = &from.node.world.job;
        let Target {
            host, port, path, ..
        } = &target;
        let mut head = match &target.route_host {
            Some(route_host) => format!("GET {path} HTTP/1.1\r\nhost: {route_host}\r\n"),
            None => format!("GET {path} HTTP/1.1\r\nhost: {host}:{port}\r\n"),
        };
        let pod = from.pod();
        if job.suite.is_some()
            && let Some(account) = pods::service_account(&pod)
        {
            let namespace = pods::namespace(&pod);
            head +=
                &format!("{CALLER_HEADER}: spiffe://cluster.local/ns/{namespace}/sa/{account}\r\n");
        }

        let service = job.manifests.object("Service", &target.service);
        Upstream {
            is_external: service.and_then(api::decode).is_some_and(is_external),
            request: head + "\r\n",
            target,
            needs_dns: true,
            idle: RefCell::default(),
        }
    }

    /// Returns a client whose requests need no DNS, and cause no work in the Service's pods.
    pub fn ping(target: Target, from: &Sandbox) -> Upstream {
        let upstream = Upstream::new(target, from);
        let head = upstream.request.trim_end();
        Upstream {
            request: format!("{head}\r\n{PROBE_HEADER}: ping\r\n\r\n"),
            needs_dns: false,
            ..upstream
        }
    }

    /// Returns the response's status, or `None` if there is none in time.
    pub async fn get(&self, from: &Sandbox, limit: Duration) -> Option<u16> {
        timeout(limit, self.exchange(from)).await.ok().flatten()
    }

    async fn exchange(&self, from: &Sandbox) -> Option<u16> {
        if self.needs_dns && !from.can_resolve_names() {
            return None;
        }
        if self.is_external {
            return Some(200);
        }

        let mut stream = self.send(from).await?;
        let head = read_head(&mut stream).await?;
        if head.ends_with("\r\n\r\n")
            && head.contains("server: envoy")
            && head.contains("content-length: 0")
            && !head.contains("connection: close")
        {
            self.idle.borrow_mut().push(stream);
        }
        status(&head)
    }

    /// Sends the request on an idle connection, or else on a new one.
    async fn send(&self, from: &Sandbox) -> Option<Stream> {
        let idle = self.idle.borrow_mut().pop();
        // Writing to a closed pipe fails at once.
        if let Some(mut stream) = idle
            && stream.write_all(self.request.as_bytes()).await.is_ok()
        {
            return Some(stream);
        }

        let Target { host, port, .. } = &self.target;
        let mut stream = from.connect(host, *port).await.ok()?;
        stream.write_all(self.request.as_bytes()).await.ok()?;
        Some(stream)
    }
}
