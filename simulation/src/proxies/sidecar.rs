//! A pod with a sidecar: the real proxy, an application that calls and serves other pods, and the traffic interception
//! between the two. Everything seen by the application or on the wire is checked immediately.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use trireme_check::mtls::{self, Observation};
use trireme_proxy::identity::Identity;
use trireme_proxy::net::{
    Accepted, ConnectOptions, ListenOptions, Listener, Local, Net, Resolved, Stream,
};
use trireme_proxy_xds::NodeType;

use super::net::{Ports, SimulatedNet};
use super::objects::host;
use super::plan::SERVERS;
use super::proxy::{self, OUTBOUND_PORT};
use super::record::Record;
use super::server;
use super::topology::{NAMESPACE, PORT, SERVICE_ADDRESS};
use super::wire::Http1Connection;
use crate::sim::{Exit, TcpStream};

/// The names of the simulation's service accounts. Each has a Service of the same name. Both accounts are in one
/// namespace, so their SPIFFE identities differ only in the service account name.
pub const ACCOUNTS: [&str; 2] = ["web", "bank"];
pub const APPLICATION_PORT: u16 = 8_080;
const INBOUND_PORT: u16 = 15_006;
/// Maximum pause between two requests that a pod's application sends to other pods.
const THINK_MS: u64 = 800;
/// Timeout for one request to a pod's application.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks of a sidecar's certificate. A plaintext client also waits this long between its requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum remaining lifetime of a one-minute certificate when there are no faults. A proxy should renew its
/// certificate after half of the lifetime. As a fallback, a server triggers a renewal by closing the xDS stream after
/// two thirds of the lifetime, when 20 s remain. This minimum is above 20 s, so that the check fails if the proxy
/// relies on the fallback.
const MIN_REMAINING_LIFETIME: Duration = Duration::from_secs(25);
const PIPE_BYTES: usize = 16 << 10;

/// The state that is used to check the mTLS properties. All pods of a simulation share it.
#[derive(Default)]
pub struct Monitor {
    pub record: Record,
    /// True while no faults are injected. During that time, every request between pods must succeed.
    pub fault_free: Cell<bool>,
    /// True while plaintext requests are still allowed.
    pub permissive: Cell<bool>,
    /// Number of plaintext requests that reached an application.
    pub plaintext: Cell<u64>,
    pub succeeded: Cell<u64>,
    pub handshakes: Cell<u64>,
}

impl Monitor {
    fn check(&self, observation: Observation<'_>) {
        if let Some(violation) = mtls::violation(observation) {
            self.record.violation(violation);
        }
    }
}

#[derive(Clone)]
pub struct Pod {
    pub name: String,
    pub account: &'static str,
    pub address: IpAddr,
    pub seed: u64,
    pub monitor: Rc<Monitor>,
}

fn identity(account: &str) -> String {
    format!("spiffe://cluster.local/ns/{NAMESPACE}/sa/{account}")
}

/// Sends a request and returns the response's status line and body. Every request carries a forged
/// `x-forwarded-client-cert` header.
async fn call(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    caller: Option<&str>,
    service: &str,
) -> io::Result<String> {
    let caller = caller
        .map(|account| format!("x-caller: {}\r\n", identity(account)))
        .unwrap_or_default();
    let host = host(service);
    let target = identity(service);
    let forged = identity("admin");
    let request = format!(
        "GET / HTTP/1.1\r\nhost: {host}\r\n{caller}x-for: {target}\r\nx-forwarded-client-cert: URI={forged}\r\n\r\n"
    );
    let mut connection = Http1Connection::new(stream);
    connection.write(&request).await?;
    let head = connection
        .head()
        .await?
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    let body = connection.body(&head).await?;
    Ok(format!("{} {body}", head.first_line))
}

/// A plaintext client without a sidecar, which tries every pod in turn.
pub async fn plaintext_client(pods: Vec<IpAddr>) -> Exit {
    for address in pods.into_iter().cycle() {
        let attempt = async {
            let stream = TcpStream::connect(SocketAddr::new(address, INBOUND_PORT)).await?;
            call(stream, None, ACCOUNTS[0]).await
        };
        // Ignore the result. If the plaintext request reaches an application, that application reports the request to
        // the monitor.
        let _ = timeout(CALL_TIMEOUT, attempt).await;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// A plaintext client without a sidecar, which keeps its connection to a pod open for as long as it gets responses.
pub async fn persistent_plaintext_client(pod: IpAddr) -> Exit {
    loop {
        let connected = TcpStream::connect(SocketAddr::new(pod, INBOUND_PORT));
        if let Ok(Ok(mut stream)) = timeout(CALL_TIMEOUT, connected).await {
            while let Ok(Ok(_)) = timeout(CALL_TIMEOUT, call(&mut stream, None, ACCOUNTS[0])).await
            {
                sleep(POLL_INTERVAL).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

impl Pod {
    pub async fn run(self) -> Exit {
        let shared = proxy::new_shared(self.seed);
        let ports = Ports::new(self.seed, SocketAddr::new(self.address, APPLICATION_PORT));
        let net = Rc::new(Intercepted {
            pod: self.clone(),
            outside: ports.net(0),
        });
        let mut servers = server::addresses();
        servers.rotate_left((self.seed % SERVERS) as usize);
        let node = proxy::node_of(&self.name, self.account, NodeType::Sidecar, self.address);
        proxy::spawn_xds_client(&shared, net.clone(), servers, node);
        proxy::spawn_worker(&shared, net);

        let Pod { name, monitor, .. } = &self;
        loop {
            sleep(POLL_INTERVAL).await;
            let fault_free = monitor.fault_free.get();
            match Identity::current(&shared) {
                Some(local) if fault_free && local.remaining_lifetime < MIN_REMAINING_LIFETIME => {
                    let message = format!("the certificate of {name} was not renewed in time");
                    monitor.record.violation(message);
                }
                Some(local) => monitor.check(Observation::Certificate {
                    holder: &identity(self.account),
                    names: &local.name,
                    left_ms: local.remaining_lifetime.as_millis(),
                }),
                None if fault_free => monitor
                    .record
                    .violation(format_args!("{name} has no certificate")),
                None => {}
            }
        }
    }

    async fn call_service(self, stream: DuplexStream, service: &str) {
        let Pod { name, monitor, .. } = &self;
        let was_fault_free = monitor.fault_free.get();
        match timeout(CALL_TIMEOUT, call(stream, Some(self.account), service)).await {
            Ok(Ok(response)) if response.starts_with("HTTP/1.1 200") => {
                monitor.succeeded.update(|count| count + 1);
            }
            other if was_fault_free && monitor.fault_free.get() => {
                monitor.record.violation(format_args!(
                    "a call from {name} to {service} failed without any fault: {other:?}"
                ));
            }
            other => monitor
                .record
                .note(name, format_args!("{service}: {other:?}")),
        }
    }

    async fn serve_application(self, stream: DuplexStream) -> io::Result<()> {
        let mut connection = Http1Connection::new(stream);
        while let Some(head) = connection.head().await? {
            let forwarded = head
                .get("x-forwarded-client-cert")
                .and_then(|value| value.rsplit_once("URI="));
            self.monitor.check(Observation::Request {
                caller: head.get("x-caller"),
                forwarded: forwarded.map(|(_, uri)| uri),
                meant_for: head.get("x-for").unwrap_or_default(),
                reached: &identity(self.account),
                permissive: self.monitor.permissive.get(),
            });
            if head.get("x-caller").is_none() {
                self.monitor.plaintext.update(|count| count + 1);
            }
            let response = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
            connection.write(response).await?;
        }
        Ok(())
    }

    async fn tap_connection(self, mut near: DuplexStream, mut far: TcpStream) -> io::Result<()> {
        let first_byte = near.read_u8().await?;
        self.monitor.check(Observation::Wire {
            from: &self.name,
            first_byte,
        });
        self.monitor.handshakes.update(|count| count + 1);
        far.write_u8(first_byte).await?;
        tokio::io::copy_bidirectional(&mut near, &mut far).await?;
        Ok(())
    }
}

/// The network of a sidecar, with traffic interception.
struct Intercepted {
    pod: Pod,
    outside: SimulatedNet,
}

impl Net for Intercepted {
    fn listen(
        &self,
        address: SocketAddr,
        options: ListenOptions,
    ) -> Local<'_, io::Result<Box<dyn Listener>>> {
        if address.port() != OUTBOUND_PORT {
            return self.outside.listen(address, options);
        }
        let calls = Calls {
            pod: self.pod.clone(),
            random: RefCell::new(ChaCha8Rng::seed_from_u64(self.pod.seed)),
        };
        Box::pin(async move { Ok(Box::new(calls) as Box<dyn Listener>) })
    }

    fn connect(
        &self,
        address: SocketAddr,
        options: ConnectOptions,
    ) -> Local<'_, io::Result<Stream>> {
        if address.port() != APPLICATION_PORT {
            return self.outside.connect(address, options);
        }
        Box::pin(async move {
            let (local, other) = tokio::io::duplex(PIPE_BYTES);
            // The proxy sets a source address only when it connects to the application in its own pod, so a source
            // address identifies such a connection.
            if options.source.is_some() {
                spawn_local(self.pod.clone().serve_application(other));
            } else {
                let far = TcpStream::connect(SocketAddr::new(address.ip(), INBOUND_PORT)).await?;
                spawn_local(self.pod.clone().tap_connection(other, far));
            }
            Ok(Box::new(local) as Stream)
        })
    }

    fn resolve<'a>(&'a self, name: &'a str) -> Local<'a, io::Result<Resolved>> {
        self.outside.resolve(name)
    }
}

/// A simulated listener for a sidecar's outbound port. Each accepted connection carries a request from the pod's
/// application, as if the connection had been intercepted.
struct Calls {
    pod: Pod,
    random: RefCell<ChaCha8Rng>,
}

impl Listener for Calls {
    fn local(&self) -> io::Result<SocketAddr> {
        Ok(SocketAddr::new(self.pod.address, OUTBOUND_PORT))
    }

    fn accept(&self) -> Local<'_, io::Result<Accepted>> {
        let mut random = self.random.borrow_mut();
        let think_ms = random.random_range(1..=THINK_MS);
        let service = ACCOUNTS.choose(&mut *random).copied().unwrap_or_default();
        Box::pin(async move {
            sleep(Duration::from_millis(think_ms)).await;
            let (local, other) = tokio::io::duplex(PIPE_BYTES);
            spawn_local(self.pod.clone().call_service(other, service));
            Ok(Accepted {
                stream: Box::new(local),
                peer: SocketAddr::new(self.pod.address, 0),
                local: self.local()?,
                original: Some(SocketAddr::from((SERVICE_ADDRESS, PORT))),
            })
        })
    }
}
