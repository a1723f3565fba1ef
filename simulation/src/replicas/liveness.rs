//! The liveness phase, like the liveness mode of TigerBeetle's VOPR: a minority of the servers has faults that do not
//! end, and the connected quorum must make progress. The health reports must show which servers are faulty.
//!
//! Meanwhile, an operator requests two membership changes that would cost the cluster its quorum: the promotion of a
//! learner that has lost power, and the removal of a healthy voter.

use anyhow::Result;
use clap::ValueEnum;
use rand::RngExt;
use tokio::task::JoinHandle;

use super::membership::CHANGE_MS;
use super::world::{Remedy, World};
use crate::machine::name;

/// Time for a harmful membership change to take effect, if the leader accepts it.
const HARM_MS: u64 = 1_500;
/// Time within which a leader whose disk hangs must be replaced.
const TRANSFER_MS: u64 = 10_000;
/// Time within which the servers' health reports must reflect the lasting faults.
const REPORT_MS: u64 = 20_000;
/// Probability that the learner is added while another membership change is incomplete.
const INTERRUPTED_SWAP_PROBABILITY: f64 = 0.25;
const SLOW_LINK_BYTES_PER_S: u64 = 16_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LastingFault {
    Crashed,
    PoweredOff,
    Paused,
    Isolated,
    CannotSend,
    CannotReceive,
    /// The server can reach only one server of the quorum.
    PartlyConnected,
    SlowLinks,
    HungDisk,
}

use LastingFault::*;

impl LastingFault {
    /// Returns true if no server gets a response from the faulty server.
    fn is_silent(self) -> bool {
        !matches!(self, PartlyConnected | SlowLinks | HungDisk)
    }

    /// Returns true if the faulty server keeps running, but cannot serve requests.
    fn is_stuck(self) -> bool {
        matches!(self, Isolated | CannotSend | CannotReceive | HungDisk)
    }
}

/// The faults with which a leader keeps sending heartbeats, so that no election timeout replaces it. A leader gets these
/// faults more often than the others.
const LEADER_FAULTS: [LastingFault; 3] = [CannotReceive, PartlyConnected, HungDisk];

impl World {
    pub fn check_liveness(&mut self) -> Result<()> {
        let cluster = self.cluster.clone();
        let learner = cluster.plan.servers + 1;
        self.add_machine(learner);
        // The other servers must have a quorum without the reinstalled one.
        match self.random.random_bool(INTERRUPTED_SWAP_PROBABILITY) && cluster.plan.minority() > 0 {
            true => {
                let machine = self.shuffled_servers()[0];
                self.add_learner_during_swap(learner, machine)?;
            }
            false => self.add_learner(learner)?,
        }
        self.stop(learner, true);

        let mut quorum = self.shuffled_servers();
        let leader = cluster.machines.leader();
        if self.random.random() {
            // Move the leader to the end, which makes it one of the faulty servers.
            quorum.sort_by_key(|machine| Some(*machine) == leader);
        }
        let faulty = quorum.split_off(quorum.len() - cluster.plan.minority());
        let mut faults = Vec::new();
        for machine in faulty {
            let candidates: &[_] = match Some(machine) == leader && self.random.random() {
                true => &LEADER_FAULTS,
                false => LastingFault::value_variants(),
            };
            let fault = self.choose(candidates);
            faults.push((machine, fault));
            self.inject_lasting(fault, machine, quorum[0])?;
        }
        let is_hung = |machine| faults.contains(&(machine, HungDisk));
        let failure = "a leader whose disk hangs was not replaced";
        self.wait(TRANSFER_MS, failure, |_| {
            !cluster.machines.leader().is_some_and(is_hung)
        })?;
        self.wait_for_progress("while a minority had faults")?;

        cluster.record.note("operator", "promotes a dead learner");
        let promotion = cluster.on_leader(|leader| async move { leader.promote(learner).await });
        // If a faulty server still responds, the leader may rightly accept the removal.
        let voter = cluster.machines.installed(quorum[0]);
        let are_all_silent = faults.iter().all(|(_, fault)| fault.is_silent());
        let removal = voter.filter(|_| are_all_silent).and_then(|voter| {
            cluster.record.note("operator", "removes a healthy voter");
            cluster.on_leader(|leader| async move { leader.remove(voter.id).await })
        });
        self.run_for(HARM_MS)?;
        self.wait_for_progress("after requests for unsafe membership changes")?;
        // The removal would become safe once the faults end, so it must be over by then.
        let is_over = |_: &World| removal.as_ref().is_none_or(JoinHandle::is_finished);
        self.wait(CHANGE_MS, "an unsafe removal was not rejected", is_over)?;
        if let Some(promotion) = promotion {
            promotion.abort();
        }
        self.check_reports(&quorum, &faults)?;
        self.heal();
        self.remove_member(learner)
    }

    /// Checks that the servers' own reports tell the quorum from the faulty servers.
    fn check_reports(&mut self, quorum: &[u64], faults: &[(u64, LastingFault)]) -> Result<()> {
        let cluster = self.cluster.clone();
        let is_healthy = |machine| cluster.state(machine).is_healthy;

        let failure = "a stuck server did not report that it is unhealthy";
        self.wait(REPORT_MS, failure, |_| {
            let mut stuck = faults.iter().filter(|(_, fault)| fault.is_stuck());
            stuck.all(|(machine, _)| !is_healthy(*machine))
        })?;

        let failure = "the quorum did not report that it is healthy";
        self.wait(REPORT_MS, failure, |_| {
            // A faulty leader that reaches a majority stays the leader, although it may not reach the whole quorum.
            let is_faulty = |leader| !quorum.contains(&leader);
            cluster.machines.leader().is_some_and(is_faulty)
                || quorum.iter().all(|machine| is_healthy(*machine))
        })?;

        let failure = "the leader did not report a silent server";
        self.wait(REPORT_MS, failure, |_| {
            let leader = cluster.machines.leader();
            let is_reported =
                |id| leader.is_some_and(|leader| cluster.state(leader).unresponsive.contains(&id));
            let silent = faults.iter().filter(|(_, fault)| fault.is_silent());
            let mut servers =
                silent.filter_map(|(machine, _)| cluster.machines.installed(*machine));
            servers.all(|server| is_reported(server.id))
        })
    }

    pub fn inject_lasting(
        &mut self,
        fault: LastingFault,
        machine: u64,
        neighbor: u64,
    ) -> Result<()> {
        let host = name(machine);
        self.record_fault(format_args!("{host} stays {fault:?}"));
        match fault {
            Crashed | PoweredOff => {
                self.stop(machine, fault == PoweredOff);
                self.schedule(u64::MAX, Remedy::Start(machine));
            }
            Paused => {
                self.sim.set_paused(&host, true);
                self.schedule(u64::MAX, Remedy::Resume(machine));
            }
            HungDisk => self.cluster.disk(machine)?.stall(u64::MAX),
            Isolated | CannotSend | CannotReceive | PartlyConnected | SlowLinks => {
                for other in self.others(machine) {
                    let peer = name(other);
                    let sim = &mut self.sim;
                    match fault {
                        CannotSend => sim.partition_oneway(&host, peer),
                        CannotReceive => sim.partition_oneway(peer, &host),
                        SlowLinks => {
                            sim.set_link_bandwidth(&host, peer, Some(SLOW_LINK_BYTES_PER_S))
                        }
                        PartlyConnected if other == neighbor => {}
                        _ => sim.partition(&host, peer),
                    }
                }
                self.schedule(u64::MAX, Remedy::RestoreLinks(machine));
            }
        }
        Ok(())
    }
}
