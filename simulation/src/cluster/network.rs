//! The pod network: addresses, Services, DNS and the redirection to a pod's proxy.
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
use rand::seq::IndexedRandom;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use trireme_client::Change;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_proxy::net::{Accepted, Stream};

use super::node::{self, Node};
use super::sidecar;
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
            .filter_map(|it| it.1.upgrade())
            .collect()
    }
}

/// A pod's network namespace.
pub struct Sandbox {
    pub node: Rc<Node>,
    pub ip: Ipv4Addr,
    pub proxy: RefCell<Weak<Instance>>,
    pod: watch::Receiver<Arc<Pod>>,
    is_meshed: bool,
    listeners: RefCell<BTreeMap<u16, mpsc::UnboundedSender<Accepted>>>,
}

impl Sandbox {
    pub fn new(node: Rc<Node>, pod: watch::Receiver<Arc<Pod>>) -> Rc<Sandbox> {
        let mut all = node.world.network.0.borrow_mut();
        let (ip, is_meshed) = (
            Ipv4Addr::from(FIRST_ADDRESS.to_bits() + all.len() as u32),
            sidecar::is_meshed(&pod.borrow()),
        );
        let sandbox = Rc::new(Sandbox {
            node: node.clone(),
            ip,
            proxy: RefCell::default(),
            pod,
            is_meshed,
            listeners: RefCell::default(),
        });
        all.insert(
            ip,
            (
                sim::lookup(&node::host(&node.name)),
                Rc::downgrade(&sandbox),
            ),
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
            .filter(|it| !it.is_closed())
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
            .services
            .borrow()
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
        let ((mut stream, _), node) = (listener.accept().await?, node.clone());
        tokio::task::spawn_local(async move {
            let (from, to, port) = (
                stream.read_u32().await?,
                stream.read_u32().await?,
                stream.read_u16().await?,
            );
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

/// One node's view of the Services and their EndpointSlices, by `NAME.NAMESPACE` of the Service.
#[derive(Default)]
pub struct Services {
    specs: BTreeMap<String, Value>,
    hosts: BTreeMap<Ipv4Addr, String>,
    slices: BTreeMap<String, BTreeMap<String, Value>>,
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn address(text: &Value) -> Option<Ipv4Addr> {
    text.as_str()?.parse().ok()
}

impl Services {
    pub fn apply(&mut self, kind: &Kind, change: Change) {
        match change {
            Change::Upsert(mut service) if kind == kinds::SERVICE => {
                let host = format!("{}.{}", meta::name(&service), meta::namespace(&service));
                self.hosts
                    .extend(address(&service["spec"]["clusterIP"]).map(|it| (it, host.clone())));
                self.specs.insert(host, service["spec"].take());
            }
            Change::Upsert(slice) => {
                let host = format!(
                    "{}.{}",
                    meta::label(&slice, "kubernetes.io/service-name").unwrap_or_default(),
                    meta::namespace(&slice)
                );
                self.slices
                    .entry(host)
                    .or_default()
                    .insert(meta::uid(&slice).into(), slice);
            }
            // No fault deletes a Service.
            Change::Delete(slice) => self
                .slices
                .values_mut()
                .for_each(|it| drop(it.remove(meta::uid(&slice)))),
            Change::Progress { .. } => {}
        }
    }

    /// Picks a random ready endpoint, or else one that is terminating and still serving. Also returns its slice.
    fn pick(&self, host: &str) -> Option<(Ipv4Addr, &Value)> {
        ["ready", "serving"].into_iter().find_map(|condition| {
            let all = self
                .slices
                .get(host)?
                .values()
                .flat_map(|slice| items(&slice["endpoints"]).map(move |it| (it, slice)));
            let usable: Vec<_> = all
                .filter(|it| it.0["conditions"][condition] == true)
                .collect();
            let (endpoint, slice) = usable.choose(&mut rand::rng())?;
            Some((address(&endpoint["addresses"][0])?, *slice))
        })
    }

    fn resolve(&self, host: &str) -> Option<Ipv4Addr> {
        address(&self.specs.get(host)?["clusterIP"]).or_else(|| Some(self.pick(host)?.0))
    }

    /// Replaces a Service's address with an endpoint. Returns `None` if there is none.
    fn translate(&self, to: SocketAddrV4) -> Option<SocketAddrV4> {
        let Some(host) = self.hosts.get(to.ip()) else {
            return Some(to);
        };
        let name =
            items(&self.specs.get(host)?["ports"]).find(|it| it["port"] == to.port())?["name"]
                .as_str();
        let (ip, slice) = self.pick(host)?;
        let port = items(&slice["ports"])
            .find(|it| it["name"].as_str().unwrap_or_default() == name.unwrap_or_default())?;
        Some(SocketAddrV4::new(ip, port["port"].as_u64()? as u16))
    }
}
