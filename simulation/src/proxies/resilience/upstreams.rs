//! Scripted upstream hosts of a resilience scenario. Each host is a port on the scenario's simulated machine.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::TokioIo;
use tokio::sync::oneshot;
use trireme_check::ejection::HostResult;

use crate::connection::LocalExecutor;
use crate::sim::{TcpListener, TcpStream};

/// The port of host 0. The other hosts use the following ports.
pub const FIRST_PORT: u16 = 8_000;

/// Returns the number of the host that listens on `address`.
pub fn host_of(address: SocketAddr) -> usize {
    usize::from(address.port() - FIRST_PORT)
}

/// How a host handles requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    Respond(u16),
    /// Refuses new connections, and resets requests on existing connections.
    Refuse,
    Reset,
    /// Holds each request until the scenario releases it, and then responds with status 200.
    Hold,
    /// Responds with status 503 to the first attempt of a request, and holds its retry.
    HoldRetry,
}

/// The state of all upstream hosts of a scenario.
#[derive(Default)]
pub struct Upstreams {
    /// The current behaviour of each host.
    pub behaviors: RefCell<Vec<Behavior>>,
    /// The host and result of each attempt that the scenario has not yet examined.
    pub attempts: RefCell<Vec<(usize, HostResult)>>,
    /// The IDs of all requests that have reached a host.
    seen: RefCell<BTreeSet<u64>>,
    /// A channel for releasing each held request, by request ID. It is closed if the proxy has cancelled the request.
    held: RefCell<BTreeMap<u64, oneshot::Sender<()>>>,
}

impl Upstreams {
    /// Starts `hosts` hosts that all hold their requests.
    pub fn start(hosts: usize, http2: bool) -> io::Result<Rc<Upstreams>> {
        let upstreams = Rc::new(Upstreams::default());
        upstreams.behaviors.replace(vec![Behavior::Hold; hosts]);
        for (host, port) in (0..hosts).zip(FIRST_PORT..) {
            let listener = TcpListener::bind(port)?;
            let upstreams = upstreams.clone();
            tokio::task::spawn_local(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::task::spawn_local(upstreams.clone().serve(host, stream, http2));
                }
            });
        }
        Ok(upstreams)
    }

    /// Returns true if a host is holding the request with this ID.
    pub fn holds(&self, id: u64) -> bool {
        let held = self.held.borrow();
        held.get(&id).is_some_and(|release| !release.is_closed())
    }

    /// Lets the host that is holding the request with this ID respond.
    pub fn release(&self, id: u64) {
        self.held.borrow_mut().remove(&id);
    }

    /// Returns true, and records the attempt, if the host at `address` refuses connections. A closed port would not
    /// reveal which host the proxy had selected.
    pub fn refuses(&self, address: SocketAddr) -> bool {
        let host = host_of(address);
        let refuses = self.behaviors.borrow()[host] == Behavior::Refuse;
        if refuses {
            self.attempts.borrow_mut().push((host, HostResult::Refused));
        }
        refuses
    }

    async fn serve(self: Rc<Self>, host: usize, stream: TcpStream, http2: bool) {
        let service = hyper::service::service_fn(move |request: http::Request<_>| {
            let id = request.uri().path()[1..].parse().unwrap_or_default();
            self.clone().respond(host, id)
        });
        let io = TokioIo::new(stream);
        // Connection errors are expected, because the scenarios reset and cancel requests.
        let _: hyper::Result<()> = if http2 {
            let builder = http2::Builder::new(LocalExecutor);
            builder.serve_connection(io, service).await
        } else {
            http1::Builder::new().serve_connection(io, service).await
        };
    }

    /// Handles one request. An error makes hyper close the HTTP/1.1 connection or reset the HTTP/2 stream.
    async fn respond(
        self: Rc<Self>,
        host: usize,
        id: u64,
    ) -> io::Result<http::Response<Full<Bytes>>> {
        let is_first_attempt = self.seen.borrow_mut().insert(id);
        let result = match self.behaviors.borrow()[host] {
            Behavior::Respond(status) => HostResult::Status(status),
            Behavior::Refuse | Behavior::Reset => HostResult::Reset,
            Behavior::HoldRetry if is_first_attempt => HostResult::Status(503),
            Behavior::Hold | Behavior::HoldRetry => HostResult::TimedOut,
        };
        self.attempts.borrow_mut().push((host, result));
        let status = match result {
            HostResult::Status(status) => status,
            HostResult::Refused | HostResult::Reset => {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            HostResult::TimedOut => {
                let (release, released) = oneshot::channel();
                self.held.borrow_mut().insert(id, release);
                released.await.ok();
                200
            }
        };
        let response = http::Response::builder().status(status);
        response.body(Full::from("body")).map_err(io::Error::other)
    }
}
