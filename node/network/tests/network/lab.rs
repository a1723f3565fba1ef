//! Test fixture that simulates hosts, nodes and pods with network namespaces. All of them are attached to one more
//! namespace, called `machine`, which stands in for the physical host. The real host's network is therefore not
//! affected.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use trireme_network::{Cidr, PodNetwork, PodNetworkConfig, run_in, topology};

pub const IO_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for connections that are expected to fail. It is long enough for an allowed local connection to succeed.
pub const DENIED_TIMEOUT: Duration = Duration::from_millis(200);

pub fn cidr(text: &str) -> Cidr {
    text.parse().unwrap()
}

pub fn ip(text: &str) -> Ipv4Addr {
    text.parse().unwrap()
}

pub fn ip6(text: &str) -> Ipv6Addr {
    text.parse().unwrap()
}

pub fn cidr6(text: &str) -> Cidr<Ipv6Addr> {
    text.parse().unwrap()
}

pub use trireme_testing::require_root;

pub struct Lab {
    directory: tempfile::TempDir,
    namespaces: Vec<PathBuf>,
    pub machine: PathBuf,
    links: usize,
}

impl Lab {
    pub fn new() -> Lab {
        let directory = tempfile::tempdir().unwrap();
        let machine = directory.path().join("machine");
        topology::create_namespace(&machine).unwrap();
        Lab {
            machine: machine.clone(),
            namespaces: vec![machine],
            directory,
            links: 0,
        }
    }

    pub fn bridge(&self, name: &str, address: &str) {
        run_in(&self.machine, || {
            topology::create_bridge(name, cidr(address))
        })
        .unwrap()
        .unwrap();
    }

    /// Creates a network namespace attached to `bridge`.
    pub fn host(
        &mut self,
        name: &str,
        bridge: &str,
        address: &str,
        gateway: Option<&str>,
    ) -> PathBuf {
        let path = self.directory.path().join(name);
        topology::create_namespace(&path).unwrap();
        self.namespaces.push(path.clone());
        self.links += 1;
        let end = format!("h{}", self.links);
        let gateway = gateway.map(ip);
        run_in(&self.machine, || {
            topology::connect(bridge, &path, &end, "eth0", cidr(address), gateway)
        })
        .unwrap()
        .unwrap();
        path
    }

    pub fn node(&mut self, name: &str, bridge: &str, address: &str, gateway: Option<&str>) -> Node {
        let namespace = self.host(name, bridge, address, gateway);
        self.node_in(name, namespace, cidr(address).address())
    }

    /// Creates an IPv6-only node that is attached to a new bridge of its own. The bridge's address is the node's
    /// gateway.
    pub fn node_of_ipv6(
        &mut self,
        bridge: &str,
        gateway: Cidr<Ipv6Addr>,
        address: Cidr<Ipv6Addr>,
    ) -> Node {
        let path = self.directory.path().join(bridge);
        topology::create_namespace(&path).unwrap();
        self.namespaces.push(path.clone());
        let connect = || {
            topology::create_bridge(bridge, gateway)?;
            let end = format!("{bridge}v");
            topology::connect(
                bridge,
                &path,
                &end,
                "eth0",
                address,
                Some(gateway.address()),
            )
        };
        run_in(&self.machine, connect).unwrap().unwrap();
        self.node_in(bridge, path, Ipv4Addr::UNSPECIFIED)
    }

    fn node_in(&self, name: &str, namespace: PathBuf, node_ip: Ipv4Addr) -> Node {
        let directory = self.directory.path().join(format!("{name}-pods"));
        let config = PodNetworkConfig {
            directory: directory.clone(),
            node_ip,
            mtu: None,
        };
        let pods = run_in(&namespace, || PodNetwork::new(config))
            .unwrap()
            .unwrap();
        Node {
            namespace,
            node_ip,
            pods,
            directory,
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for path in self.namespaces.iter().rev() {
            topology::delete_namespace(path).unwrap();
        }
    }
}

pub struct Node {
    pub namespace: PathBuf,
    pub node_ip: Ipv4Addr,
    pub pods: PodNetwork,
    pub directory: PathBuf,
}

impl Node {
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        run_in(&self.namespace, work).unwrap()
    }

    pub fn pod(&self, uid: &str, address: &str) -> PathBuf {
        self.run(|| self.pods.setup(uid, ip(address))).unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        for pod in self.run(|| self.pods.list()).unwrap() {
            self.run(|| self.pods.teardown(&pod.pod_uid)).unwrap();
        }
    }
}

/// Serves TCP on a port in a namespace, replying with `name` and the client's address.
pub fn serve_tcp(namespace: &Path, port: u16, name: &'static str) {
    let listener = run_in(namespace, || {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
    })
    .unwrap()
    .unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let client = stream.peer_addr().unwrap().ip();
            let _ = stream.write_all(format!("{name} {client}").as_bytes());
        }
    });
}

/// Serves UDP on a port in a namespace, replying to every datagram with `name`.
pub fn serve_udp(namespace: &Path, port: u16, name: &'static str) {
    let socket = run_in(namespace, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))
        .unwrap()
        .unwrap();
    thread::spawn(move || {
        let mut buffer = [0; 100];
        while let Ok((_, client)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(name.as_bytes(), client);
        }
    });
}

/// Connects to a test server and returns its name and the client address that it saw.
pub fn call(namespace: &Path, address: &str, port: u16) -> std::io::Result<(String, String)> {
    let address = SocketAddr::new(address.parse().unwrap(), port);
    run_in(namespace, || {
        let mut stream = TcpStream::connect_timeout(&address, IO_TIMEOUT)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let (name, client) = text.split_once(' ').unwrap();
        Ok((name.to_owned(), client.to_owned()))
    })
    .unwrap()
}

pub fn refused(namespace: &Path, address: &str, port: u16) -> bool {
    matches!(call(namespace, address, port), Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused)
}
