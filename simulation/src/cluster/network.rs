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
use trireme_agent::portable::Protocol;
use trireme_model::ambient::PROXY_CONTAINER;
use trireme_model::meta;
use trireme_proxy::net::{Accepted, Stream};
use trireme_scenario::{Application, OutsideClient, SymptomKind};

use super::cgroup::Cgroup;
use super::enrollment;
use super::node::Node;
use super::policies::{Denial, Peer};
use super::topology::{LOAD_NODE, node_host};
use crate::proxies::proxy::Instance;
use crate::scenarios::load::LOAD_LABEL;
use crate::sim::{self, TcpListener, TcpStream};

/// The listener of the application, which accepts connections to all of its ports.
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

    fn node_of(&self, ip: Ipv4Addr) -> Option<IpAddr> {
        self.0.borrow().get(&ip).map(|(node, _)| *node)
    }

    pub fn sandboxes(&self) -> Vec<Rc<Sandbox>> {
        self.0
            .borrow()
            .values()
            .filter_map(|(_, sandbox)| sandbox.upgrade())
            .collect()
    }
}

/// The purpose of a pod.
#[derive(Clone, Copy, PartialEq)]
pub enum Role {
    Application,
    /// A load pod, with the index of its first entry in the scenario's load.
    Load(usize),
    /// The gateway that serves all entry points.
    Gateway,
}

/// A pod's network namespace, and the model of the program in it.
pub struct Sandbox {
    pub node: Rc<Node>,
    pub ip: Ipv4Addr,
    pub proxy: RefCell<Weak<Instance>>,
    pub pod: RefCell<Arc<Pod>>,
    pub role: Role,
    /// The ID of the pod's workload, Job or CronJob. It is empty if there is none.
    pub workload: String,
    pub model: Application,
    /// The resources of the main container, while it runs.
    pub cgroup: RefCell<Weak<Cgroup>>,
    pub peer: Peer,
    is_meshed: bool,
    listeners: RefCell<BTreeMap<u16, mpsc::UnboundedSender<Accepted>>>,
}

impl Sandbox {
    pub fn new(node: Rc<Node>, pod: Arc<Pod>) -> Rc<Sandbox> {
        let mut all = node.world.network.0.borrow_mut();
        let ip = Ipv4Addr::from(FIRST_ADDRESS.to_bits() + all.len() as u32);
        let is_meshed = enrollment::is_meshed(&pod);
        let object = serde_json::json!(*pod);
        let (role, stands_for) =
            match meta::label(&object, LOAD_LABEL).and_then(|index| index.parse().ok()) {
                Some(index) => (Role::Load(index), Some(OutsideClient::Load)),
                None if node.name == LOAD_NODE => (Role::Gateway, Some(OutsideClient::Gateway)),
                None => (Role::Application, None),
            };
        let job = &node.world.job;
        let workload = job.manifests.workload_of(&object).unwrap_or_default();

        let sandbox = Rc::new(Sandbox {
            role,
            model: job.scenario.application(&workload),
            workload,
            cgroup: RefCell::default(),
            peer: Peer::new(ip, &object, stands_for),
            node: node.clone(),
            ip,
            proxy: RefCell::default(),
            pod: RefCell::new(pod),
            is_meshed,
            listeners: RefCell::default(),
        });
        let node_ip = sim::lookup(&node_host(&node.name));
        all.insert(ip, (node_ip, Rc::downgrade(&sandbox)));
        sandbox
    }

    pub fn pod(&self) -> Arc<Pod> {
        self.pod.borrow().clone()
    }

    /// Records a symptom of the pod's workload.
    pub fn report(&self, kind: SymptomKind, message: &str) {
        let mut recorder = self.node.world.recorder.borrow_mut();
        recorder.timeline.add_symptom(&self.workload, kind, message);
    }

    /// Returns true for the modelled container. By default, that is the first one that is not the proxy.
    pub fn is_main(&self, container: &str) -> bool {
        let pod = self.pod.borrow();
        let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
        let main = containers
            .filter(|candidate| candidate.name != PROXY_CONTAINER)
            .min_by_key(|candidate| candidate.name != self.model.container);
        main.is_some_and(|main| main.name == container)
    }

    pub fn is_batch(&self) -> bool {
        self.pod
            .borrow()
            .spec
            .as_ref()
            .is_some_and(|spec| spec.restart_policy.as_deref() != Some("Always"))
    }

    pub fn is_proxy_ready(&self) -> bool {
        self.proxy
            .borrow()
            .upgrade()
            .is_some_and(|instance| instance.shared.is_ready())
    }

    pub fn has_port(&self, port: u16) -> bool {
        self.model.ports.is_empty() || self.model.ports.contains(&port)
    }

    /// Returns true if the load or a call requests this path from the pod's workload.
    pub fn gets_requests_for(&self, path: &str) -> bool {
        let paths = self.node.world.request_paths.get(&self.workload);
        paths.is_some_and(|paths| paths.contains(path))
    }

    /// Returns false, and records that, if a NetworkPolicy drops the pod's DNS queries.
    pub fn can_resolve_names(&self) -> bool {
        let is_allowed = self.node.world.policies.allows_dns(&self.peer);
        if !is_allowed {
            let message = format!("the DNS queries of {}", self.workload);
            self.report(SymptomKind::DnsDenied, &message);
        }
        is_allowed
    }

    /// Never returns if a NetworkPolicy drops a connection to `server`.
    async fn pass_policies(&self, server: &Sandbox, port: u16) {
        let policies = &self.node.world.policies;
        let Some(denial) = policies.denial(&self.peer, &server.peer, Protocol::Tcp, port) else {
            return;
        };
        let client = match self.role {
            Role::Application => &self.workload,
            Role::Load(_) => "any client",
            Role::Gateway => "the ingress controller",
        };
        let connection = trireme_scenario::Connection {
            client: client.to_owned(),
            server: server.workload.clone(),
            port,
        };
        let message = connection.to_string();
        match denial {
            Denial::Client => self.report(SymptomKind::EgressDenied(connection), &message),
            Denial::Server => server.report(SymptomKind::IngressDenied(connection), &message),
        }
        std::future::pending().await
    }

    /// Listens until the receiver is dropped.
    pub fn listen(&self, port: u16) -> mpsc::UnboundedReceiver<Accepted> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.listeners.borrow_mut().insert(port, sender);
        receiver
    }

    fn listener(&self, port: u16) -> io::Result<mpsc::UnboundedSender<Accepted>> {
        match self.listeners.borrow().get(&port) {
            Some(sender) if !sender.is_closed() => Ok(sender.clone()),
            _ => Err(ErrorKind::ConnectionRefused.into()),
        }
    }

    pub fn is_application_listening(&self) -> bool {
        self.listener(APPLICATION).is_ok()
    }

    /// Returns the listener that gets the connections from other pods to a port.
    fn inbound_port(&self, port: u16) -> u16 {
        if self.role == Role::Gateway {
            port
        } else if self.is_meshed {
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
        if port == APPLICATION && !self.has_port(to.port()) {
            return Err(ErrorKind::ConnectionRefused.into());
        }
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
        let resolved = self.node.services.borrow().resolve(host, port);
        let to = resolved.ok_or(ErrorKind::NotFound)?;
        match self.is_meshed {
            true => self.connect_locally(OUTBOUND_PORT, to),
            false => self.connect_directly(to).await,
        }
    }

    pub async fn connect_directly(&self, to: SocketAddrV4) -> io::Result<Stream> {
        let network = &self.node.world.network;
        let node = self.node.object.borrow().clone();
        let endpoint = self.node.services.borrow().translate(node.as_deref(), to);
        let to = endpoint.ok_or(ErrorKind::ConnectionRefused)?;
        let peer_node = network
            .node_of(*to.ip())
            .ok_or(ErrorKind::NetworkUnreachable)?;

        let mut stream = TcpStream::connect(SocketAddr::new(peer_node, OVERLAY_PORT)).await?;
        let peer = network
            .sandbox(*to.ip())
            .ok_or(ErrorKind::HostUnreachable)?;
        self.pass_policies(&peer, to.port()).await;
        peer.listener(peer.inbound_port(to.port()))?;

        let mut header = [self.ip.octets(), to.ip().octets()].concat();
        header.extend(to.port().to_be_bytes());
        stream.write_all(&header).await?;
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
            let from = Ipv4Addr::from(stream.read_u32().await?);
            let to = SocketAddrV4::new(stream.read_u32().await?.into(), stream.read_u16().await?);
            let pod = node.world.network.sandbox(*to.ip());
            let pod = pod.ok_or(ErrorKind::HostUnreachable)?;
            pod.deliver(pod.inbound_port(to.port()), Box::new(stream), from, to)
        });
    }
}
