//! The desired state of the host's network, and the checks that restore it.
//!
//! The agent's sync loops change the state and the kernel together, under a lock. A check takes the same lock, so any
//! difference that it finds is the work of another program. Until the first sync, the state is that of the
//! [checkpoints](super::checkpoint).

use super::checkpoint::{Checkpoint, Checkpoints};
use super::firewall::FirewallPlan;
use super::routes::RoutePlan;
use crate::host::drift::{Check, CheckError, Outcome, POLL_INTERVAL, Repair, Resource};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use trireme_network::dns::{self, Snapshot};
use trireme_network::monitor::{Change, Monitor};
use trireme_network::table::Table;
use trireme_network::{
    NetworkError, NodeRoutes, PodNetwork, PolicyRules, ServiceRules, conntrack, sysctl,
};
use trireme_sync::lock;

pub(crate) const FIREWALL_CHECK: &str = "the host firewall rules";
/// The delay before the first check of everything. An agent that reaches a server has replaced the checkpoints by then.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(1);
/// The pause after writing checkpoints: a multiple of the CPU time used, so that they use at most 5 % of a core.
const CHECKPOINT_PAUSE_FACTOR: u32 = 20;
const MIN_CHECKPOINT_PAUSE: Duration = Duration::from_millis(200);

/// The Service tables of both IP families. Each is `None` unless the cluster has that family.
#[derive(Default)]
pub(crate) struct ServiceTables {
    pub ipv4: Option<ServiceRules>,
    pub ipv6: Option<ServiceRules<Ipv6Addr>>,
}

#[derive(Default)]
pub(crate) struct PolicyTables {
    pub ipv4: PolicyRules,
    /// `None` until a local pod has an IPv6 address.
    pub ipv6: Option<PolicyRules<Ipv6Addr>>,
}

/// The nft scripts of both IP families, displayed as one script.
struct Scripts<Ipv4, Ipv6> {
    ipv4: Option<Ipv4>,
    ipv6: Option<Ipv6>,
}

impl<Ipv4, Ipv6> Scripts<Ipv4, Ipv6> {
    /// Returns `None` if neither family has a script.
    fn new(ipv4: Option<Ipv4>, ipv6: Option<Ipv6>) -> Option<Self> {
        (ipv4.is_some() || ipv6.is_some()).then_some(Scripts { ipv4, ipv6 })
    }
}

impl<Ipv4: Display, Ipv6: Display> Display for Scripts<Ipv4, Ipv6> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(script) = &self.ipv4 {
            script.fmt(formatter)?;
        }
        if let Some(script) = &self.ipv6 {
            script.fmt(formatter)?;
        }
        Ok(())
    }
}

impl ServiceTables {
    fn script(&self) -> Option<impl Display> {
        Scripts::new(
            self.ipv4.as_ref().and_then(ServiceRules::script),
            self.ipv6.as_ref().and_then(ServiceRules::script),
        )
    }

    /// Returns true if this process has written the tables of all IP families, and the kernel still has them.
    fn are_in_kernel(&self) -> Result<bool, NetworkError> {
        Ok(match (&self.ipv4, &self.ipv6) {
            (None, None) => false,
            (Some(ipv4), None) => ipv4.is_in_kernel()?,
            (None, Some(ipv6)) => ipv6.is_in_kernel()?,
            (Some(ipv4), Some(ipv6)) => ipv4.is_in_kernel()? && ipv6.is_in_kernel()?,
        })
    }
}

impl PolicyTables {
    fn script(&self) -> Option<impl Display> {
        Scripts::new(
            self.ipv4.script(),
            self.ipv6.as_ref().and_then(PolicyRules::script),
        )
    }
}

pub(crate) struct HostNetwork {
    pub pods: PodNetwork,
    pub services: Mutex<ServiceTables>,
    pub policies: Mutex<PolicyTables>,
    pub routes: Mutex<Option<RoutePlan>>,
    /// The DNS records. `None` until they are known.
    pub names: watch::Sender<Option<Arc<Snapshot>>>,
    pub custom_dns: watch::Sender<dns::CustomRules>,
    firewall: Mutex<Option<FirewallPlan>>,
    /// The plan that was last applied. Applying another one is an update, not a repair.
    applied_firewall: Mutex<Option<FirewallPlan>>,
    firewall_trigger: Arc<Notify>,
    dns_address: IpAddr,
    /// The tables that another program has written to.
    altered_tables: Mutex<BTreeSet<Table>>,
    checkpoints: Checkpoints,
    outdated: Mutex<BTreeSet<Checkpoint>>,
    has_outdated: Notify,
    /// The checkpoints that should be on disk. The lock is held while checkpoints are written.
    written: Mutex<BTreeSet<Checkpoint>>,
    /// The nftables scripts of the previous process, until this one has its own.
    inherited_scripts: Mutex<BTreeMap<Checkpoint, String>>,
}

impl HostNetwork {
    /// Takes over the state that an earlier process has left. Blocks.
    pub fn open(
        pods: PodNetwork,
        checkpoints: Checkpoints,
        dns_address: IpAddr,
        domain: &str,
    ) -> HostNetwork {
        if let Err(error) = pods.adopt() {
            tracing::warn!(%error, "failed to find the networks of the running pods");
        }
        let records: Option<Vec<dns::ServiceRecord>> = checkpoints.read_json(Checkpoint::Dns);
        let firewall: Option<FirewallPlan> = checkpoints.read_json(Checkpoint::Firewall);
        let inherited_scripts = [Checkpoint::Services, Checkpoint::Policies]
            .into_iter()
            .filter_map(|checkpoint| Some((checkpoint, checkpoints.read(checkpoint)?)))
            .collect();
        let mut written = BTreeSet::from(Checkpoint::ALL);
        written.retain(|checkpoint| checkpoints.exists(*checkpoint));

        HostNetwork {
            pods,
            services: Mutex::default(),
            policies: Mutex::default(),
            routes: Mutex::new(checkpoints.read_json(Checkpoint::Routes)),
            names: watch::Sender::new(
                records.map(|records| Arc::new(Snapshot::new(domain, records))),
            ),
            custom_dns: watch::Sender::new(
                checkpoints
                    .read_json(Checkpoint::CustomDns)
                    .unwrap_or_default(),
            ),
            applied_firewall: Mutex::new(firewall.clone()),
            firewall: Mutex::new(firewall),
            firewall_trigger: Arc::default(),
            dns_address,
            altered_tables: Mutex::default(),
            checkpoints,
            outdated: Mutex::default(),
            has_outdated: Notify::new(),
            written: Mutex::new(written),
            inherited_scripts: Mutex::new(inherited_scripts),
        }
    }

    pub fn set_firewall(&self, plan: FirewallPlan) {
        if lock(&self.firewall).replace(plan.clone()) != Some(plan) {
            self.firewall_trigger.notify_one();
            self.changed(Checkpoint::Firewall);
        }
    }

    /// Removes the routes and tunnels, and stops restoring them.
    pub fn clear_routes(&self) -> Result<(), NetworkError> {
        self.forget(Checkpoint::Routes);
        lock(&self.routes).take();
        NodeRoutes::clear()
    }

    /// Removes the NetworkPolicy rules, and stops restoring them.
    pub fn clear_policies(&self) -> Result<(), NetworkError> {
        self.forget(Checkpoint::Policies);
        let _no_check = lock(&self.policies);
        PolicyRules::clear()
    }

    fn forget(&self, checkpoint: Checkpoint) {
        lock(&self.written).remove(&checkpoint);
        lock(&self.inherited_scripts).remove(&checkpoint);
        self.checkpoints.remove(checkpoint);
    }

    /// Schedules the writing of a checkpoint.
    pub fn changed(&self, checkpoint: Checkpoint) {
        lock(&self.outdated).insert(checkpoint);
        self.has_outdated.notify_one();
    }

    /// Keeps the checkpoints current. Never returns.
    pub async fn keep_checkpointed(self: Arc<Self>) {
        loop {
            self.has_outdated.notified().await;
            let cpu_time = self.clone().write_checkpoints().await;
            tokio::time::sleep(MIN_CHECKPOINT_PAUSE.max(cpu_time * CHECKPOINT_PAUSE_FACTOR)).await;
        }
    }

    /// Writes the outdated checkpoints, and returns the CPU time that this has used. The wall time can be much longer,
    /// because a sync holds its lock for seconds in a large cluster.
    pub async fn write_checkpoints(self: Arc<Self>) -> Duration {
        let write = move || {
            let started = thread_cpu_time();
            let mut written = lock(&self.written);
            let outdated = std::mem::take(&mut *lock(&self.outdated));
            for checkpoint in outdated {
                match self.write_checkpoint(checkpoint) {
                    Ok(true) => _ = written.insert(checkpoint),
                    Ok(false) => {}
                    Err(error) => {
                        tracing::warn!(%error, "failed to checkpoint the network state");
                        lock(&self.outdated).insert(checkpoint);
                    }
                }
            }
            thread_cpu_time().saturating_sub(started)
        };
        tokio::task::spawn_blocking(write).await.unwrap_or_default()
    }

    /// Writes the checkpoints again that another program has deleted. Blocks.
    pub fn restore_checkpoints(&self, repairs: &mut Vec<Repair>) -> io::Result<()> {
        let written = lock(&self.written);
        let mut missing = written.clone();
        missing.retain(|checkpoint| !self.checkpoints.exists(*checkpoint));

        for checkpoint in missing {
            if self.write_checkpoint(checkpoint)? {
                let subject = format!("the checkpoint {}", checkpoint.file_name());
                repairs.push(Repair::new(Resource::Directory, subject));
            }
        }
        Ok(())
    }

    /// Returns false if the state is not known yet, and nothing was written.
    fn write_checkpoint(&self, checkpoint: Checkpoint) -> io::Result<bool> {
        // The content is rendered first, so that a disk that hangs cannot block a sync through the lock of its state.
        let Some(content) = self.content_of(checkpoint) else {
            return Ok(false);
        };
        self.checkpoints.write(checkpoint, &content)?;
        Ok(true)
    }

    fn content_of(&self, checkpoint: Checkpoint) -> Option<String> {
        match checkpoint {
            Checkpoint::Dns => {
                let names = self.names.borrow().clone()?;
                serde_json::to_string(names.services()).ok()
            }
            Checkpoint::CustomDns => serde_json::to_string(&*self.custom_dns.borrow()).ok(),
            Checkpoint::Services => self.latest_script(checkpoint, lock(&self.services).script()),
            Checkpoint::Policies => self.latest_script(checkpoint, lock(&self.policies).script()),
            Checkpoint::Routes => serde_json::to_string(lock(&self.routes).as_ref()?).ok(),
            Checkpoint::Firewall => serde_json::to_string(lock(&self.firewall).as_ref()?).ok(),
        }
    }

    /// Returns `own`, or else the last script that was applied. `own` is `None` before the first sync, and after a failed Service sync.
    fn latest_script(&self, checkpoint: Checkpoint, own: Option<impl Display>) -> Option<String> {
        let mut inherited = lock(&self.inherited_scripts);
        if let Some(own) = own {
            inherited.remove(&checkpoint);
            return Some(own.to_string());
        }
        let inherited = inherited.get(&checkpoint).cloned();
        inherited.or_else(|| self.checkpoints.read(checkpoint))
    }

    /// Restores the network whenever another program changes it. Never returns.
    pub async fn keep_restored(
        self: Arc<Self>,
        mut monitor: Monitor,
        outcomes: mpsc::Sender<Outcome>,
    ) {
        let mut tasks = JoinSet::new();
        let mut triggers = Vec::new();
        for (change, check) in self.checks() {
            triggers.push((change, check.trigger()));
            tasks.spawn(check.run(outcomes.clone()));
        }

        let mut first_check = std::pin::pin!(tokio::time::sleep(FIRST_CHECK_DELAY));
        let mut has_checked = false;
        loop {
            let changes = tokio::select! {
                changes = monitor.changes() => changes,
                () = &mut first_check, if !has_checked => {
                    has_checked = true;
                    BTreeSet::from([Change::Unknown])
                }
            };
            for change in &changes {
                if let Change::Table(table) = change {
                    lock(&self.altered_tables).insert(*table);
                }
            }
            for (change, trigger) in &triggers {
                if changes.contains(change) || changes.contains(&Change::Unknown) {
                    trigger.notify_one();
                }
            }
        }
    }

    /// Returns the checks, each with the change that triggers it.
    fn checks(self: &Arc<Self>) -> [(Change, Check); 7] {
        let check =
            |name, restore: fn(&HostNetwork, &mut Vec<Repair>) -> Result<(), CheckError>| {
                let network = self.clone();
                Check::new(name, move |repairs| restore(&network, repairs))
            };
        // iptables-legacy, WireGuard and most sysctls send no notifications. The monitor also ignores a routing daemon
        // that moves the route to a node to another gateway.
        let firewall = check(FIREWALL_CHECK, Self::restore_firewall)
            .triggered_by(self.firewall_trigger.clone());
        [
            (
                Change::Table(Table::Services),
                check("the Service rules", Self::restore_services).without_delay(),
            ),
            (
                Change::Table(Table::Policies),
                check("the NetworkPolicy rules", Self::restore_policies).without_delay(),
            ),
            (
                Change::HostFirewall,
                firewall.without_delay().every(POLL_INTERVAL),
            ),
            (
                Change::Routes,
                check("the routes", Self::restore_routes).every(POLL_INTERVAL),
            ),
            (
                Change::Pods,
                check("the pods' interfaces", Self::restore_pods),
            ),
            (
                Change::Addresses,
                check("the DNS address", Self::restore_dns_address),
            ),
            (
                Change::Sysctls,
                check("the sysctls", Self::restore_sysctls).every(POLL_INTERVAL),
            ),
        ]
    }

    fn restore_services(&self, repairs: &mut Vec<Repair>) -> Result<(), CheckError> {
        let tables = lock(&self.services);
        // Render the script only for a repair, because it has every endpoint of the cluster.
        let is_altered = lock(&self.altered_tables).contains(&Table::Services);
        if !is_altered && tables.are_in_kernel()? {
            return Ok(());
        }

        let script = self.latest_script(Checkpoint::Services, tables.script());
        self.restore_table(Table::Services, script, repairs)?;
        if !repairs.is_empty()
            && let Err(error) = conntrack::delete_untranslated_udp()
        {
            tracing::warn!(%error, "failed to delete the UDP conntrack entries from before the repair; their flows may not reach Services");
        }
        Ok(())
    }

    fn restore_policies(&self, repairs: &mut Vec<Repair>) -> Result<(), CheckError> {
        let tables = lock(&self.policies);
        let script = self.latest_script(Checkpoint::Policies, tables.script());
        self.restore_table(Table::Policies, script, repairs)
    }

    fn restore_table(
        &self,
        table: Table,
        script: Option<String>,
        repairs: &mut Vec<Repair>,
    ) -> Result<(), CheckError> {
        let is_altered = lock(&self.altered_tables).remove(&table);
        let Some(script) = script else {
            return Ok(());
        };
        if is_altered || table.is_missing(&script)? {
            table.replace(&script).inspect_err(|_| {
                lock(&self.altered_tables).insert(table);
            })?;
            repairs.push(Repair::new(
                Resource::Table,
                format!("the nftables table {}", table.name()),
            ));
        }
        Ok(())
    }

    fn restore_firewall(&self, repairs: &mut Vec<Repair>) -> Result<(), CheckError> {
        let Some(plan) = lock(&self.firewall).clone() else {
            return Ok(());
        };
        let chains = plan.apply(self.dns_address)?;
        let is_update = lock(&self.applied_firewall).replace(plan.clone()) != Some(plan);
        for chain in chains {
            match is_update {
                true => tracing::info!(
                    chain,
                    "added rules that accept pod traffic to a host firewall chain that blocks by default"
                ),
                false => repairs.push(Repair::new(
                    Resource::FirewallRule,
                    format!("the rules for pod traffic in the chain {chain}"),
                )),
            }
        }
        Ok(())
    }

    fn restore_routes(&self, repairs: &mut Vec<Repair>) -> Result<(), CheckError> {
        let plan = lock(&self.routes);
        let Some(RoutePlan { routes, peers }) = &*plan else {
            return Ok(());
        };
        let report = collect(repairs, |restored| routes.restore(peers, restored))?;
        match report.failed.first() {
            Some((node, cause)) => Err(format!("node {node}: {cause}").into()),
            None => Ok(()),
        }
    }

    fn restore_pods(&self, repairs: &mut Vec<Repair>) -> Result<(), CheckError> {
        Ok(collect(repairs, |restored| self.pods.restore(restored))?)
    }

    fn restore_dns_address(&self, repairs: &mut Vec<Repair>) -> Result<(), CheckError> {
        let address = self.dns_address;
        if dns::claim_address(address)? {
            repairs.push(Repair::new(
                Resource::Address,
                format!("the DNS address {address}"),
            ));
        }
        Ok(())
    }

    fn restore_sysctls(&self, repairs: &mut Vec<Repair>) -> Result<(), CheckError> {
        let mut names = Vec::new();
        let result = sysctl::restore(&mut names);
        let repair = |name| Repair::new(Resource::Sysctl, format!("the sysctl {name}"));
        repairs.extend(names.into_iter().map(repair));
        Ok(result?)
    }
}

/// Returns the CPU time that the calling thread has used so far.
fn thread_cpu_time() -> Duration {
    // The call fails only for invalid arguments.
    let Ok(usage) = getrusage(UsageWho::RUSAGE_THREAD) else {
        return Duration::ZERO;
    };
    let total = usage.user_time() + usage.system_time();
    Duration::from_micros(total.num_microseconds().unsigned_abs())
}

/// Runs a restoration of `trireme-network`, and adds what it has restored to `repairs`.
fn collect<T>(
    repairs: &mut Vec<Repair>,
    restore: impl FnOnce(&mut Vec<trireme_network::Repair>) -> T,
) -> T {
    let mut restored = Vec::new();
    let result = restore(&mut restored);
    for repair in restored {
        let resource = match repair.resource {
            trireme_network::Resource::Route => Resource::Route,
            trireme_network::Resource::Rule => Resource::RoutingRule,
            trireme_network::Resource::Address => Resource::Address,
            trireme_network::Resource::Link => Resource::Link,
            trireme_network::Resource::Neighbour => Resource::Neighbour,
        };
        repairs.push(Repair::new(resource, repair.subject));
    }
    result
}
