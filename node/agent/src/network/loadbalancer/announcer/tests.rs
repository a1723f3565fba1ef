//! Announcer tests with real packets: two nodes and a client on one bridge, each in its own network namespace.

use super::*;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Runtime;
use trireme_network::arp::Operation;
use trireme_network::{run_in, segment, topology};
use trireme_testing::require_root;

/// A generous limit for every wait in these tests.
const TIMEOUT: Duration = Duration::from_secs(20);
const BALANCER: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 200);
const NODE_ONE: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 2);
const NODE_TWO: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 3);
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 50);

struct Topology {
    directory: tempfile::TempDir,
    names: Vec<&'static str>,
}

impl Topology {
    fn new(machines: &[(&'static str, Ipv4Addr)]) -> Topology {
        let mut lab = Topology {
            directory: tempfile::tempdir().unwrap(),
            names: vec!["bridge"],
        };
        topology::create_namespace(&lab.path("bridge")).unwrap();
        let in_subnet = |address: Ipv4Addr| trireme_network::Cidr::new(address, 24).unwrap();
        let bridge = in_subnet(Ipv4Addr::new(10, 99, 0, 1));
        lab.run("bridge", || topology::create_bridge("br0", bridge))
            .unwrap();
        for (name, address) in machines {
            let path = lab.path(name);
            topology::create_namespace(&path).unwrap();
            lab.names.push(*name);
            let address = in_subnet(*address);
            let connect = || topology::connect("br0", &path, name, "eth0", address, None);
            lab.run("bridge", connect).unwrap();
        }
        lab
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn run<T: Send>(&self, name: &str, work: impl FnOnce() -> T + Send) -> T {
        run_in(&self.path(name), work).unwrap()
    }

    /// Sets the state of a test host's bridge port to `up` or `down`.
    fn set_link(&self, name: &str, state: &str) {
        let mut command = std::process::Command::new("ip");
        command.args(["link", "set", name, state]);
        assert!(self.run("bridge", || command.status()).unwrap().success());
    }

    /// Opens an ARP socket in the network namespace of the test host `name`. Returns the socket and the index of its
    /// network interface.
    fn listen(&self, name: &str) -> (ArpSocket, u32) {
        self.run(name, || {
            let link = segment::links_to([BALANCER]).unwrap()[&BALANCER];
            (ArpSocket::open(link).unwrap(), link)
        })
    }
}

impl Drop for Topology {
    fn drop(&mut self) {
        for name in self.names.iter().rev() {
            topology::delete_namespace(&self.path(name)).unwrap();
        }
    }
}

struct Node {
    assignments: watch::Sender<Assignments>,
    events: mpsc::Receiver<AnnouncerEvent>,
    thread: JoinHandle<()>,
}

impl Node {
    fn start(runtime: &Runtime, path: &Path, node_ip: Ipv4Addr, assignment: Assignment) -> Node {
        let (sender, assignments) = watch::channel(Assignments::default());
        let (event_sender, events) = mpsc::channel(100);
        let announcer = Announcer {
            address: (node_ip, 10250).into(),
            assignments,
            held: watch::Sender::default(),
            events: event_sender,
            waits_for_restarts: true,
        };
        let path = path.to_owned();
        let runtime = runtime.handle().clone();
        let run = move || run_in(&path, || announcer.run(&runtime)).unwrap();
        sender.send_replace(Arc::new(BTreeMap::from([(BALANCER, assignment)])));
        Node {
            assignments: sender,
            events,
            thread: std::thread::spawn(run),
        }
    }

    /// Stops the announcer without notifying its peers.
    fn stop(self) {
        drop(self.assignments);
        self.thread.join().unwrap();
    }
}

/// Sends an ARP request for the load balancer IP and returns the MAC addresses that reply within 50 ms.
fn arp_responders(client: &ArpSocket) -> BTreeSet<MacAddress> {
    while client.receive().unwrap().is_some() {}
    let request = Packet {
        sender: CLIENT,
        ..Packet::probe(BALANCER, client.hardware().unwrap(), None)
    };
    client.send(&request).unwrap();
    let sent_at = Instant::now();
    let mut found = BTreeSet::new();
    while sent_at.elapsed() < Duration::from_millis(50) {
        let mut sockets = [PollFd::new(client.as_fd(), PollFlags::POLLIN)];
        poll(&mut sockets, PollTimeout::from(10_u8)).unwrap();
        while let Some(packet) = client.receive().unwrap() {
            let is_reply = packet.operation == Operation::Reply && packet.target == CLIENT;
            if is_reply && packet.sender == BALANCER {
                found.insert(packet.sender_hardware);
            }
        }
    }
    found
}

/// Waits until `node` is the only host that replies to ARP requests for the load balancer IP. Returns the elapsed time.
fn wait_for_owner(client: &ArpSocket, node: MacAddress) -> Duration {
    let started = Instant::now();
    while arp_responders(client) != BTreeSet::from([node]) {
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out waiting for the node to take over the address"
        );
    }
    started.elapsed()
}

/// The nodes `one` and `two` and a client, on one bridge.
struct TwoNodes {
    client: ArpSocket,
    runtime: Runtime,
    lab: Topology,
}

impl TwoNodes {
    fn new() -> TwoNodes {
        let lab = Topology::new(&[("one", NODE_ONE), ("two", NODE_TWO), ("client", CLIENT)]);
        let (client, _) = lab.listen("client");
        let runtime = Runtime::new().unwrap();
        TwoNodes {
            client,
            runtime,
            lab,
        }
    }

    fn mac(&self, name: &str) -> MacAddress {
        let (socket, _) = self.lab.listen(name);
        socket.hardware().unwrap()
    }

    /// Returns the assignment of the node `name`, which ranks after `predecessors`.
    fn assignment(&self, name: &str, predecessors: &[Ipv4Addr]) -> Assignment {
        let (_, link) = self.lab.listen(name);
        Assignment {
            rank: u8::try_from(predecessors.len()).unwrap(),
            predecessors: predecessors
                .iter()
                .map(|address| SocketAddr::from((*address, 10250)))
                .collect(),
            links: vec![link],
        }
    }

    fn start(&self, name: &str, address: Ipv4Addr, assignment: Assignment) -> Node {
        Node::start(&self.runtime, &self.lab.path(name), address, assignment)
    }
}

#[test]
fn fails_over_within_a_second_and_fails_back() {
    if !require_root() {
        return;
    }
    let nodes = TwoNodes::new();
    let mac_one = nodes.mac("one");
    let mac_two = nodes.mac("two");
    let first = nodes.assignment("one", &[]);

    // Start node `two` as the only candidate for the load balancer IP. It becomes the standby when node `one`, which
    // has priority, is added later.
    let mut standby = nodes.start("two", NODE_TWO, nodes.assignment("two", &[]));
    wait_for_owner(&nodes.client, mac_two);

    let standby_assignment = nodes.assignment("two", &[NODE_ONE]);
    let standby_assignment = Arc::new(BTreeMap::from([(BALANCER, standby_assignment)]));
    standby.assignments.send_replace(standby_assignment);
    // Measure three failovers and use the fastest, because load on the test machine can make a failover slower but
    // never faster.
    let mut durations = Vec::new();
    for _ in 0..3 {
        let started = nodes.runtime.block_on(standby.events.recv());
        assert_eq!(started, Some(AnnouncerEvent::Started(BALANCER)));
        let node = nodes.start("one", NODE_ONE, first.clone());
        wait_for_owner(&nodes.client, mac_one);
        nodes.lab.set_link("one", "down");
        durations.push(wait_for_owner(&nodes.client, mac_two));
        node.stop();
        nodes.lab.set_link("one", "up");
    }

    assert!(
        durations.iter().min() < Some(&Duration::from_secs(1)),
        "{durations:?}"
    );
    standby.stop();
    assert!(arp_responders(&nodes.client).is_empty());
}

#[test]
fn waits_for_a_restart_while_the_announcers_machine_is_reachable() {
    /// Long enough for the standby to receive several replies to its polls.
    const POLLING_TIME: Duration = Duration::from_secs(1);
    if !require_root() {
        return;
    }
    let nodes = TwoNodes::new();
    let mac_two = nodes.mac("two");

    let announcer = nodes.start("one", NODE_ONE, nodes.assignment("one", &[]));
    wait_for_owner(&nodes.client, nodes.mac("one"));
    let standby = nodes.start("two", NODE_TWO, nodes.assignment("two", &[NODE_ONE]));
    std::thread::sleep(POLLING_TIME);

    announcer.stop();
    let delay = wait_for_owner(&nodes.client, mac_two);
    assert!((3..10).contains(&delay.as_secs()), "{delay:?}");
    standby.stop();
}

#[test]
fn yields_address_used_by_foreign_host() {
    if !require_root() {
        return;
    }
    // A host outside the cluster has the load balancer IP configured on its interface.
    let lab = Topology::new(&[("one", NODE_ONE), ("stranger", BALANCER)]);
    let runtime = Runtime::new().unwrap();
    let (_, link) = lab.listen("one");
    let assignment = Assignment {
        rank: 0,
        predecessors: Vec::new(),
        links: vec![link],
    };
    let mut node = Node::start(&runtime, &lab.path("one"), NODE_ONE, assignment);
    let event = runtime.block_on(async { tokio::time::timeout(TIMEOUT, node.events.recv()).await });
    assert!(
        matches!(event, Ok(Some(AnnouncerEvent::Conflict(BALANCER, _)))),
        "{event:?}"
    );
    node.stop();
}
