//! Two nodes and a client on one bridge, each in a network namespace of its own, with real packets.

use super::*;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::Runtime;
use trireme_network::arp::Operation;
use trireme_network::{run_in, segment, topology};

/// Far more than anything here takes.
const PATIENCE: Duration = Duration::from_secs(20);
const BALANCER: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 200);
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 50);

struct Lab {
    directory: tempfile::TempDir,
    names: Vec<&'static str>,
}

impl Lab {
    fn new(machines: &[(&'static str, Ipv4Addr)]) -> Lab {
        let mut lab = Lab {
            directory: tempfile::tempdir().unwrap(),
            names: vec!["bridge"],
        };
        topology::create_namespace(&lab.path("bridge")).unwrap();
        let within = |address: Ipv4Addr| trireme_network::Cidr::new(address, 24).unwrap();
        let bridge = within(Ipv4Addr::new(10, 99, 0, 1));
        lab.run("bridge", || topology::create_bridge("br0", bridge))
            .unwrap();
        for (name, address) in machines {
            let path = lab.path(name);
            topology::create_namespace(&path).unwrap();
            lab.names.push(*name);
            let address = within(*address);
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

    /// A socket on a machine's link, and the link.
    fn listen(&self, name: &str) -> (ArpSocket, u32) {
        self.run(name, || {
            let link = segment::links_to([BALANCER]).unwrap()[&BALANCER];
            (ArpSocket::open(link).unwrap(), link)
        })
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for name in self.names.iter().rev() {
            topology::delete_namespace(&self.path(name)).unwrap();
        }
    }
}

struct Node {
    orders: watch::Sender<Orders>,
    news: mpsc::Receiver<News>,
    thread: JoinHandle<()>,
}

impl Node {
    fn start(runtime: &Runtime, path: &Path, own: Ipv4Addr, order: Order) -> Node {
        let (sender, orders) = watch::channel(Orders::default());
        let (news_sender, news) = mpsc::channel(100);
        let announcer = Announcer {
            address: (own, 10250).into(),
            orders,
            news: news_sender,
        };
        let (path, runtime) = (path.to_owned(), runtime.handle().clone());
        let run = move || run_in(&path, || announcer.run(&runtime)).unwrap();
        sender.send_replace(Arc::new(BTreeMap::from([(BALANCER, order)])));
        Node {
            orders: sender,
            news,
            thread: std::thread::spawn(run),
        }
    }

    /// As if the machine had lost its power: it says nothing more.
    fn stop(self) {
        drop(self.orders);
        self.thread.join().unwrap();
    }
}

/// Who answers for the address now: all that do so within a moment.
fn ask(client: &ArpSocket) -> BTreeSet<Hardware> {
    while client.receive().unwrap().is_some() {}
    let question = Packet {
        sender: CLIENT,
        ..Packet::probe(BALANCER, client.hardware().unwrap(), None)
    };
    client.send(&question).unwrap();
    let asked = Instant::now();
    let mut found = BTreeSet::new();
    while asked.elapsed() < Duration::from_millis(50) {
        let mut sockets = [PollFd::new(client.as_fd(), PollFlags::POLLIN)];
        poll(&mut sockets, PollTimeout::from(10_u8)).unwrap();
        while let Some(packet) = client.receive().unwrap() {
            let answers = packet.operation == Operation::Reply && packet.target == CLIENT;
            if answers && packet.sender == BALANCER {
                found.insert(packet.sender_hardware);
            }
        }
    }
    found
}

/// How long it takes until `node` answers, and nobody else.
fn until(client: &ArpSocket, node: Hardware) -> Duration {
    let began = Instant::now();
    while ask(client) != BTreeSet::from([node]) {
        assert!(began.elapsed() < PATIENCE, "nobody takes over");
    }
    began.elapsed()
}

fn is_root() -> bool {
    let root = nix::unistd::geteuid().is_root();
    if !root {
        trireme_skip::skip("creating network namespaces requires root");
    }
    root
}

#[test]
fn the_address_moves_within_a_second_and_back() {
    if !is_root() {
        return;
    }
    let [one, two] = [Ipv4Addr::new(10, 99, 0, 2), Ipv4Addr::new(10, 99, 0, 3)];
    let lab = Lab::new(&[("one", one), ("two", two), ("client", CLIENT)]);
    let runtime = Runtime::new().unwrap();
    let (client, _) = lab.listen("client");
    let ((at_one, link_one), (at_two, link_two)) = (lab.listen("one"), lab.listen("two"));
    let (at_one, at_two) = (at_one.hardware().unwrap(), at_two.hardware().unwrap());
    let order = |rank: u8, before: Vec<SocketAddr>, link: u32| Order {
        rank,
        before,
        links: vec![link],
    };
    // At first it is alone; then one comes that is before it.
    let alone = order(0, Vec::new(), link_two);
    let mut standby = Node::start(&runtime, &lab.path("two"), two, alone);
    until(&client, at_two);
    let behind = order(1, vec![(one, 10250).into()], link_two);
    let behind = Arc::new(BTreeMap::from([(BALANCER, behind)]));
    standby.orders.send_replace(behind);
    // A busy machine only makes it longer: the best of three counts.
    let mut took = Vec::new();
    for _ in 0..3 {
        let began = runtime.block_on(standby.news.recv());
        assert_eq!(began, Some(News::Began(BALANCER)));
        let first = order(0, Vec::new(), link_one);
        let node = Node::start(&runtime, &lab.path("one"), one, first);
        until(&client, at_one);
        node.stop();
        took.push(until(&client, at_two));
    }
    assert!(
        took.iter().min() < Some(&Duration::from_secs(1)),
        "{took:?}"
    );
    standby.stop();
    assert!(ask(&client).is_empty());
}

#[test]
fn an_address_that_a_stranger_has_is_left_to_it() {
    if !is_root() {
        return;
    }
    let one = Ipv4Addr::new(10, 99, 0, 2);
    // It has the address itself.
    let lab = Lab::new(&[("one", one), ("stranger", BALANCER)]);
    let runtime = Runtime::new().unwrap();
    let (_, link) = lab.listen("one");
    let order = Order {
        rank: 0,
        before: Vec::new(),
        links: vec![link],
    };
    let mut node = Node::start(&runtime, &lab.path("one"), one, order);
    let told = runtime.block_on(async { tokio::time::timeout(PATIENCE, node.news.recv()).await });
    assert!(
        matches!(told, Ok(Some(News::Contested(BALANCER, _)))),
        "{told:?}"
    );
    node.stop();
}
