//! A whole cluster in one simulation.
//!
//! The servers run Raft, the API server, the control loop with the scheduler and all controllers, the mesh CA and xDS.
//! Each node runs the [`agent`]'s dispatcher, pod workers and heartbeat over simulated containers and a simulated pod
//! [`network`]. A [`sidecar`] is the real proxy. An [`application`] and [`storage`] are models.

mod agent;
mod application;
mod cgroup;
mod container;
mod deploy;
mod enrollment;
mod first_status;
mod fork;
mod huge_pages;
mod idle;
mod invariants;
mod kubelet;
mod load;
mod mesh_invariants;
mod mirror;
mod network;
mod node;
mod outages;
mod pod;
mod policies;
mod probe;
mod propagation;
pub mod self_test;
mod server;
mod services;
mod sidecar;
mod stats;
mod storage;
pub mod topology;
mod unused;
mod upstream;
mod workload;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use futures_util::future::LocalBoxFuture;
use k8s_openapi::api::batch::v1::CronJob;
use rand::SeedableRng;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use trireme_client::PatchType;
use trireme_controllers::planted;
use trireme_mesh::SELF_SIGNED_CA_SECRET;
use trireme_model::{kinds, meta};
use trireme_scenario::{FaultType, MESH_NAMESPACE, PlannedFault, Symptom, SymptomKind, Timeline};

use crate::disk::{Disk, DiskProfile};
use crate::logic::CLUSTER_WORKLOADS;
use crate::logic::drive::Workload;
use crate::machine::{self, Machines};
use crate::record::Record;
use crate::scenarios::api::{self, POLL_INTERVAL};
use crate::scenarios::driver::{Driver, Platform};
use crate::scenarios::failover;
use crate::scenarios::job::{Job, SeedPlan, Suite};
use crate::scenarios::recorder::{self, Recorder, TrackedPod};
use crate::sim::Sim;
use crate::{bugs, determinism, verdict};
use outages::{Cause, Effect, Outages};
pub use server::Credentials;
use topology::{DRIVER_HOST, LOAD_NODE, SERVERS, WORKLOAD_NODES, node_host};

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
    credentials: Credentials,
    network: network::PodNetwork,
    running: invariants::RunningPods,
    cpu_usage: stats::CpuUsage,
    /// Present while a controller workload runs.
    mirror: Option<RefCell<mirror::Mirror>>,
    /// The faults that should be in effect.
    outages: RefCell<Outages>,
    /// The slowdowns and Job hangs in effect.
    application_faults: RefCell<Vec<PlannedFault>>,
    open_requests: idle::OpenRequests,
    policies: policies::Policies,
    disks: storage::Disks,
    /// The paths that the load and the calls request from each workload.
    request_paths: BTreeMap<String, BTreeSet<String>>,
    /// Is cancelled when the pods should try their dependencies.
    checks_dependencies: CancellationToken,
    /// Is cancelled when the load should start.
    has_started: CancellationToken,
}

/// The result of one copy of the cluster.
#[derive(Serialize, Deserialize)]
pub struct Recording {
    pub seed: u64,
    /// The numbers of the injected faults.
    pub faults: Vec<usize>,
    pub timeline: Timeline,
}

/// Runs seeds that have the same [start](Job::start_seed). Call it on a new thread of a process that runs nothing else.
/// It also returns in a forked process for each seed but the last, and for each isolated fault.
pub fn run(job: Job, plans: Vec<SeedPlan>) -> Result<Recording> {
    let seed = job.start_seed(plans.first().context("no seed was requested")?.seed);
    determinism::begin(seed);
    trireme_daemon::assembly::use_single_thread();
    if let Some(bug) = bugs::find(planted::ALL, job.bug.as_deref())? {
        planted::plant(bug);
    }

    // Dropping the hosts would only cost time.
    let sim = Box::leak(Box::new(Sim::new(seed, MAX_LATENCY)));
    let job = Rc::new(job);
    let checks_application = job.suite == Some(Suite::Application);
    let workload = (job.suite == Some(Suite::Controllers)).then(|| {
        let build = CLUSTER_WORKLOADS[seed as usize % CLUSTER_WORKLOADS.len()];
        build(&mut SeedableRng::seed_from_u64(seed))
    });
    let world = Rc::new(World {
        recorder: Rc::new(RefCell::new(Recorder::new(job.clone()))),
        policies: policies::Policies::new(&job.manifests, job.scenario.mode.targets_trireme),
        request_paths: job.request_paths(),
        job: job.clone(),
        application_faults: RefCell::default(),
        disks: Default::default(),
        open_requests: Default::default(),
        checks_dependencies: CancellationToken::new(),
        has_started: CancellationToken::new(),
        record: Record::default(),
        machines: Machines::default(),
        credentials: Credentials::generate(&job.manifests)?,
        network: Default::default(),
        running: Default::default(),
        cpu_usage: Default::default(),
        mirror: workload
            .as_ref()
            .map(|workload| mirror::Mirror::new(workload).into()),
        outages: RefCell::default(),
    });
    world.record.recorded().ignores_writes = !checks_application;
    for number in 1..=SERVERS {
        let disk = Disk::new(rand::random(), DISK);
        world.machines.install(number, number, disk);
        let world = world.clone();
        sim.host(machine::name(number), move || {
            server::run(world.clone(), number)
        });
    }

    for name in world.nodes() {
        let world = world.clone();
        let name = name.to_owned();
        let checkpoints = pod::Checkpoints::default();
        sim.host(node_host(&name), move || {
            agent::run(world.clone(), name.clone(), checkpoints.clone())
        });
    }

    let (sender, mut finished) = tokio::sync::oneshot::channel();
    let driven = world.clone();
    sim.client(DRIVER_HOST, async move {
        let _ = sender.send(driven.drive(workload, plans).await);
        Ok(())
    });

    let mut applied = Outages::default();
    let mut clients = None;
    let mut samples = mesh_invariants::Samples::default();
    let injected = loop {
        if let Ok(result) = finished.try_recv() {
            break result?;
        }
        sim.skip_idle_steps(Duration::from_millis(POLL_MS));
        sim.step()
            .map_err(|error| anyhow!("a simulated host failed: {error}"))?;
        world.apply_outages(sim, &mut applied);
        if sim.elapsed().as_millis().is_multiple_of(POLL_MS.into()) {
            world.follow_commits()?;
            let mut recorder = world.recorder.borrow_mut();
            recorder.record_leader(world.machines.leader().map(machine::name));
            if checks_application && recorder.pods().next().is_some() {
                samples.take(&world);
                clients.get_or_insert_with(|| invariants::start_clients(sim, &world.record));
            }
        }
    };

    let mut timeline = std::mem::take(&mut world.recorder.borrow_mut().timeline);
    world.outages.take();
    world.apply_outages(sim, &mut applied);
    match clients {
        Some(clients) => {
            samples.check(&world);
            invariants::check_clients(&clients, sim, &world)?
        }
        None => verdict::check_consensus(&world.record),
    }

    let recorded = world.record.recorded();
    let mut hasher = twox_hash::XxHash64::default();
    hasher.write(recorded.trace.as_bytes());
    timeline.trace_hash = format!("{:016x}", hasher.finish());
    timeline.violations.clone_from(&recorded.violations);
    Ok(Recording {
        seed: injected.seed,
        faults: injected.faults.iter().map(|fault| fault.number).collect(),
        timeline,
    })
}

impl World {
    fn nodes(&self) -> impl Iterator<Item = &str> {
        let own_nodes: &[&str] = match self.mirror {
            Some(_) => &WORKLOAD_NODES,
            None => &[LOAD_NODE],
        };
        let manifest_nodes = self.job.manifests.nodes().map(meta::name);
        manifest_nodes.chain(own_nodes.iter().copied())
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

    /// Starts the application, and runs the scenario in a copy of the cluster for each plan. Returns the seed
    /// of this copy, with the faults that it has injected.
    async fn drive(
        self: &Rc<Self>,
        workload: Option<Workload>,
        plans: Vec<SeedPlan>,
    ) -> Result<SeedPlan> {
        let client = self.credentials.client("scenario")?;
        let driver = Driver::new(client, self.job.clone(), self.recorder.clone());
        let client = &driver.client;

        // The mesh CA is the last thing that a new leader creates.
        let ca_secret = || client.get(kinds::SECRET, MESH_NAMESPACE, SELF_SIGNED_CA_SECRET);
        while ca_secret().await.is_err() {
            sleep(POLL_INTERVAL).await;
        }

        if let Some((workload, mirror)) = workload.as_ref().zip(self.mirror.as_ref()) {
            let plan = self.fork_seeds(plans)?;
            workload::run(self, mirror, workload, &driver, &plan.faults)
                .await
                .context(workload.name)?;
            return Ok(plan);
        }

        let _informers = driver.watch(None);
        storage::start(self, client);
        if !deploy::deploy(self, &driver).await? {
            let mut plan = self.fork_seeds(plans)?;
            plan.faults.clear();
            return Ok(plan);
        }
        let early_symptoms = self.check_dependencies().await;

        self.has_started.cancel();
        driver.warm_up().await;

        let mut plan = self.fork_seeds(plans)?;
        let isolates_faults = self.job.isolates_faults();
        driver
            .measure(&**self, if isolates_faults { &[] } else { &plan.faults })
            .await?;
        for symptom in early_symptoms {
            let timeline = &mut self.recorder.borrow_mut().timeline;
            timeline.add_symptom(&symptom.subject, symptom.kind, &symptom.message);
        }

        if isolates_faults {
            plan.faults = Vec::from_iter(self.run_isolated(&driver, plan.faults).await?);
        } else if self.job.suite.is_some() {
            mesh_invariants::check_without_servers(self).await;
        }
        Ok(plan)
    }

    /// Returns once for each plan, in a process whose further random choices depend on the plan's seed.
    fn fork_seeds(&self, plans: Vec<SeedPlan>) -> Result<SeedPlan> {
        let plan = fork::for_each(plans)?;
        if plan.seed != self.job.start_seed(plan.seed) {
            determinism::begin(plan.seed);
            rand::rng().reseed()?;
        }
        Ok(plan)
    }

    /// Lets the pods try their dependencies. Returns the symptoms of that, and those of the start that do not recur.
    async fn check_dependencies(&self) -> Vec<Symptom> {
        let is_lasting = |symptom: &Symptom| match symptom.kind {
            SymptomKind::OomKilled(_) | SymptomKind::ProbeRestart(_) | SymptomKind::Preempted => {
                true
            }
            _ => self.job.manifests.workload(&symptom.subject).is_none(),
        };
        self.recorder
            .borrow_mut()
            .timeline
            .symptoms
            .retain(is_lasting);

        self.checks_dependencies.cancel();
        let mut models = self.job.scenario.applications.values();
        let has_dependencies = models.any(|model| !model.dependencies.is_empty());
        sleep(POLL_INTERVAL + load::DEPENDENCY_TIMEOUT * has_dependencies.into()).await;
        self.recorder.borrow().timeline.symptoms.clone()
    }

    /// Injects each fault into its own copy of the cluster, and returns it there. The loss of nodes without pods is
    /// skipped.
    async fn run_isolated(
        &self,
        driver: &Driver,
        faults: Vec<PlannedFault>,
    ) -> Result<Option<PlannedFault>> {
        for fault in faults {
            let nodes = fault.nodes(&self.job.manifests);
            let is_hit = |pod: &TrackedPod| pod.is_on_any(&nodes);
            let has_effect = nodes.is_empty() || self.recorder.borrow().pods().any(is_hit);
            if has_effect && fork::fork()? == fork::Side::Copy {
                driver.run_isolated(self, &fault).await?;
                return Ok(Some(fault));
            }
        }
        Ok(None)
    }

    /// Returns the slowdown or Job hang that affects a workload.
    fn application_fault(&self, fault_type: FaultType, workload: &str) -> Option<PlannedFault> {
        self.application_faults
            .borrow()
            .iter()
            .find(|fault| fault.fault_type == fault_type && fault.target == workload)
            .cloned()
    }

    async fn fail_application(&self, fault: &PlannedFault) -> Result<()> {
        self.application_faults.borrow_mut().push(fault.clone());
        self.set_schedule(fault, Some("* * * * *")).await?;
        sleep(fault.length.duration()).await;
        self.application_faults
            .borrow_mut()
            .retain(|other| other != fault);
        self.set_schedule(fault, None).await
    }

    /// Changes or restores the schedule of a fault's target, if that is a CronJob.
    async fn set_schedule(&self, fault: &PlannedFault, schedule: Option<&str>) -> Result<()> {
        let owner = self.job.manifests.pod_owner(&fault.target);
        let object = owner.context("unknown workload")?.object;
        if let Some(cron_job) = api::decode::<CronJob>(object) {
            let client = self.credentials.client("scenario")?;
            let patch = json!({"spec": {"schedule": schedule.unwrap_or(&cron_job.spec.schedule)}});
            let kind = kinds::CRON_JOB;
            let namespace = meta::namespace(object);
            let name = meta::name(object);
            api::retry(|| client.patch(kind, namespace, name, "", PatchType::Merge, &patch))
                .await?;
        }
        Ok(())
    }
}

impl Platform for World {
    fn is_live(&self) -> bool {
        false
    }

    fn update_idle_state(&self, active: &[PlannedFault]) -> bool {
        let is_steady = idle::has_steady_requests(self, active);
        self.recorder.borrow_mut().set_sampling(is_steady);
        is_steady && idle::has_settled_pods(self, active)
    }

    fn inject<'a>(&'a self, fault: &'a PlannedFault) -> LocalBoxFuture<'a, Result<()>> {
        if matches!(fault.fault_type, FaultType::Slowdown | FaultType::JobHang) {
            return Box::pin(self.fail_application(fault));
        }

        let nodes = fault.nodes(&self.job.manifests);
        let hosts = match fault.fault_type.affects_leader() {
            true => Vec::from_iter(self.machines.leader().map(machine::name)),
            false => nodes.iter().map(|node| node_host(node)).collect(),
        };
        let effect = match fault.fault_type {
            FaultType::NodePartition | FaultType::LeaderPartition => Effect::Partition,
            _ => Effect::PowerLoss,
        };
        let cause = Cause::Fault(fault.number);
        self.outages.borrow_mut().start(cause, effect, hosts);

        Box::pin(async move {
            recorder::sleep_until(&self.recorder, fault.at + fault.length).await;
            failover::wait(&self.job, &self.recorder, fault).await;
            self.outages.borrow_mut().end(cause);
            Ok(())
        })
    }

    fn tick(&self) -> Result<()> {
        for sandbox in self.network.sandboxes() {
            // Reports use only the statistics of outbound requests.
            if sandbox.role != network::Role::Application || sandbox.model.is_client() {
                sidecar::sample(&sandbox);
            }
        }
        Ok(())
    }
}
