//! `simulation status`: tries each claim of `trireme status`, from every server, under lasting faults.
//!
//! Each round begins with a healthy cluster, which must claim its full tolerance. Then any number of servers and links
//! fail. The round ends by inflicting one of the losses that a server claims to be tolerated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::ValueEnum;
use futures_util::FutureExt;
use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};
use tokio::task::JoinHandle;
use trireme_check::history::Outcome;
use trireme_client::v1::ServerStatus;
use trireme_daemon::decision::status as decision;
use trireme_daemon::decision::zone_tolerance::ZoneTolerance;
use trireme_raft::Replica;

use super::liveness::LastingFault;
use super::world::{Remedy, World};
use super::{client, status_server};
use crate::determinism::elapsed_ms;
use crate::disk::Damage;
use crate::machine::name;

const ROUNDS: usize = 3;
const MAX_FAULTS: usize = 3;
/// Time within which the status must reflect a fault, or its end.
const SETTLE_MS: u64 = 20_000;
/// A server that takes longer to respond makes no claim.
const STATUS_TIMEOUT_MS: u64 = 5_000;
/// Time within which a server must accept a write. It allows for several elections.
const WRITE_TIMEOUT_MS: u64 = 20_000;
/// How long a server that claims a lost quorum is observed to reject writes.
const REJECTION_MS: u64 = 2_000;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The key of the probes. The checkers ignore it.
const PROBE_KEY: &str = "/probe";

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// One of the faults of the liveness phase.
    Server,
    CutLink,
    CutLinkOneWay,
    InboundBlocked,
    ApiPortClosed,
    DamagedStore,
}

const FAULTS: [Fault; 8] = [
    Fault::Server,
    Fault::Server,
    Fault::CutLink,
    Fault::CutLink,
    Fault::CutLinkOneWay,
    Fault::InboundBlocked,
    Fault::ApiPortClosed,
    Fault::DamagedStore,
];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// The server on this machine is healthy, so it accepts writes.
    Healthy(u64),
    /// The server on this machine is the leader, and is healthy.
    Leads(u64),
    /// The quorum is lost as seen from this machine, so its server accepts no write.
    NoQuorum(u64),
    ToleratesServers(usize),
    ToleratesZone(String),
}

impl World {
    pub(super) fn run_status_phases(&mut self) -> Result<()> {
        self.start()?;

        for _ in 0..ROUNDS {
            self.check_full_health()?;
            for _ in 0..self.random.random_range(0..=MAX_FAULTS) {
                self.inject_status_fault()?;
            }
            self.run_for(SETTLE_MS)?;
            self.check_claims()?;

            self.cluster.closed_api_ports.borrow_mut().clear();
            self.heal();
            self.wait_until_healthy()?;
        }
        self.check_history()
    }

    /// Checks that a cluster without faults raises no false alarm on any server.
    fn check_full_health(&mut self) -> Result<()> {
        let end_ms = elapsed_ms() + SETTLE_MS;
        let tolerance = self.cluster.plan.minority();
        let is_full = |servers: &Vec<ServerStatus>| {
            servers.iter().all(|server| server.healthy)
                && decision::has_quorum(servers)
                && decision::failure_tolerance(servers) == tolerance
        };
        loop {
            let statuses = self.statuses()?;
            if statuses.len() == self.api_servers().len() && statuses.values().all(is_full) {
                return Ok(());
            }
            if elapsed_ms() > end_ms {
                bail!("a cluster without faults reports {statuses:?}");
            }
            self.run_for(1)?;
        }
    }

    fn inject_status_fault(&mut self) -> Result<()> {
        let mut servers = self.shuffled_servers();
        if self.random.random_ratio(1, 3) {
            let leader = self.cluster.machines.leader();
            servers.sort_by_key(|machine| Some(*machine) != leader);
        }
        let machine = servers[0];
        let peer = servers[1];

        let fault = self.choose(&FAULTS);
        let message = format_args!("{fault:?} of {}, peer {}", name(machine), name(peer));
        self.record_fault(message);
        match fault {
            Fault::Server => {
                let fault = self.choose(LastingFault::value_variants());
                self.inject_lasting(fault, machine, peer)?;
            }
            Fault::CutLink => self.sim.partition(name(machine), name(peer)),
            Fault::CutLinkOneWay => self.sim.partition_oneway(name(machine), name(peer)),
            Fault::InboundBlocked => self.sim.set_inbound_blocked(name(machine), true),
            Fault::ApiPortClosed => {
                self.cluster.closed_api_ports.borrow_mut().insert(machine);
            }
            Fault::DamagedStore if self.damaged.is_empty() => {
                self.damage(machine, Damage::TableBitRot)?;
            }
            Fault::DamagedStore => {}
        }
        self.schedule(u64::MAX, Remedy::RestoreLinks(machine));
        self.schedule(u64::MAX, Remedy::UnblockInbound(machine));
        Ok(())
    }

    fn api_servers(&self) -> Vec<u64> {
        let mut servers = self.servers();
        servers.retain(|machine| !self.cluster.plan.is_witness(*machine));
        servers
    }

    /// Returns the cluster's status as each server that responds reports it.
    fn statuses(&mut self) -> Result<BTreeMap<u64, Vec<ServerStatus>>> {
        let request = |machine| Some((machine, status_server::request(&self.cluster, machine)?));
        let requests: BTreeMap<_, _> = self.api_servers().into_iter().filter_map(request).collect();
        self.run_until(STATUS_TIMEOUT_MS, |_| {
            requests.values().all(JoinHandle::is_finished)
        })?;

        let responses = requests
            .into_iter()
            .filter_map(|(machine, request)| Some((machine, request.now_or_never()?.ok()?)));
        Ok(responses.collect())
    }

    /// Returns the claims of all servers, each with one of the machines that make it.
    fn claims(&mut self) -> Result<BTreeMap<Claim, u64>> {
        let mut claims = BTreeMap::new();
        for (source, servers) in self.statuses()? {
            let problems = servers.iter().map(|server| &server.message);
            let message = format_args!("reports {:?}", Vec::from_iter(problems));
            self.cluster.record.note(&name(source), message);
            for claim in self.claims_in(source, &servers) {
                claims.insert(claim, source);
            }
        }
        Ok(claims)
    }

    fn claims_in(&self, source: u64, servers: &[ServerStatus]) -> Vec<Claim> {
        if !decision::has_quorum(servers) {
            return vec![Claim::NoQuorum(source)];
        }

        let if_healthy = |status: &ServerStatus| {
            let mut machines = self.api_servers().into_iter();
            machines.find(|machine| status.healthy && name(*machine) == decision::name(status))
        };
        let healthy = servers.iter().filter_map(if_healthy);
        let mut claims: Vec<Claim> = healthy.map(Claim::Healthy).collect();
        let leader = decision::leader(servers).and_then(if_healthy);
        claims.extend(leader.map(Claim::Leads));

        let tolerance = decision::failure_tolerance(servers);
        if tolerance > 0 {
            claims.push(Claim::ToleratesServers(tolerance));
        }
        if let Some(tolerance) = ZoneTolerance::of(servers)
            && tolerance.servers_without_zone.is_empty()
        {
            let zones = servers.iter().map(|server| server.zone.clone());
            let tolerated = zones.filter(|zone| !tolerance.critical_zones.contains(zone));
            claims.extend(tolerated.map(Claim::ToleratesZone));
        }
        claims
    }

    fn check_claims(&mut self) -> Result<()> {
        let is_loss =
            |claim: &Claim| matches!(claim, Claim::ToleratesServers(_) | Claim::ToleratesZone(_));
        for (claim, source) in self.claims()? {
            // A claim that has been withdrawn in the meantime was only late.
            if !is_loss(&claim) && !self.is_true(&claim)? && self.claims()?.contains_key(&claim) {
                bail!("{} falsely claims {claim:?}", name(source));
            }
        }

        let losses = self.claims()?.into_iter();
        let losses = losses.filter(|(claim, _)| is_loss(claim));
        if let Some((claim, source)) = losses.choose(&mut self.random)
            && !self.is_true(&claim)?
        {
            bail!("{} falsely claims {claim:?}", name(source));
        }
        Ok(())
    }

    fn is_true(&mut self, claim: &Claim) -> Result<bool> {
        self.cluster.record.note("tries", format_args!("{claim:?}"));
        let mut servers = self.servers();
        match claim {
            Claim::Healthy(machine) => self.any_accepts_write(&[*machine], WRITE_TIMEOUT_MS),
            Claim::Leads(machine) => Ok(self.cluster.machines.leader() == Some(*machine)),
            // `trireme status` makes this claim only if a read fails, so a server that serves reads would withdraw it.
            Claim::NoQuorum(machine) => Ok(!self.any_accepts_write(&[*machine], REJECTION_MS)?
                || self.any_succeeds(&[*machine], WRITE_TIMEOUT_MS, read_until_served)?),
            Claim::ToleratesServers(count) => {
                servers.shuffle(&mut self.random);
                if self.random.random() {
                    let leader = self.cluster.machines.leader();
                    servers.sort_by_key(|machine| Some(*machine) != leader);
                }
                self.survives_loss_of(servers.into_iter().take(*count).collect())
            }
            Claim::ToleratesZone(zone) => {
                servers.retain(|machine| self.cluster.plan.zone(*machine) == *zone);
                self.survives_loss_of(servers.into_iter().collect())
            }
        }
    }

    fn survives_loss_of(&mut self, machines: BTreeSet<u64>) -> Result<bool> {
        self.record_fault(format_args!("servers {machines:?} lose power"));
        for machine in machines {
            self.power_cycle(machine, u64::MAX);
        }
        self.any_accepts_write(&self.api_servers(), WRITE_TIMEOUT_MS)
    }

    fn any_accepts_write(&mut self, machines: &[u64], limit_ms: u64) -> Result<bool> {
        self.any_succeeds(machines, limit_ms, write_until_accepted)
    }

    /// Sends a request to several servers at once. Returns true if one of them completes it in time.
    fn any_succeeds<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        machines: &[u64],
        limit_ms: u64,
        request: fn(Arc<Replica>) -> F,
    ) -> Result<bool> {
        let start = |machine: &u64| self.cluster.on_server(*machine, request);
        let tasks: Vec<_> = machines.iter().filter_map(start).collect();
        self.run_until(limit_ms, |_| tasks.iter().any(JoinHandle::is_finished))?;

        let mut has_succeeded = false;
        for mut task in tasks {
            // The task also ends when its server exits.
            has_succeeded |= matches!((&mut task).now_or_never(), Some(Ok(())));
            task.abort();
        }
        Ok(has_succeeded)
    }
}

async fn read_until_served(replica: Arc<Replica>) {
    while replica.read_barrier().await.is_err() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns once a transaction has passed through the Raft log.
async fn write_until_accepted(replica: Arc<Replica>) {
    loop {
        let attempt = client::swap(&replica, PROBE_KEY, 0, 0);
        if let Ok((Outcome::Done | Outcome::Mismatch, _)) =
            tokio::time::timeout(ATTEMPT_TIMEOUT, attempt).await
        {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
