//! The simulated network of a proxy. Its workers share each listening port, as with `SO_REUSEPORT`.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};
use trireme_proxy::net::{
    Accepted, ConnectOptions, ListenOptions, Listener, Local, Net, Resolved, Stream,
};

use crate::sim::{self, TcpListener, TcpStream};

/// The listening ports of one proxy.
pub struct Ports {
    open: RefCell<BTreeMap<SocketAddr, Weak<Port>>>,
    random: RefCell<ChaCha8Rng>,
    /// The address that is reported as the original destination (`SO_ORIGINAL_DST`) of connections redirected to the
    /// proxy.
    original: SocketAddr,
}

impl Ports {
    pub fn new(seed: u64, original: SocketAddr) -> Rc<Ports> {
        Rc::new(Ports {
            open: RefCell::default(),
            random: RefCell::new(ChaCha8Rng::seed_from_u64(seed)),
            original,
        })
    }

    /// Returns the network of one worker.
    pub fn net(self: &Rc<Self>, worker: usize) -> SimulatedNet {
        SimulatedNet {
            ports: self.clone(),
            worker,
            refuses: Box::new(|_| false),
        }
    }

    /// Returns the port that listens on `address`, and binds it if no worker has done so yet.
    fn bind(self: &Rc<Self>, address: SocketAddr, redirected: bool) -> io::Result<Rc<Port>> {
        if let Some(port) = self.open.borrow().get(&address).and_then(Weak::upgrade) {
            return Ok(port);
        }
        let listener = TcpListener::bind(address.port())?;
        let closed = CancellationToken::new();
        let port = Rc::new(Port {
            local: address,
            queues: RefCell::default(),
            arrived: Notify::new(),
            _open: closed.clone().drop_guard(),
        });
        let weak = Rc::downgrade(&port);
        self.open.borrow_mut().insert(address, weak.clone());
        tokio::task::spawn_local(distribute(self.clone(), weak, listener, redirected, closed));
        Ok(port)
    }
}

/// A listening port, with an accept queue for each listening worker.
struct Port {
    local: SocketAddr,
    queues: RefCell<BTreeMap<usize, VecDeque<Accepted>>>,
    arrived: Notify,
    _open: DropGuard,
}

impl Port {
    fn take(&self, worker: usize) -> Option<Accepted> {
        self.queues.borrow_mut().get_mut(&worker)?.pop_front()
    }
}

/// The simulated network as seen by one proxy worker.
pub struct SimulatedNet {
    ports: Rc<Ports>,
    worker: usize,
    /// Returns true if a connection to this address must be refused at once.
    pub refuses: Box<dyn Fn(SocketAddr) -> bool>,
}

struct WorkerListener {
    port: Rc<Port>,
    worker: usize,
}

impl Drop for WorkerListener {
    fn drop(&mut self) {
        self.port.queues.borrow_mut().remove(&self.worker);
    }
}

impl Listener for WorkerListener {
    fn local(&self) -> io::Result<SocketAddr> {
        Ok(self.port.local)
    }

    fn accept(&self) -> Local<'_, io::Result<Accepted>> {
        Box::pin(async {
            loop {
                let arrived = self.port.arrived.notified();
                if let Some(accepted) = self.port.take(self.worker) {
                    return Ok(accepted);
                }
                arrived.await;
            }
        })
    }
}

async fn distribute(
    ports: Rc<Ports>,
    port: Weak<Port>,
    listener: TcpListener,
    redirected: bool,
    closed: CancellationToken,
) {
    loop {
        let accepted = tokio::select! {
            biased;
            () = closed.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((stream, peer)) = accepted else {
            return;
        };
        let Some(port) = port.upgrade() else {
            return;
        };
        let mut queues = port.queues.borrow_mut();
        if queues.is_empty() {
            continue;
        }
        let chosen = ports.random.borrow_mut().random_range(0..queues.len());
        if let Some(queue) = queues.values_mut().nth(chosen) {
            queue.push_back(Accepted {
                peer,
                local: port.local,
                original: redirected.then_some(ports.original),
                stream: Box::new(stream),
            });
        }
        port.arrived.notify_waiters();
    }
}

impl Net for SimulatedNet {
    fn listen(
        &self,
        address: SocketAddr,
        options: ListenOptions,
    ) -> Local<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let port = self.ports.bind(address, options.original_destination)?;
            let worker = self.worker;
            port.queues.borrow_mut().insert(worker, VecDeque::new());
            Ok(Box::new(WorkerListener { port, worker }) as Box<dyn Listener>)
        })
    }

    fn connect(
        &self,
        address: SocketAddr,
        _options: ConnectOptions,
    ) -> Local<'_, io::Result<Stream>> {
        if (self.refuses)(address) {
            return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
        }
        Box::pin(async move {
            let stream = TcpStream::connect(address).await?;
            Ok(Box::new(stream) as Stream)
        })
    }

    fn resolve<'a>(&'a self, name: &'a str) -> Local<'a, io::Result<Resolved>> {
        Box::pin(async move {
            Ok(Resolved {
                addresses: vec![sim::lookup(name)],
                ttl: None,
            })
        })
    }
}
