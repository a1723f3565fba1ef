//! A whole cluster in one simulation.
//!
//! The servers run Raft, the API server, the control loop with the scheduler and all controllers, the mesh CA and xDS.
//! Each node runs the [`agent`]'s dispatcher, pod workers and heartbeat over simulated containers and a simulated pod
//! [`network`]. A [`sidecar`] is the real proxy. An [`application`] is a model.

mod agent;
mod application;
mod container;
mod enrollment;
mod invariants;
mod mesh_invariants;
mod mirror;
mod network;
mod node;
mod outages;
mod pod;
pub mod self_test;
mod server;
mod services;
mod sidecar;
mod stats;
mod topology;
mod workload;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use futures_util::future::LocalBoxFuture;
use rand::SeedableRng;
use serde_json::{Value, json};
use tokio::time::sleep;
use trireme_client::{ApplyOptions, Client};
use trireme_controllers::planted;
use trireme_model::istio::mesh_config;
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_scenario::{FaultType, PlannedFault, Timeline};

use crate::disk::{Disk, DiskProfile};
use crate::logic::CLUSTER_WORKLOADS;
use crate::logic::drive::Workload;
use crate::machine::{self, Machines};
use crate::record::Record;
use crate::scenarios::api::{self, POLL_INTERVAL};
use crate::scenarios::driver::{Driver, Platform};
use crate::scenarios::job::{Job, Suite};
use crate::scenarios::load::LOAD_LABEL;
use crate::scenarios::recorder::Recorder;
use crate::sim::{NetworkConfig, Sim};
use crate::{determinism, verdict};
use outages::{Cause, Effect, Outages};
use topology::{DRIVER_HOST, LOAD_NODE, SERVERS, WORKLOAD_NODES, node_host};

/// The default of `--node-monitor-grace-seconds`.
pub const NODE_GRACE_PERIOD: Duration = Duration::from_secs(10);
const DISK: DiskProfile = DiskProfile {
    sync_min_us: 200,
    sync_max_us: 2000,
    reports_size: false,
};
const MAX_LATENCY: Duration = Duration::from_millis(1);
/// Interval between samples of the leadership, the proxies and the committed objects.
const POLL_MS: u64 = 20;

/// The state that the simulated hosts share.
struct World {
    job: Rc<Job>,
    record: Record,
    recorder: Rc<RefCell<Recorder>>,
    machines: Machines,
    credentials: server::Credentials,
    network: network::PodNetwork,
    running: invariants::RunningPods,
    /// The agents' pod checkpoints by node and UID.
    checkpoints: RefCell<BTreeMap<String, BTreeMap<String, pod::Checkpoint>>>,
    cpu_usage: stats::CpuUsage,
    /// Present while a controller workload runs.
    mirror: Option<RefCell<mirror::Mirror>>,
    /// The faults that should be in effect.
    outages: RefCell<Outages>,
}

/// Runs one seed. Call it on a new thread of a process that runs nothing else.
pub fn run(job: Job, seed: u64, faults: Vec<PlannedFault>) -> Result<Timeline> {
    determinism::begin(seed);
    trireme_daemon::assembly::use_single_thread();
    for (bug, name) in planted::ALL.iter() {
        if job.bug.as_deref() == Some(*name) {
            planted::plant(*bug);
        }
    }

    // Dropping the hosts would only cost time.
    let sim = Box::leak(Box::new(Sim::new(NetworkConfig {
        seed,
        latency: MAX_LATENCY,
    })));
    let job = Rc::new(job);
    let checks_application = job.suite == Some(Suite::Application);
    let workload = (job.suite == Some(Suite::Controllers)).then(|| {
        CLUSTER_WORKLOADS[seed as usize % CLUSTER_WORKLOADS.len()](&mut SeedableRng::seed_from_u64(
            seed,
        ))
    });
    let world = Rc::new(World {
        recorder: Rc::new(RefCell::new(Recorder::new(job.clone()))),
        job,
        record: Record::default(),
        machines: Machines::default(),
        credentials: server::Credentials::generate()?,
        network: Default::default(),
        running: Default::default(),
        checkpoints: RefCell::default(),
        cpu_usage: Default::default(),
        mirror: workload
            .as_ref()
            .map(|workload| mirror::Mirror::new(workload).into()),
        outages: RefCell::default(),
    });
    world.record.lock().ignores_writes = !checks_application;
    for number in 1..=SERVERS {
        world
            .machines
            .install(number, number, Disk::new(rand::random(), DISK));
        let world = world.clone();
        sim.host(machine::name(number), move || {
            server::run(world.clone(), number)
        });
    }

    for name in world.nodes() {
        let world = world.clone();
        let name = name.to_owned();
        sim.host(node_host(&name), move || {
            agent::run(world.clone(), name.clone())
        });
    }

    let (sender, mut finished) = tokio::sync::oneshot::channel();
    let driven = world.clone();
    sim.client(DRIVER_HOST, async move {
        let _ = sender.send(driven.drive(workload, &faults).await);
        Ok(())
    });

    let mut applied = Outages::default();
    let mut clients = None;
    let mut samples = mesh_invariants::Samples::default();
    while finished.try_recv().ok().transpose()?.is_none() {
        sim.step()
            .map_err(|error| anyhow!("a simulated host failed: {error}"))?;
        world.apply_outages(sim, &mut applied);
        if sim.elapsed().as_millis().is_multiple_of(POLL_MS.into()) {
            world.follow_commits()?;
            let mut recorder = world.recorder.borrow_mut();
            recorder.record_leader(world.machines.leader().map(machine::name));
            if checks_application && recorder.pods().next().is_some() {
                samples.take(&world);
                clients.get_or_insert_with(|| invariants::StoreClients::start(sim, &world.record));
            }
        }
    }

    let mut timeline = std::mem::take(&mut world.recorder.borrow_mut().timeline);
    world.outages.take();
    world.apply_outages(sim, &mut applied);
    match clients {
        Some(clients) => {
            samples.check(&world);
            clients.check(sim, &world)?
        }
        None => verdict::check_consensus(&world.record),
    }

    let recorded = world.record.lock();
    let mut hasher = twox_hash::XxHash64::default();
    hasher.write(recorded.trace.as_bytes());
    timeline.trace_hash = format!("{:016x}", hasher.finish());
    timeline.violations.clone_from(&recorded.violations);
    Ok(timeline)
}

impl World {
    fn nodes(&self) -> impl Iterator<Item = &str> {
        self.job.manifests.nodes().map(meta::name).chain(
            if self.mirror.is_some() {
                &WORKLOAD_NODES[..]
            } else {
                &[LOAD_NODE]
            }
            .iter()
            .copied(),
        )
    }

    fn follow_commits(&self) -> Result<()> {
        let Some(mirror) = &self.mirror else {
            return Ok(());
        };
        (1..=SERVERS)
            .filter_map(|machine| self.machines.disk(machine))
            .try_for_each(|disk| mirror.borrow_mut().follow(&disk, &self.record))
    }

    /// Changes the hosts and links from the `applied` outages to the current ones. Outages may overlap.
    fn apply_outages(&self, sim: &mut Sim, applied: &mut Outages) {
        if *applied == *self.outages.borrow() {
            return;
        }
        let old = std::mem::replace(applied, self.outages.borrow().clone());
        let hosts: Vec<_> = (1..=SERVERS)
            .map(machine::name)
            .chain(self.nodes().map(node_host))
            .chain([DRIVER_HOST.into()])
            .collect();
        for (host, number) in hosts.iter().zip(1..) {
            match (old.is_powered_off(host), applied.is_powered_off(host)) {
                (false, true) => {
                    sim.cut_power(host);
                    if let Some(disk) = self.machines.disk(number) {
                        self.machines.stopped(number);
                        disk.crash();
                    }
                }
                (true, false) => sim.bounce(host),
                _ => {}
            }
            for other in hosts.iter().filter(|other| *other < host) {
                match (old.separates(host, other), applied.separates(host, other)) {
                    (false, true) => sim.partition(host, other),
                    (true, false) => sim.repair(host, other),
                    _ => {}
                }
            }
        }
    }

    async fn drive(&self, workload: Option<Workload>, faults: &[PlannedFault]) -> Result<()> {
        let client = self.credentials.client("scenario")?;
        let driver = Driver::new(client, self.job.clone(), self.recorder.clone());
        let client = &driver.client;

        // The mesh CA is the last thing that a new leader creates.
        while client
            .get(
                kinds::SECRET,
                "istio-system",
                trireme_mesh::SELF_SIGNED_CA_SECRET,
            )
            .await
            .is_err()
        {
            sleep(POLL_INTERVAL).await;
        }

        if let Some((workload, mirror)) = workload.as_ref().zip(self.mirror.as_ref()) {
            return workload::run(self, mirror, workload, &driver, faults)
                .await
                .context(workload.name);
        }

        let mut mesh_config = client
            .get(kinds::CONFIG_MAP, "istio-system", mesh_config::CONFIG_MAP)
            .await?;
        sidecar::disable_access_logs(&mut mesh_config)?;
        client.update(kinds::CONFIG_MAP, &mesh_config).await?;

        let _pods = driver.watch_pods(None);
        let taints = json!([{"key": LOAD_LABEL, "effect": "NoSchedule"}]);
        let load_node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": LOAD_NODE}, "spec": {"taints": taints}});
        client.create(kinds::NODE, "", &load_node).await?;
        self.create_manifests(client).await?;

        driver.start_load(Some(LOAD_NODE)).await?;
        // A pod without a probe is ready before its application is.
        sleep(self.job.slowest_startup()).await;
        driver.run(self, faults).await?;
        if self.job.suite.is_some() {
            mesh_invariants::check_without_servers(self).await;
        }
        Ok(())
    }

    /// Creates the application's objects. Its namespaces allow chaos experiments, which inject the faults into pods.
    async fn create_manifests(&self, client: &Client) -> Result<()> {
        let mut follows_namespace = false;
        for source in self.job.manifests.in_creation_order() {
            let mut object = source.object.clone();
            let kind = api::kind_of(&object)?;

            let is_namespace = kind == *kinds::NAMESPACE;
            if is_namespace {
                meta::set_annotation(
                    &mut object,
                    trireme_chaos::ENABLE_ANNOTATION,
                    trireme_chaos::ENABLED,
                );
            } else if follows_namespace {
                // Let the nodes become ready, and the namespaces get their ServiceAccounts.
                sleep(Duration::from_secs(1)).await;
            }
            follows_namespace = is_namespace;

            sidecar::disable_access_logs(&mut object).with_context(|| source.location.clone())?;
            create_or_apply(client, &kind, &object)
                .await
                .with_context(|| source.location.clone())?;
        }
        Ok(())
    }
}

async fn create_or_apply(
    client: &Client,
    kind: &Kind,
    object: &Value,
) -> Result<Value, trireme_client::Error> {
    match client.create(kind, meta::namespace(object), object).await {
        Err(error) if error.is_already_exists() => {
            let options = ApplyOptions {
                force: true,
                ..Default::default()
            };
            client.apply(kind, object, &options).await
        }
        result => result,
    }
}

impl Platform for World {
    fn fail_machines<'a>(&'a self, fault: &'a PlannedFault) -> LocalBoxFuture<'a, Result<()>> {
        let hosts = match fault.fault_type.affects_leader() {
            true => Vec::from_iter(self.machines.leader().map(machine::name)),
            false => fault
                .nodes(&self.job.manifests)
                .iter()
                .map(|node| node_host(node))
                .collect(),
        };
        let effect = match fault.fault_type {
            FaultType::NodePartition | FaultType::LeaderPartition => Effect::Partition,
            _ => Effect::PowerLoss,
        };
        self.outages
            .borrow_mut()
            .start(Cause::Fault(fault.number), effect, hosts);

        Box::pin(async {
            sleep(fault.length.duration()).await;
            self.outages.borrow_mut().end(Cause::Fault(fault.number));
            Ok(())
        })
    }

    fn tick(&self) -> Result<()> {
        for sandbox in self.network.sandboxes() {
            sidecar::sample(&sandbox);
        }
        Ok(())
    }
}
