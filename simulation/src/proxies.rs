//! Proxy simulation: the real proxy between clients and misbehaving upstreams. The real control plane supplies its
//! configuration, which changes, arrives in bursts, is sometimes invalid and sometimes unavailable.
//!
//! The code under test is the `trireme-proxy` workers (listeners, pools, HTTP/1.1 and HTTP/2, request handling, outlier
//! detection sweeps) and its xDS client, on the [`Sim`]'s TCP. It also includes complete [`server`]s: replicas on disks
//! that lose unsynced writes in a crash, the API, compaction, the mesh and the xDS service. A [`writer`] creates
//! Kubernetes and Istio [`objects`] through the API, so it is known exactly what was sent and acknowledged, and when.
//! The proxies' configuration and behaviour are checked against that record. The API server must reject the
//! objects that proxies would NACK.
//!
//! Some seeds run the [`identities`] simulation instead, in which sidecars connect to each other with mTLS. The
//! [`resilience`] simulation, which has its own command, checks outlier detection and circuit breaking in detail.
//!
//! Out of scope: membership changes and full disks (covered by the server simulation), controllers (the writer takes
//! their role), and traffic interception apart from its result, the original destination.

mod client;
mod expected_config;
mod fault;
mod identities;
mod net;
mod objects;
mod observer;
mod plan;
pub mod proxy;
mod record;
pub mod resilience;
pub mod sampler;
mod server;
mod sidecar;
mod topology;
mod upstream;
mod wire;
mod writer;

use std::rc::Rc;
use std::sync::Arc;

use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;
use trireme_check::configuration::{self, ControlPlaneOutage};
use trireme_check::traffic::{self, RequestOutcome};
use trireme_mesh::Mesh;
use trireme_proxy_core::planted;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;

use crate::outcome::Outcome;
use crate::sim::{self, Program, Sim};
use crate::verdict;
use crate::{bugs, determinism};
use client::{Client, Phase};
use expected_config::ExpectedConfig;
use fault::{FaultState, Faults};
use objects::Objects;
use observer::{Observer, Protocol};
use plan::{Plan, ROUTE_TIMEOUT_MS};
use proxy::{Proxy, Running};
use record::{Record, now_ms};
use sampler::{Names, Sampler};
use server::ControlPlane;
use topology::proxy_name;
use upstream::Upstream;

/// Time limit for electing a leader and writing all pending objects, counted from startup or from the healing of all
/// faults. The pending objects can include a burst of a hundred objects.
const WRITE_TIMEOUT_MS: u64 = 15_000;
/// Duration of the initial phase of the simulation, in which clients send requests and no faults are injected.
const WARMUP_MS: u64 = 1_000;
/// Time within which a proxy must have the latest configuration once all faults are healed and all objects are written.
/// Detecting a dead xDS connection takes two keepalive periods of 5 s each, reconnecting takes 4 s (twice the maximum
/// backoff of 2 s), and one more second covers everything else.
const CONVERGENCE_TIMEOUT_MS: u64 = 10_000 + 4_000 + 1_000;
/// Duration of the complete control plane outage, during which there are no other faults.
const OUTAGE_MS: u64 = 2_000;
/// Time for in-flight requests to finish after the clients have stopped.
const DRAIN_MS: u64 = 2 * ROUTE_TIMEOUT_MS;
/// Number of simulation steps between checks for configuration convergence.
const POLL_STEPS: u64 = 20;
/// Selects the seeds that run the mTLS identity simulation instead of the regular proxy simulation: one in every
/// `IDENTITIES_EVERY` seeds, starting at `IDENTITIES_FIRST`.
const IDENTITIES_EVERY: u64 = 6;
const IDENTITIES_FIRST: u64 = 2;
/// Name of the simulated host that runs the HTTP clients and the observers (xDS clients that only store the resources
/// they receive).
const CLIENTS: &str = "clients";

struct World {
    sim: Sim,
    faults: Faults,
    sampler: Sampler,
    running: Running,
    names: Names,
    record: Record,
    control_plane: ControlPlane,
    nodes: Vec<Node>,
    observers: [Observer; 2],
    phase: watch::Sender<Phase>,
}

impl World {
    fn step(&mut self, faulty: bool) -> bool {
        if let Err(error) = self.sim.step() {
            self.record
                .violation(format_args!("a host failed: {error}"));
            return false;
        }
        self.sampler
            .sample_all(&self.running, &self.names, &self.record);
        if faulty {
            self.faults.step(now_ms(), &mut self.sim);
        }
        true
    }

    fn run(&mut self, limit_ms: u64, faulty: bool) {
        let end_ms = now_ms() + limit_ms;
        while now_ms() < end_ms && self.step(faulty) {}
    }

    /// Runs until all queued objects are written and all proxies and observers have the resulting configuration.
    /// Exceeding the time limits is a violation.
    fn converge(&mut self, phase_name: &str) -> anyhow::Result<()> {
        let start_ms = now_ms();
        let Some(mesh) = self.wait_for_writes(phase_name)? else {
            return Ok(());
        };
        let expected: Vec<ExpectedConfig> = self
            .nodes
            .iter()
            .map(|node| ExpectedConfig::generate(&mesh, node))
            .collect::<anyhow::Result<_>>()?;
        let written_ms = now_ms();
        loop {
            let Some(difference) = self.difference(&expected) else {
                let wrote_ms = written_ms - start_ms;
                let took_ms = now_ms() - written_ms;
                let message = format!(
                    "{phase_name}: all objects were written after {wrote_ms} ms, and the configuration converged {took_ms} ms later"
                );
                self.record.note("world", message);
                return Ok(());
            };
            if now_ms() >= written_ms + CONVERGENCE_TIMEOUT_MS {
                self.record.violation(format_args!(
                    "{phase_name}: the configuration did not converge within {CONVERGENCE_TIMEOUT_MS} ms: {difference}"
                ));
                return Ok(());
            }
            if !self.steps() {
                return Ok(());
            }
        }
    }

    fn steps(&mut self) -> bool {
        (0..POLL_STEPS).all(|_| self.step(false))
    }

    /// Runs the simulation until all queued writes are acknowledged and applied on the leader. Returns the mesh that is
    /// built from the stored objects.
    fn wait_for_writes(&mut self, phase_name: &str) -> anyhow::Result<Option<Mesh>> {
        let end_ms = now_ms() + WRITE_TIMEOUT_MS;
        while self.steps() {
            let writes = &self.control_plane.writes;
            let leader = self.control_plane.machines.leader_replica();
            let missing = match (writes.waiting(), leader) {
                (0, Some(leader)) if !expected_config::is_bootstrapped(&leader)? => {
                    "the cluster is not bootstrapped".to_owned()
                }
                (0, Some(leader)) => {
                    match expected_config::find_lost_write(&leader, &writes.written.borrow())? {
                        None => return Ok(Some(expected_config::mesh(&leader)?)),
                        Some(lost) => lost.to_string(),
                    }
                }
                (0, None) => "there is no leader".to_owned(),
                (waiting, _) => format!("{waiting} objects are pending"),
            };
            if now_ms() >= end_ms {
                self.record.violation(format_args!(
                    "{phase_name}: not all objects were written within {WRITE_TIMEOUT_MS} ms: {missing}"
                ));
                break;
            }
        }
        Ok(None)
    }

    fn difference(&self, expected: &[ExpectedConfig]) -> Option<String> {
        let running = self.running.borrow();
        for (id, expected) in (1..).zip(expected) {
            let name = proxy_name(id);
            let Some(instance) = running.get(&id) else {
                return Some(format!("{name} is not running"));
            };
            if let Some(difference) = expected.difference(&instance.shared.snapshot()) {
                return Some(format!("{name} differs in {difference}"));
            }
        }
        // The delta and state-of-the-world xDS observers identify themselves as the first proxy, so they must have that
        // proxy's expected configuration.
        let check = |observer: &Observer| {
            let resources = observer.resources.borrow();
            configuration::check_convergence(
                &observer.name(),
                resources.resources(),
                &expected[0].versions,
            )
        };
        let found = self.observers.iter().find_map(check);
        found.map(|violation| violation.to_string())
    }
}

/// Runs the simulation for one seed. Call it on a new thread of a process that runs nothing else.
pub fn run(seed: u64, bug: Option<&str>) -> anyhow::Result<Outcome> {
    determinism::begin(seed);
    let bug = bugs::find(planted::ALL, bug)?;
    if let Some(bug) = bug {
        planted::set(bug, true);
    }
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let plan = Plan::choose(&mut random);
    let record = Record::default();
    record.note("world", format_args!("seed {seed}: {plan:?}"));
    let runs_identities = match bug {
        Some(bug) => identities::BUGS.contains(&bug),
        None => seed % IDENTITIES_EVERY == IDENTITIES_FIRST,
    };
    if runs_identities {
        // Every second identity simulation starts in PERMISSIVE mode.
        let begins_permissive = bug.is_none() && (seed / IDENTITIES_EVERY) % 2 == 1;
        return identities::run(&plan, random, record, begins_permissive);
    }
    record.recorded().transit_ms = plan.transit_ms();
    let mut world = build(&plan, &mut random, &record)?;

    world.converge("start")?;
    world.phase.send_replace(Phase::Send);
    world.run(WARMUP_MS, false);
    let before = successful_requests(&record);
    if before == 0 {
        record.violation(format_args!("no request succeeded within {WARMUP_MS} ms"));
    }
    world.run(plan.fault_ms, true);
    world.faults.heal(&mut world.sim);
    let healed_ms = now_ms();
    world.converge("after the faults")?;
    // Requests that were in flight when the faults were healed may still fail, and cause outlier detection to eject
    // hosts.
    let healthy_ms = healed_ms + ROUTE_TIMEOUT_MS + plan.max_ejection_ms();
    world.run(healthy_ms.saturating_sub(now_ms()), false);
    if successful_requests(&record) == before {
        record.violation("no request succeeded after healing");
    }

    world.faults.stop_control_plane(&mut world.sim);
    let outage = ControlPlaneOutage {
        from_ms: now_ms(),
        to_ms: now_ms() + OUTAGE_MS,
    };
    world.run(OUTAGE_MS, false);
    world.faults.restart_control_plane(&mut world.sim);
    world.converge("after the control plane outage")?;
    world.phase.send_replace(Phase::Stop);
    world.run(DRAIN_MS, false);
    Ok(verdict(world, &plan, outage))
}

fn build(plan: &Plan, random: &mut ChaCha8Rng, record: &Record) -> anyhow::Result<World> {
    let mut sim = plan.new_sim(random);
    let mut upstreams = Vec::new();
    let mut names = Names::default();
    for number in 0..plan.upstreams {
        let upstream = Upstream {
            number,
            behavior: Arc::default(),
            record: record.clone(),
        };
        upstreams.push(upstream.clone());
        names.insert(sim::lookup(&upstream.name()), upstream.name());
        sim.host(upstream.name(), move || upstream::run(upstream.clone()));
    }

    let control_plane = ControlPlane::default();
    let objects = Objects::new(plan, &control_plane.writes);
    control_plane.start(&mut sim, plan, random, record)?;

    let running = Running::default();
    let last_id = Rc::default();
    let phase = watch::Sender::new(Phase::Wait);
    let mut nodes = Vec::new();
    let mut clients: Vec<Program> = Vec::new();
    for (id, role) in (1..).zip(&plan.roles) {
        let name = proxy_name(id);
        let node = proxy::node_of(&name, "default", *role, sim::lookup(&name));
        let mut servers = server::addresses();
        servers.shuffle(random);

        let proxy = Proxy {
            id,
            seed: random.random(),
            workers: plan.workers,
            node: node.clone(),
            servers,
            starts: Rc::default(),
            running: running.clone(),
            record: record.clone(),
        };
        sim.host(name, move || proxy::run(proxy.clone()));
        nodes.push(node);
        for number in 0..plan.clients {
            clients.push(Box::pin(client::run(Client {
                proxy: id,
                port: proxy::port_of(*role),
                http2: number < plan.clients_http2,
                seed: random.random(),
                think_ms: plan.think_ms,
                last_id: Rc::clone(&last_id),
                record: record.clone(),
                phase: phase.subscribe(),
            })));
        }
    }

    let observers = [Protocol::Delta, Protocol::StateOfTheWorld].map(|protocol| Observer {
        protocol,
        node: nodes[0].clone(),
        resources: Rc::default(),
        record: record.clone(),
    });
    for observer in &observers {
        clients.push(Box::pin(observer::run(observer.clone())));
    }
    sim.clients(CLIENTS, clients);

    let faults = Faults {
        random: ChaCha8Rng::seed_from_u64(random.random()),
        plan: plan.clone(),
        upstreams,
        objects,
        machines: control_plane.machines.clone(),
        running: running.clone(),
        record: record.clone(),
        state: FaultState::default(),
    };
    Ok(World {
        sim,
        faults,
        sampler: Sampler::default(),
        running,
        names,
        record: record.clone(),
        control_plane,
        nodes,
        observers,
        phase,
    })
}

fn verdict(world: World, plan: &Plan, outage: ControlPlaneOutage) -> Outcome {
    let record = &world.record;
    record.violations(traffic::check_idle(world.sampler.last(), now_ms()));
    record.violations(world.sampler.leaked_counts());

    let recorded = std::mem::take(&mut *record.recorded());
    let requests = &recorded.traffic.requests;
    let arrivals = &recorded.traffic.arrivals;
    record.violations(traffic::check(&recorded.traffic, &plan.bounds()));
    let wrong_version = configuration::check_route_versions(&recorded.versions, requests, arrivals);
    record.violations(wrong_version);
    let outage_failures = configuration::check_outage(outage, plan.proxies(), requests);
    record.violations(outage_failures);
    verdict::check_consensus(&record.servers);

    let instances = world.running.borrow();
    let rejected = instances
        .values()
        .map(|instance| instance.shared.control_plane().rejected);
    let faults = record.servers.recorded().faults;
    let terms = record.servers.recorded().leaders.len();
    record.outcome(vec![
        ("proxies", plan.proxies()),
        ("faults", faults),
        ("terms", terms as u64),
        ("versions", recorded.versions.len() as u64),
        ("rejected", rejected.sum()),
        ("requests", requests.len() as u64),
        ("cancelled", recorded.cancelled),
        ("arrivals", arrivals.len() as u64),
    ])
}

/// Returns the number of requests that received status 200.
fn successful_requests(record: &Record) -> usize {
    let recorded = record.recorded();
    let is_success = |outcome: &_| matches!(outcome, RequestOutcome::Responded { status: 200, .. });
    let requests = recorded.traffic.requests.iter();
    requests
        .filter(|request| is_success(&request.outcome))
        .count()
}
