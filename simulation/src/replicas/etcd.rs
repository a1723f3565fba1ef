//! `simulation etcd`: the etcd API and its workloads, under the random faults of the replica simulation.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use etcd_workloads::{Client, Worker, Workload};
use tokio::task::spawn_local;
use tokio::time::sleep;
use trireme_check::etcd::{self, Observation};

use super::cluster::Cluster;
use super::etcd_server::PORT;
use super::fault;
use super::world::World;
use crate::determinism::elapsed_ms;
use crate::machine::name;
use crate::sim::TcpStream;

/// The host on which all workers run.
const HOST: &str = "etcd-clients";
const WORKERS: usize = 3;
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// The servers' clocks run up to 20% fast.
const TRUSTED_PERCENT: u64 = 83;
const PROGRESS_MS: u64 = 60_000;
/// A lock takes about ten round trips, which must fit in the TTL of its lease.
pub const MAX_RTT: Duration = Duration::from_millis(40);

#[derive(Default)]
struct History {
    observations: Vec<Observation>,
    progress: [usize; Workload::ALL.len()],
    is_stopping: bool,
}

type Shared = Rc<std::cell::RefCell<History>>;

async fn work(cluster: Rc<Cluster>, workload: Workload, history: Shared) {
    let clock = Arc::new(elapsed_ms);
    let mut worker = Worker::new(format!("{workload:?}"), rand::random(), clock);
    worker.trusted_percent = TRUSTED_PERCENT;
    while !history.borrow().is_stopping {
        sleep(rand::random_range(Duration::ZERO..MAX_PAUSE)).await;
        let server = rand::random_range(1..=cluster.plan.servers);
        let client = Client::new(move || TcpStream::connect((name(server), PORT)));
        let is_complete = worker.step(workload, &client).await.is_some();
        let message = format_args!("{workload:?} on {}: {is_complete}", name(server));
        cluster.record.note("etcd", message);

        let observations = worker.observations.iter();
        let progress = observations.filter(|observation| observation.is_progress());
        let mut history = history.borrow_mut();
        history.progress[workload as usize] += progress.count();
        history.observations.append(&mut worker.observations);
    }
}

impl World {
    pub(super) fn run_etcd_phases(&mut self) -> Result<()> {
        self.start()?;
        let history = Shared::default();
        let workers: Vec<_> = Workload::ALL
            .repeat(WORKERS)
            .into_iter()
            .map(|workload| work(self.cluster.clone(), workload, history.clone()))
            .collect();
        self.sim.client(HOST, async {
            futures_util::future::try_join_all(workers.into_iter().map(spawn_local)).await?;
            Ok(())
        });

        let wait_for_all = |world: &mut World| {
            let before = history.borrow().progress;
            world.wait(PROGRESS_MS, "an etcd workload made no progress", |_| {
                let now = history.borrow().progress;
                now.iter().zip(&before).all(|(now, before)| now > before)
            })
        };
        wait_for_all(self)?;
        self.inject_random_faults(fault::PHASE_MS)?;
        self.heal();
        self.wait_until_healthy()?;
        wait_for_all(self)?;
        history.borrow_mut().is_stopping = true;
        self.wait(PROGRESS_MS, "the etcd clients did not stop", |world| {
            !world.sim.is_host_running(HOST)
        })?;
        etcd::check(history.take().observations)?;
        self.check_history()
    }
}
