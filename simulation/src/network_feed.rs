//! Simulates the network feed, from the servers' publishers to the rules in each node's kernel.
//!
//! The servers are assembled from the product's parts, and suffer the same [`Faults`] as in the [`world`](crate::world)
//! simulation. Each [`agent`] runs the real `Feed` and `PolicyEnforcer`, and is restarted, paused and throttled. The
//! [`workload`] changes objects of all kinds that the feed publishes. A run checks these properties:
//!
//! - **Convergence:** after healing, every pod starts, and every node's state equals what a full list gives ([`oracle`]).
//! - **Isolation:** from its start on, a pod is isolated by every policy that was created before it ([`isolation`]).
//! - No view diverges from its server's, and no agent falls back to informers ([`feed_log`]).
//!
//! Out of scope: a subscription that falls behind the publisher's log. That takes a full HTTP/2 window and 1,024 further
//! batches before the server's keepalive closes the connection.

mod agent;
mod feed_log;
mod isolation;
mod node_faults;
mod oracle;
mod server;
mod workload;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::future::join_all;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use trireme_raft::Release;
use trireme_scenario::Manifests;

use crate::cluster::Credentials;
use crate::cluster::topology::{SERVERS, node_host};
use crate::determinism::{self, elapsed_ms};
use crate::disk::Disk;
use crate::fault::Faults;
use crate::machine::{self, Machines};
use crate::outcome::Outcome;
use crate::plan::{Plan, Reduction};
use crate::record::Record;
use crate::server::Server;
use crate::sim::{Exit, Sim};
use crate::verdict;
use agent::Node;
use isolation::Expectations;
use node_faults::NodeFaults;
use workload::Workload;

const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The host of the workload and the oracle.
const CLIENT_HOST: &str = "clients";
/// Time within which a new cluster must be ready, and then within which its first pod must start.
const START_MS: u64 = 20_000;
/// Time after healing within which the workload's last requests and the oracle's comparison must end.
const FINISH_MS: u64 = 90_000;

/// The state that the simulated hosts share.
struct World {
    record: Record,
    credentials: Credentials,
    nodes: [Rc<Node>; NODES.len()],
    expectations: RefCell<Expectations>,
    started_pods: Cell<u64>,
    /// True once the faults have ended. The workload then stops.
    is_healed: Cell<bool>,
}

/// Advances the simulation and injects its faults.
struct Driver<'a> {
    sim: Sim,
    faults: Faults<'a>,
    node_faults: NodeFaults,
}

impl Driver<'_> {
    fn step(&mut self) -> Result<()> {
        self.sim.step()?;
        self.faults.supervise(&mut self.sim);
        Ok(())
    }

    /// Runs the simulation without new faults until `is_done` returns true.
    fn wait(&mut self, limit_ms: u64, failure: &str, is_done: impl Fn(&Sim) -> bool) -> Result<()> {
        let end_ms = elapsed_ms() + limit_ms;
        while !is_done(&self.sim) {
            if elapsed_ms() >= end_ms {
                bail!("{failure} within {limit_ms} ms");
            }
            self.step()?;
        }
        Ok(())
    }

    /// Injects faults for `duration_ms`, and then heals them.
    fn inject_faults(&mut self, duration_ms: u64) -> Result<()> {
        let end_ms = elapsed_ms() + duration_ms;
        while elapsed_ms() < end_ms {
            self.step()?;
            self.faults.step(&mut self.sim);
            self.node_faults.step(&mut self.sim);
        }
        self.faults.heal(&mut self.sim);
        self.node_faults.heal(&mut self.sim);
        Ok(())
    }

    fn start_servers(&mut self, world: &Rc<World>, plan: &Plan, machines: &Machines) -> Result<()> {
        for number in 1..=plan.servers {
            machines.install(number, number, Disk::new(rand::random(), plan.disk));
            let server = Server {
                machine: number,
                machines: machines.clone(),
                timing: plan.timing.clone(),
                history: plan.history,
                token_key_pem: world.credentials.token_key_pem.clone(),
                record: world.record.clone(),
            };
            let world = world.clone();
            self.sim.host(machine::name(number), move || {
                server::run(server.clone(), world.clone())
            });
        }
        self.wait(START_MS, "the servers did not become ready", |_| {
            machines.leader().is_some()
                && machines.cluster_version() >= Release::This.max_cluster_version()
        })
    }

    fn start_agents(&mut self, world: &Rc<World>) {
        for node in world.nodes.clone() {
            let host = node_host(node.name);
            let world = world.clone();
            self.sim
                .host(&host, move || agent::run(world.clone(), node.clone()));
            self.faults.hosts.push(host);
        }
    }

    /// Runs all phases. An error is a violation after which the run cannot continue.
    fn run(&mut self, world: &Rc<World>, plan: &Plan, machines: &Machines) -> Result<()> {
        self.start_servers(world, plan, machines)?;
        self.start_agents(world);
        let clients = run_clients(world.clone(), plan.clients, plan.think_ms, rand::random());
        self.sim.client(CLIENT_HOST, clients);
        self.faults.hosts.push(CLIENT_HOST.to_owned());
        self.wait(START_MS, "no pod started", |_| world.started_pods.get() > 0)?;

        self.inject_faults(plan.fault_ms)?;
        world.is_healed.set(true);
        self.wait(FINISH_MS, "the clients did not finish", |sim| {
            !sim.is_host_running(CLIENT_HOST)
        })
    }
}

/// Runs the workload until the faults have healed, and then checks that the nodes converge.
async fn run_clients(world: Rc<World>, writers: u64, think_ms: u64, seed: u64) -> Exit {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let client = world.credentials.client("workload")?;
    let workload = Workload::start(&world, &client, &mut random).await?;
    join_all((0..writers).map(|_| workload.run_writer(think_ms, random.random()))).await;

    oracle::check_convergence(&world, &client, workload.last_number()).await;
    Ok(())
}

/// Runs the simulation for one seed. Call it on a new thread of a process that runs nothing else.
pub fn run(seed: u64, reduction: &Reduction) -> Result<Outcome> {
    determinism::begin(seed);
    trireme_daemon::assembly::use_single_thread();
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut plan = Plan {
        servers: SERVERS,
        watchers: 0,
        change_ms: 0,
        full_disks: false,
        upgrade_ms: 0,
        ..Plan::choose(&mut random, None, reduction)
    };
    plan.timing.finalize_ms = 1;

    let record = Record::default();
    record.recorded().ignores_writes = true;
    record.note("world", format_args!("seed {seed}: {plan:?}"));
    let _subscriber = feed_log::subscribe(record.clone());

    let machines = Machines::default();
    let mut driver = Driver {
        sim: Sim::new(random.random(), Duration::from_millis(plan.latency_ms)),
        faults: Faults::new(random.random(), &plan, machines.clone(), record.clone()),
        node_faults: NodeFaults::new(random.random(), record.clone()),
    };
    driver.faults.only = reduction.only_faults.clone();
    let world = Rc::new(World {
        record: record.clone(),
        credentials: Credentials::generate(&Manifests::default())?,
        nodes: NODES.map(|name| Rc::new(Node::new(name))),
        expectations: RefCell::default(),
        started_pods: Cell::new(0),
        is_healed: Cell::new(false),
    });

    if let Err(error) = driver.run(&world, &plan, &machines) {
        record.violation(error);
    }
    verdict::check_consensus(&record);

    let recorded = std::mem::take(&mut *record.recorded());
    let counts = vec![
        ("faults", recorded.faults),
        ("snapshots installed", machines.snapshots_installed()),
        ("writes acknowledged", recorded.writes),
        ("pods started", world.started_pods.get()),
        ("isolation checks", world.expectations.borrow().checks),
    ];
    Ok(Outcome::new(recorded, counts))
}
