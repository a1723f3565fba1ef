//! NetworkPolicy enforcement: programs the kernel rules for this node's pods.

pub(crate) mod derive;
pub(crate) mod enforcer;

use crate::host::checkpoint::Record;
use crate::network::checkpoint::Checkpoint;
use crate::network::feed::PolicySnapshot;
use crate::network::host::HostNetwork;
use crate::network::{NodeNetwork, ipv6};
use derive::PolicyPod;
use enforcer::PolicyEnforcer;
use std::sync::Arc;
use tokio::sync::watch;
use trireme_network::{Address, NetworkError, PolicyRules};
use trireme_network_feed::Policies;
use trireme_node_lifecycle::SandboxState;
use trireme_sync::lock;

/// A failure to write the kernel's NetworkPolicy rules.
#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Creates an enforcer with the pods that the previous agent process checkpointed.
pub(crate) fn restore_enforcer(records: &[Record]) -> PolicyEnforcer {
    let checkpoints = records.iter().filter_map(|(_, saved)| saved.as_ref());
    PolicyEnforcer::new(checkpoints.map(|(pod, runtime)| {
        let addresses = match &runtime.sandbox {
            SandboxState::Ready { ip } => ipv6::addresses(ip, runtime.second_ip.as_deref()),
            _ => None,
        };
        (pod, addresses)
    }))
}

/// Keeps the kernel's rules in line with the policies and the local pods.
pub(crate) async fn run(network: Arc<NodeNetwork>, snapshots: watch::Receiver<PolicySnapshot>) {
    let write = |policies, pods| write_rules(&network, policies, pods);
    network.policies.enforce(snapshots, write).await;
}

async fn write_rules(
    network: &NodeNetwork,
    policies: Arc<Policies>,
    pods: Vec<PolicyPod>,
) -> Result<(), WriteError> {
    let host = network.data_plane.host.clone();
    let writing = tokio::task::spawn_blocking(move || write_tables(&host, &policies, &pods));
    let result = async { Ok(writing.await??) }.await;
    let problem = result.as_ref().err().map(WriteError::to_string);
    network.set_network_problem("policies", problem);
    result
}

fn write_tables(
    host: &HostNetwork,
    policies: &Policies,
    pods: &[PolicyPod],
) -> Result<(), NetworkError> {
    let mut tables = lock(&host.policies);
    if pods.iter().any(PolicyPod::has_ipv6) {
        tables.ipv6.get_or_insert_default();
    }
    write_table(&mut tables.ipv4, host, policies, pods)?;
    match &mut tables.ipv6 {
        Some(table) => write_table(table, host, policies, pods),
        None => Ok(()),
    }
}

fn write_table<A: Address>(
    table: &mut PolicyRules<A>,
    host: &HostNetwork,
    policies: &Policies,
    pods: &[PolicyPod],
) -> Result<(), NetworkError> {
    let report = table.sync(&derive::rules(policies, pods))?;
    if report.rebuilt || report.added + report.removed > 0 {
        host.changed(Checkpoint::Policies);
    }
    if report.rebuilt {
        tracing::debug!(
            family = A::FAMILY,
            elements = report.added,
            "rebuilt the NetworkPolicy rules"
        );
    }
    Ok(())
}
