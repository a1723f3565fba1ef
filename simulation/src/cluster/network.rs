//! The pod network: addresses, connections and the redirection to a pod's proxy.
//!
//! A connection between pods is a simulated TCP connection between their nodes, which starts with the pods' addresses.
//! A connection inside a pod is a pipe.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use trireme_proxy::net::{Accepted, Stream};

use super::enrollment;
use super::node::Node;
use super::topology::node_host;
use crate::proxies::proxy::Instance;
use crate::sim::{self, TcpListener, TcpStream};

/// The listener of the application, which accepts connections to any port.
pub const APPLICATION: u16 = 0;
const OUTBOUND_PORT: u16 = 15001;
const INBOUND_PORT: u16 = 15006;
const OVERLAY_PORT: u16 = 4789;
/// Addresses are not reused. They start above the Service CIDR, so there are enough for any run.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 1);
const PIPE_BYTES: usize = 64 << 10;

/// The address of the node, and the sandbox, of every pod address that was assigned.
#[derive(Default)]
pub struct PodNetwork(RefCell<BTreeMap<Ipv4Addr, (IpAddr, Weak<Sandbox>)>>);

impl PodNetwork {
    pub fn sandbox(&self, ip: Ipv4Addr) -> Option<Rc<Sandbox>> {
        self.0.borrow().get(&ip)?.1.upgrade()
    }

    pub fn sandboxes(&self) -> Vec<Rc<Sandbox>> {
        self.0
            .borrow()
            .values()
            .filter_map(|(_, sandbox)| sandbox.upgrade())
            .collect()
    }
}

/// A pod's network namespace.
pub struct Sandbox {
    pub node: Rc<Node>,
    pub ip: Ipv4Addr,
    pub proxy: RefCell<Weak<Instance>>,
    pub pod: RefCell<Arc<Pod>>,
    is_meshed: bool,
    listeners: RefCell<BTreeMap<u16, mpsc::UnboundedSender<Accepted>>>,
}

impl Sandbox {
    pub fn new(node: Rc<Node>, pod: Arc<Pod>) -> Rc<Sandbox> {
        let mut all = node.world.network.0.borrow_mut();
        let ip = Ipv4Addr::from(FIRST_ADDRESS.to_bits() + all.len() as u32);
        let is_meshed = enrollment::is_meshed(&pod);
        let sandbox = Rc::new(Sandbox {
            node: node.clone(),
            ip,
            proxy: RefCell::default(),
            pod: RefCell::new(pod),
            is_meshed,
            listeners: RefCell::default(),
        });
        all.insert(
            ip,
            (sim::lookup(&node_host(&node.name)), Rc::downgrade(&sandbox)),
        );
        sandbox
    }

    pub fn pod(&self) -> Arc<Pod> {
        self.pod.borrow().clone()
    }

    /// Listens until the receiver is dropped.
    pub fn listen(&self, port: u16) -> mpsc::UnboundedReceiver<Accepted> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.listeners.borrow_mut().insert(port, sender);
        receiver
    }

    fn listener(&self, port: u16) -> io::Result<mpsc::UnboundedSender<Accepted>> {
        let open = self
            .listeners
            .borrow()
            .get(&port)
            .filter(|sender| !sender.is_closed())
            .cloned();
        open.ok_or(ErrorKind::ConnectionRefused.into())
    }

    pub fn is_application_listening(&self) -> bool {
        self.listener(APPLICATION).is_ok()
    }

    fn inbound_port(&self) -> u16 {
        if self.is_meshed {
            INBOUND_PORT
        } else {
            APPLICATION
        }
    }

    fn deliver(
        &self,
        port: u16,
        stream: Stream,
        from: Ipv4Addr,
        to: SocketAddrV4,
    ) -> io::Result<()> {
        let accepted = Accepted {
            stream,
            peer: (from, rand::random_range(32768..60999)).into(),
            local: (self.ip, port).into(),
            original: Some(to.into()),
        };
        self.listener(port)?
            .send(accepted)
            .map_err(|_| ErrorKind::ConnectionRefused.into())
    }

    /// Connects to a listener of this pod.
    pub fn connect_locally(&self, port: u16, to: SocketAddrV4) -> io::Result<Stream> {
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        self.deliver(port, Box::new(far), self.ip, to)?;
        Ok(Box::new(near))
    }

    /// Connects as the application does: by a Service's name, and through the proxy if the pod has one.
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<Stream> {
        let to = SocketAddrV4::new(
            self.node
                .services
                .borrow()
                .resolve(host)
                .ok_or(ErrorKind::NotFound)?,
            port,
        );
        match self.is_meshed {
            true => self.connect_locally(OUTBOUND_PORT, to),
            false => self.connect_directly(to).await,
        }
    }

    pub async fn connect_directly(&self, to: SocketAddrV4) -> io::Result<Stream> {
        let network = &self.node.world.network;
        let to = self
            .node
            .translate(to)
            .ok_or(ErrorKind::ConnectionRefused)?;
        let node = network
            .0
            .borrow()
            .get(to.ip())
            .ok_or(ErrorKind::NetworkUnreachable)?
            .0;

        let mut stream = TcpStream::connect(SocketAddr::new(node, OVERLAY_PORT)).await?;
        let peer = network
            .sandbox(*to.ip())
            .ok_or(ErrorKind::HostUnreachable)?;
        peer.listener(peer.inbound_port())?;
        stream
            .write_all(
                &[
                    &self.ip.octets()[..],
                    &to.ip().octets(),
                    &to.port().to_be_bytes(),
                ]
                .concat(),
            )
            .await?;
        Ok(Box::new(stream))
    }
}

/// Passes the connections that reach a node to its pods.
pub async fn serve(node: Rc<Node>) -> io::Result<()> {
    let listener = TcpListener::bind(OVERLAY_PORT)?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let node = node.clone();
        tokio::task::spawn_local(async move {
            let from = stream.read_u32().await?;
            let to = stream.read_u32().await?;
            let port = stream.read_u16().await?;
            let pod = node
                .world
                .network
                .sandbox(to.into())
                .ok_or(ErrorKind::HostUnreachable)?;
            pod.deliver(
                pod.inbound_port(),
                Box::new(stream),
                from.into(),
                SocketAddrV4::new(to.into(), port),
            )
        });
    }
}
