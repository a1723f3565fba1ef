//! The commands that an operator runs on a stopped server: `trireme recover` and `trireme backup restore`. They change the
//! store with the real code.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::sync::oneshot;
use trireme_daemon::decision::recovery::{self, Decision};
use trireme_raft::engine::{Done, Engine};
use trireme_raft::force_new_cluster::{Pair, start_recovery, start_restore};

use super::cluster::Directory;
use super::monitor;
use super::world::World;
use crate::disk::{Disk, SimulatedEngine};
use crate::machine::InstalledServer;

/// Time within which a command must complete.
const COMMAND_MS: u64 = 20_000;
/// How long a command runs before it is interrupted. By then, it waits for its last sync.
const INTERRUPT_AFTER_MS: u64 = 20;
/// The host on which the commands run, one at a time.
const HOST: &str = "operator";

/// Returns the contents of a backup of the store on `disk`.
pub fn back_up(disk: &Disk) -> Vec<io::Result<Pair>> {
    disk.with_state(|view| {
        let all = view.scan(&[], &[0xFF]);
        all.map(|pair| pair.map_err(io::Error::other)).collect()
    })
}

impl World {
    /// Runs the check with which `trireme recover --force-new-cluster` begins.
    pub(super) fn check_recovery(&mut self, machine: u64) -> Result<Decision> {
        let cluster = self.cluster.clone();
        self.run_command(async move {
            let keys = cluster.keys(machine);
            let mut views = Vec::new();
            for other in 1..=cluster.plan.servers {
                views.extend(monitor::fetch_view(&cluster, &keys, other).await);
            }
            let name = cluster.member(machine).name;
            Ok(recovery::decide(&name, &keys.id, &views))
        })
    }

    /// Makes a stopped server the only member in its store.
    pub(super) fn force_new_cluster(&mut self, machine: u64) -> Result<()> {
        let recovery = self.recovery(machine)?;
        self.run_command(recovery)
    }

    /// Cuts the power during a forced recovery, which keeps any prefix of the recovery's writes.
    pub(super) fn interrupt_recovery(&mut self, machine: u64) -> Result<()> {
        self.record_fault("a recovery is interrupted");
        let disk = self.cluster.disk(machine)?;
        disk.stall(u64::MAX);
        let recovery = self.recovery(machine)?;
        self.sim.client(HOST, async { Ok(recovery.await?) });
        self.run_for(INTERRUPT_AFTER_MS)?;

        self.sim.crash(HOST);
        disk.crash();
        disk.heal();
        Ok(())
    }

    /// Gives a stopped machine a new store with the contents `pairs`, in which the server `id` is the only member.
    pub(super) fn restore(
        &mut self,
        machine: u64,
        id: u64,
        pairs: Vec<io::Result<Pair>>,
    ) -> Result<()> {
        self.cluster.install(machine, id);
        *self.cluster.directory(machine) = Directory::default();
        let member = self.cluster.member(machine);
        let restoring = self.change_store(self.cluster.disk(machine)?, move |engine, done| {
            start_restore(&**engine, id, member, &mut pairs.into_iter(), done)
        });
        self.run_command(restoring)
    }

    fn recovery(&self, machine: u64) -> Result<impl Future<Output = Result<()>> + use<>> {
        let InstalledServer { id, disk } = self.cluster.installed(machine)?;
        let member = self.cluster.member(machine);
        Ok(self.change_store(disk, move |engine, done| {
            start_recovery(engine, id, member, done).map(drop)
        }))
    }

    /// Returns a command that opens the store on `disk`, starts a change, and waits until that is durable.
    fn change_store<F>(
        &self,
        disk: Arc<Disk>,
        start: F,
    ) -> impl Future<Output = Result<()>> + use<F>
    where
        F: FnOnce(&Arc<dyn Engine>, Done) -> io::Result<()>,
    {
        let version = self.cluster.plan.timing.release.max_cluster_version();
        async move {
            let engine: Arc<dyn Engine> = Arc::new(SimulatedEngine::open(disk, version)?);
            let (sender, durable) = oneshot::channel();
            start(&engine, Box::new(move |result| drop(sender.send(result))))?;
            Ok(durable.await??)
        }
    }

    fn run_command<T: 'static>(
        &mut self,
        command: impl Future<Output = Result<T>> + 'static,
    ) -> Result<T> {
        let output = Rc::new(RefCell::new(None));
        let destination = output.clone();
        self.sim.client(HOST, async move {
            destination.replace(Some(command.await?));
            Ok(())
        });

        let failure = "a command did not complete";
        self.wait(COMMAND_MS, failure, |_| output.borrow().is_some())?;
        output.take().context(failure)
    }
}
