//! The events of `simulation machines` that start from a healthy cluster, and take several steps.

use std::time::Duration;

use anyhow::{Result, bail};
use trireme_daemon::decision::recovery;
use trireme_daemon::decision::repair::MOUNT_GRACE_PERIOD;
use trireme_raft::Member;
use trireme_raft::repair::new_server_id;

use super::cluster::Directory;
use super::commands::back_up;
use super::disaster::RESTORED_ID;
use super::server;
use super::transport::ClusterKeys;
use super::world::{Remedy, World};
use crate::determinism::elapsed_ms;
use crate::machine::{InstalledServer, PEER_PORT, name};

/// Time within which a server that is no longer a member must notice that.
const EXIT_MS: u64 = 30_000;
/// The delay of a mount that comes after the server has given up waiting for it.
pub const VERY_LATE_MOUNT: Duration = MOUNT_GRACE_PERIOD.saturating_add(Duration::from_secs(5));

#[derive(Clone, Copy, Debug)]
enum Event {
    MajorityMountedLate,
    OnlyServerMoves,
    Rename,
    CloneOfRunningServer,
    CloneOfStoppedServer,
    AllClocksWrong,
    NeedlessRecovery,
    MisplacedRestore,
}

impl World {
    /// Runs one random event that suits the size of the cluster.
    pub(super) fn run_operator_event(&mut self) -> Result<()> {
        let mut events = vec![Event::MajorityMountedLate, Event::AllClocksWrong];
        match self.cluster.plan.servers {
            1 => events.push(Event::OnlyServerMoves),
            _ => events.extend([Event::Rename, Event::CloneOfRunningServer]),
        }
        if self.cluster.plan.minority() > 0 {
            events.extend([
                Event::CloneOfStoppedServer,
                Event::NeedlessRecovery,
                Event::MisplacedRestore,
            ]);
        }

        let event = self.choose(&events);
        let machine = self.choose(&self.servers());
        self.record_fault(format_args!("{event:?}, {}", name(machine)));
        match event {
            Event::MajorityMountedLate => self.mount_majority_late()?,
            Event::OnlyServerMoves => self.move_only_server(machine)?,
            Event::Rename => self.rename(machine)?,
            Event::CloneOfRunningServer => self.clone_running_server(machine)?,
            Event::CloneOfStoppedServer => self.clone_stopped_server(machine)?,
            Event::AllClocksWrong => self.boot_all_with_wrong_clocks()?,
            Event::NeedlessRecovery => self.attempt_needless_recovery(machine)?,
            Event::MisplacedRestore => self.restore_beside_quorum(machine)?,
        }
        self.recover()
    }

    /// Boots at least a majority without their stores. Every server must use its store once that is mounted.
    fn mount_majority_late(&mut self) -> Result<()> {
        let mut machines = self.shuffled_servers();
        let sizes: Vec<usize> = (machines.len() / 2 + 1..=machines.len()).collect();
        machines.truncate(self.choose(&sizes));
        for machine in machines {
            self.boot_without_store(machine)?;
        }

        let replaced_before = self.replaced();
        self.run_for(VERY_LATE_MOUNT.as_millis() as u64)?;
        self.mount_stores();
        self.wait_until_healthy()?;
        if self.replaced() > replaced_before {
            bail!("an intact store was replaced after a late mount");
        }
        Ok(())
    }

    fn move_only_server(&mut self, machine: u64) -> Result<()> {
        self.power_cycle(machine, 0);
        self.cluster.change_address(machine);
        self.run_overlapping_faults()
    }

    /// Follows the manual's procedure. In between, the removed server reboots and meets faults, and must stay out.
    fn rename(&mut self, machine: u64) -> Result<()> {
        let id = self.cluster.installed(machine)?.id;
        self.make_victim(machine);
        self.remove_member(id)?;
        self.power_cycle(machine, 0);
        self.run_overlapping_faults()?;
        self.wait(EXIT_MS, "a removed server did not exit", |world| {
            world.cluster.take_exclusion(id)
        })?;

        self.cluster.state(machine).renames += 1;
        self.set_aside_and_join(machine);
        Ok(())
    }

    /// Runs the procedure "Rejoin a server".
    pub(super) fn set_aside_and_join(&mut self, machine: u64) {
        self.stop(machine, false);
        self.cluster.state(machine).keys = self.cluster.expected_keys.borrow().clone();
        self.cluster.install(machine, new_server_id());
        *self.cluster.directory(machine) = Directory {
            is_refilling: true,
            ..Directory::default()
        };
        self.schedule(0, Remedy::Start(machine));
    }

    fn boot_all_with_wrong_clocks(&mut self) -> Result<()> {
        for machine in self.servers() {
            self.boot_with_wrong_clock(machine);
        }
        self.run_overlapping_faults()
    }

    /// Tries a forced recovery while the other servers have a quorum. It must be refused.
    fn attempt_needless_recovery(&mut self, machine: u64) -> Result<()> {
        self.stop(machine, false);
        self.wait_for_progress("while a machine was down")?;
        let decision = self.check_recovery(machine)?;
        if !matches!(decision, recovery::Decision::QuorumExists { .. }) {
            bail!("a recovery was allowed although a quorum was running");
        }
        self.schedule(0, Remedy::Start(machine));
        self.run_overlapping_faults()
    }

    /// Restores a backup on one server while the others keep running. They must not be harmed, and it can be rejoined.
    fn restore_beside_quorum(&mut self, machine: u64) -> Result<()> {
        let backup = back_up(&*self.cluster.disk(machine)?);
        self.stop(machine, false);
        self.wait_for_progress("while a machine was down")?;
        self.make_victim(machine);
        self.restore(machine, RESTORED_ID, backup)?;
        self.cluster.state(machine).keys = ClusterKeys::generate()?;

        self.schedule(0, Remedy::Start(machine));
        self.run_overlapping_faults()?;
        self.wait_for_progress("beside a restored server")?;
        self.set_aside_and_join(machine);
        Ok(())
    }

    /// Runs a clone that cannot reach its original, and therefore uses Raft under the same ID. It must do no harm.
    fn clone_running_server(&mut self, machine: u64) -> Result<()> {
        let copy = self.copy_of(machine)?;
        self.wait_for_progress("after a disk was copied")?;
        self.wait_until_healthy()?;

        let mut member = self.cluster.member(machine);
        member.peer_address = format!("clone:{PEER_PORT}");
        let host = self.start_duplicate(machine, copy, member);
        self.run_overlapping_faults()?;
        self.wait_until_healthy()?;
        self.wait_for_progress("beside a clone")?;
        self.sim.crash(host);
        Ok(())
    }

    /// Lets a clone that is not recognizable as one take the place of its original. The original then returns, and must exit.
    fn clone_stopped_server(&mut self, machine: u64) -> Result<()> {
        let clone = self.copy_of(machine)?;
        self.wait_for_progress("after a disk was copied")?;
        self.stop(machine, true);
        let original = self.copy_of(machine)?;
        let original_member = self.cluster.member(machine);
        self.wait_for_progress("while a machine was down")?;

        self.make_victim(machine);
        self.cluster.machines.install(machine, clone.id, clone.disk);
        self.cluster.change_address(machine);
        self.schedule(0, Remedy::Start(machine));
        self.wait_until_healthy()?;

        let id = original.id;
        let host = self.start_duplicate(machine, original, original_member);
        self.run_overlapping_faults()?;
        self.wait_until_healthy()?;
        self.wait(EXIT_MS, "a displaced server did not exit", |world| {
            world.cluster.take_exclusion(id)
        })?;
        self.sim.crash(host);
        Ok(())
    }

    /// Starts a second server with the ID of a member on a new host, and returns the name of that host.
    fn start_duplicate(
        &mut self,
        machine: u64,
        installed: InstalledServer,
        member: Member,
    ) -> String {
        let host = format!("duplicate-{}", elapsed_ms());
        let cluster = self.cluster.clone();
        cluster.take_exclusion(installed.id);
        self.sim.host(&host, move || {
            server::run_duplicate(cluster.clone(), machine, installed.clone(), member.clone())
        });
        host
    }
}
