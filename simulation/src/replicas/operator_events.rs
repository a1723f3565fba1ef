//! The events of `simulation machines` that start from a healthy cluster, and take several steps.

use std::time::Duration;

use rand::seq::{IndexedRandom, SliceRandom};
use trireme_daemon::decision::repair::MOUNT_GRACE_PERIOD;
use trireme_raft::Member;
use trireme_raft::repair::new_server_id;

use super::cluster::Directory;
use super::server;
use super::world::{Checked, Remedy, World};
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
}

impl World {
    /// Runs one random event that suits the size of the cluster.
    pub(super) fn run_operator_event(&mut self) -> Checked {
        let mut events = vec![Event::MajorityMountedLate];
        match self.cluster.plan.servers {
            1 => events.push(Event::OnlyServerMoves),
            _ => events.extend([Event::Rename, Event::CloneOfRunningServer]),
        }
        if self.cluster.plan.minority() > 0 {
            events.push(Event::CloneOfStoppedServer);
        }

        let event = events.choose(&mut self.random).copied();
        let event = event.unwrap_or(Event::MajorityMountedLate);
        let machine = self.servers().choose(&mut self.random).copied();
        let machine = machine.unwrap_or(1);
        let message = format_args!("{event:?}, {}", name(machine));
        self.cluster.record.fault("machine", message);
        match event {
            Event::MajorityMountedLate => self.mount_majority_late()?,
            Event::OnlyServerMoves => self.move_only_server(machine)?,
            Event::Rename => self.rename(machine)?,
            Event::CloneOfRunningServer => self.clone_running_server(machine)?,
            Event::CloneOfStoppedServer => self.clone_stopped_server(machine)?,
        }
        self.recover()
    }

    /// Boots at least a majority without their stores. Every server must use its store once that is mounted.
    fn mount_majority_late(&mut self) -> Checked {
        let mut machines = self.servers();
        machines.shuffle(&mut self.random);
        let sizes: Vec<usize> = (machines.len() / 2 + 1..=machines.len()).collect();
        machines.truncate(*sizes.choose(&mut self.random).unwrap_or(&1));
        for machine in machines {
            self.boot_without_store(machine)?;
        }

        let replaced_before = self.cluster.record.lock().replaced;
        self.run_for(VERY_LATE_MOUNT.as_millis() as u64)?;
        self.mount_stores();
        self.wait_until_healthy()?;
        if self.cluster.record.lock().replaced > replaced_before {
            return Err(self.violation("an intact store was replaced after a late mount"));
        }
        Ok(())
    }

    fn move_only_server(&mut self, machine: u64) -> Checked {
        self.power_cycle(machine, 0);
        self.cluster.change_address(machine);
        self.run_overlapping_faults()
    }

    /// Follows the manual's procedure. In between, the removed server reboots and meets faults, and must stay out.
    fn rename(&mut self, machine: u64) -> Checked {
        let id = self.installed(machine)?.id;
        self.make_victim(machine);
        self.remove_member(id)?;
        self.power_cycle(machine, 0);
        self.run_overlapping_faults()?;
        self.wait(EXIT_MS, "a removed server did not exit", |world| {
            world.cluster.take_exclusion(id)
        })?;

        self.stop(machine, false);
        self.cluster.rename(machine);
        self.cluster.install(machine, new_server_id());
        *self.cluster.directory(machine) = Directory {
            is_refilling: true,
            ..Directory::default()
        };
        self.schedule(0, Remedy::Start(machine));
        Ok(())
    }

    /// Runs a clone that cannot reach its original, and therefore uses Raft under the same ID. It must do no harm.
    fn clone_running_server(&mut self, machine: u64) -> Checked {
        let copy = self.copy_of(machine)?;
        self.wait_for_progress("after a disk was copied")?;
        self.wait_until_healthy()?;

        let mut member = self.cluster.member(machine);
        member.peer_address = format!("clone:{PEER_PORT}");
        let host = self.start_duplicate(copy, member);
        self.run_overlapping_faults()?;
        self.wait_until_healthy()?;
        self.wait_for_progress("beside a clone")?;
        self.sim.crash(host);
        Ok(())
    }

    /// Lets a clone at a new address take the place of its original. The original then returns, and must exit.
    fn clone_stopped_server(&mut self, machine: u64) -> Checked {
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
        let host = self.start_duplicate(original, original_member);
        self.run_overlapping_faults()?;
        self.wait_until_healthy()?;
        self.wait(EXIT_MS, "a displaced server did not exit", |world| {
            world.cluster.take_exclusion(id)
        })?;
        self.sim.crash(host);
        Ok(())
    }

    /// Starts a second server with the ID of a member on a new host, and returns the name of that host.
    fn start_duplicate(&mut self, installed: InstalledServer, member: Member) -> String {
        let host = format!("duplicate-{}", self.now_ms());
        let cluster = self.cluster.clone();
        cluster.take_exclusion(installed.id);
        self.sim.host(&host, move || {
            server::run_duplicate(cluster.clone(), installed.clone(), member.clone())
        });
        host
    }
}
