//! NetworkPolicy enforcement: watches the policies and programs the kernel rules for this node's pods.
//!
//! Namespaces and the pods of other nodes are watched only while a policy selects peers by label or uses named ports.

pub(crate) mod derive;

use crate::host::checkpoint::Record;
use crate::host::sync::lock;
use crate::network::checkpoint::Checkpoint;
use crate::network::host::HostNetwork;
use crate::network::{NodeNetwork, ipv6};
pub(crate) use derive::PolicyPod;
use derive::{ClusterState, ParsedPolicy};
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_client::{Change, Client, Informer, InformerOptions, ListOptions};
use trireme_model::typed::Written;
use trireme_model::{kinds, meta};
use trireme_network::{Address, Addresses, NetworkError, PolicyRules};
use trireme_node_lifecycle::SandboxState;

/// Minimum debounce delay for API changes. Changes of local pods are applied immediately.
const MIN_DEBOUNCE_DELAY: Duration = Duration::from_millis(10);
/// The debounce delay before a sync of the NetworkPolicy rules is at least this multiple of the previous sync's
/// duration. Debounced syncs therefore use at most 20% of a CPU, even in a large cluster.
const DEBOUNCE_FACTOR: u32 = 4;
/// Delay before retrying a failed API request or kernel update.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new pod waits for its policy rules to be applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// A value higher than any real generation of the set of local pods. Marking it as applied makes `wait_until_applied`
/// return immediately, so that pods do not wait for NetworkPolicy rules.
const ALL_GENERATIONS: u64 = u64::MAX;

/// The error for a pod whose NetworkPolicy rules were not applied within [`APPLY_TIMEOUT`].
#[derive(Debug, thiserror::Error)]
#[error("timed out waiting for NetworkPolicies to be applied")]
pub(crate) struct PolicyTimeout;

/// This node's pods by UID, and a generation number that is incremented whenever the pods change.
#[derive(Clone, Debug, Default)]
struct LocalPods {
    pods: BTreeMap<String, PolicyPod>,
    generation: u64,
}

/// NetworkPolicy state shared with the pod workers.
pub(crate) struct Policies {
    local_pods: watch::Sender<LocalPods>,
    /// The latest generation of `local_pods` that has been applied to the kernel rules.
    applied_generation: watch::Sender<u64>,
}

impl Policies {
    /// Creates the NetworkPolicy state with the pods that the previous agent process checkpointed, so that the first
    /// sync of the kernel rules includes them.
    pub fn new(records: &[Record]) -> Policies {
        let mut pods = BTreeMap::new();
        for (uid, saved) in records {
            if let Some((pod, runtime)) = saved
                && let SandboxState::Ready { ip } = &runtime.sandbox
                && let Some(addresses) = ipv6::addresses(ip, runtime.second_ip.as_deref())
                && let Some(subject) = subject(pod, addresses)
            {
                pods.insert(uid.clone(), subject);
            }
        }
        Policies {
            local_pods: watch::channel(LocalPods {
                pods,
                generation: 1,
            })
            .0,
            applied_generation: watch::channel(0).0,
        }
    }

    /// Adds or updates a local pod for NetworkPolicy enforcement, or removes it if `at` is `None`. Returns a generation
    /// number. Pass it to [`Policies::wait_until_applied`] to wait until the kernel rules reflect this change.
    pub fn set_pod(&self, uid: &str, at: Option<(&Pod, Addresses)>) -> u64 {
        let new = at.and_then(|(pod, addresses)| subject(pod, addresses));
        self.local_pods.send_if_modified(|local| {
            let changed = local.pods.get(uid) != new.as_ref();
            if changed {
                local.generation += 1;
                match new {
                    Some(new) => local.pods.insert(uid.to_owned(), new),
                    None => local.pods.remove(uid),
                };
            }
            changed
        });
        self.local_pods.borrow().generation
    }

    /// Waits until the kernel's NetworkPolicy rules reflect the local pods as of generation `change`, a number returned
    /// by `set_pod`.
    pub async fn wait_until_applied(&self, change: u64) -> Result<(), PolicyTimeout> {
        let mut current = self.applied_generation.subscribe();
        let reached = current.wait_for(|current| *current >= change);
        match tokio::time::timeout(APPLY_TIMEOUT, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(PolicyTimeout),
        }
    }
}

fn subject(pod: &Pod, addresses: Addresses) -> Option<PolicyPod> {
    PolicyPod::at(addresses, &pod.write().ok()?)
}

/// Cluster-wide watches of pods and namespaces, which are needed because policies can select them as peers.
struct PeerWatches {
    _informers: [Informer; 2],
    pods: mpsc::Receiver<Change>,
    namespaces: mpsc::Receiver<Change>,
    pods_listed: bool,
    namespaces_listed: bool,
}

enum PeerChange {
    Pod(Change),
    Namespace(Change),
}

impl PeerWatches {
    fn run(client: &Client) -> PeerWatches {
        let start = |kind| Informer::start(client.clone(), kind, InformerOptions::default());
        let (pod_informer, pods) = start(kinds::POD);
        let (namespace_informer, namespaces) = start(kinds::NAMESPACE);
        PeerWatches {
            _informers: [pod_informer, namespace_informer],
            pods,
            namespaces,
            pods_listed: false,
            namespaces_listed: false,
        }
    }

    /// Returns the next pod or namespace change. Never completes while the watches are stopped.
    async fn next(peers: &mut Option<PeerWatches>) -> Option<PeerChange> {
        let Some(peers) = peers else {
            return std::future::pending().await;
        };
        tokio::select! {
            change = peers.pods.recv() => change.map(PeerChange::Pod),
            change = peers.namespaces.recv() => change.map(PeerChange::Namespace),
        }
    }
}

#[derive(Default)]
struct State {
    cluster: ClusterState,
    listed: bool,
    peers: Option<PeerWatches>,
}

impl State {
    /// Returns true if all watches that the rules depend on have synced.
    fn is_synced(&self) -> bool {
        let peers = self.peers.as_ref();
        self.listed && peers.is_none_or(|peers| peers.pods_listed && peers.namespaces_listed)
    }

    /// Applies a NetworkPolicy change. Returns true if the rules may need an update.
    fn apply_policy_change(&mut self, change: Change, client: &Client) -> bool {
        let key = |policy: &Value| {
            let namespace = meta::namespace(policy);
            let name = meta::name(policy);
            (namespace.to_owned(), name.to_owned())
        };
        match change {
            Change::Upsert(policy) => match ParsedPolicy::read(&policy) {
                Ok(parsed) => {
                    self.cluster.policies.insert(key(&policy), parsed);
                }
                Err(error) => {
                    let (namespace, name) = key(&policy);
                    tracing::warn!(namespace, name, %error, "failed to parse a NetworkPolicy");
                    return false;
                }
            },
            Change::Delete(policy) => {
                self.cluster.policies.remove(&key(&policy));
            }
            Change::Progress { .. } if self.listed => return false,
            Change::Progress { .. } => self.listed = true,
        }

        let needed = self
            .cluster
            .policies
            .values()
            .any(|parsed| parsed.references_pods);
        if needed != self.peers.is_some() {
            self.peers = needed.then(|| PeerWatches::run(client));
            self.cluster.all.clear();
            self.cluster.namespaces.clear();
        }
        true
    }

    /// Syncs the kernel rules for the given local pods.
    fn sync_rules(
        &mut self,
        local: BTreeMap<String, PolicyPod>,
        host: &HostNetwork,
    ) -> Result<(), NetworkError> {
        self.cluster.local = local;
        let mut tables = lock(&host.policies);
        if self.cluster.local.values().any(PolicyPod::has_ipv6) {
            tables.ipv6.get_or_insert_default();
        }
        write(&mut tables.ipv4, &self.cluster, host)?;
        match &mut tables.ipv6 {
            Some(rules) => write(rules, &self.cluster, host),
            None => Ok(()),
        }
    }

    fn apply_peer_change(&mut self, peer_change: PeerChange) -> bool {
        let all = &mut self.cluster.all;
        let namespaces = &mut self.cluster.namespaces;
        let Some(peers) = &mut self.peers else {
            return false;
        };
        match peer_change {
            PeerChange::Pod(Change::Upsert(pod)) => {
                let uid = meta::uid(&pod);
                let new = PolicyPod::read(&pod);
                let changed = all.get(uid) != new.as_ref();
                match new {
                    Some(new) => all.insert(uid.to_owned(), new),
                    None => all.remove(uid),
                };
                changed
            }
            PeerChange::Pod(Change::Delete(pod)) => all.remove(meta::uid(&pod)).is_some(),
            PeerChange::Pod(Change::Progress { .. }) => {
                !std::mem::replace(&mut peers.pods_listed, true)
            }
            PeerChange::Namespace(Change::Upsert(namespace)) => {
                let labels = derive::labels(&namespace);
                let name = meta::name(&namespace).to_owned();
                namespaces.insert(name, labels.clone()) != Some(labels)
            }
            PeerChange::Namespace(Change::Delete(namespace)) => {
                namespaces.remove(meta::name(&namespace)).is_some()
            }
            PeerChange::Namespace(Change::Progress { .. }) => {
                !std::mem::replace(&mut peers.namespaces_listed, true)
            }
        }
    }
}

/// Waits until the API server serves NetworkPolicies. API servers that run the first Trireme release do not serve them.
/// In that case, pods start without waiting for policy rules, and the existing kernel rules stay in place.
async fn wait_until_served(network: &NodeNetwork) {
    let options = ListOptions::default();
    loop {
        match network
            .context
            .client
            .list(kinds::NETWORK_POLICY, &options)
            .await
        {
            Ok(_) => break,
            Err(error) if error.is_not_found() => {
                network
                    .policies
                    .applied_generation
                    .send_replace(ALL_GENERATIONS);
            }
            Err(error) => tracing::debug!(%error, "failed to list NetworkPolicies"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    network.policies.applied_generation.send_replace(0);
}

/// Watches NetworkPolicies and their peers, and syncs the kernel rules, until `shutdown`.
pub(crate) async fn run(network: Arc<NodeNetwork>, shutdown: CancellationToken) {
    if !network.context.config.network.has_network_policy {
        network
            .policies
            .applied_generation
            .send_replace(ALL_GENERATIONS);
        return;
    }
    tokio::select! {
        () = wait_until_served(&network) => {}
        () = shutdown.cancelled() => return,
    }
    let options = InformerOptions::default();
    let (_informer, mut policies) = Informer::start(
        network.context.client.clone(),
        kinds::NETWORK_POLICY,
        options,
    );
    let mut local = network.policies.local_pods.subscribe();
    let mut state = State::default();
    let mut debounce = MIN_DEBOUNCE_DELAY;

    // Time of the next pending sync, if any.
    let mut due: Option<Instant> = None;
    loop {
        let changed = tokio::select! {
            change = policies.recv() => match change {
                Some(change) => state.apply_policy_change(change, &network.context.client),
                None => return,
            },
            peer_change = PeerWatches::next(&mut state.peers) => match peer_change {
                Some(peer_change) => state.apply_peer_change(peer_change),
                None => return,
            },
            // Cannot fail, because `network` owns the sender.
            _ = local.changed() => {
                due = Some(Instant::now());
                false
            }
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                due = None;
                if state.is_synced() {
                    let current = local.borrow().clone();
                    let started = Instant::now();
                    match sync_rules(state, current.pods, network.data_plane.host.clone()).await {
                        Ok((saved, Ok(()))) => {
                            state = saved;
                            network.policies.applied_generation.send_replace(current.generation);
                            network.set_network_problem("policies", None);
                        }
                        Ok((saved, Err(error))) => {
                            state = saved;
                            tracing::error!(%error, "failed to apply NetworkPolicy rules");
                            network.set_network_problem("policies", Some(error.to_string()));
                            due = Some(Instant::now() + RETRY_INTERVAL);
                        }
                        Err(error) => {
                            tracing::error!(%error, "the NetworkPolicy sync task failed");
                            network.set_network_problem("policies", Some(error.to_string()));
                            return;
                        }
                    }
                    debounce = MIN_DEBOUNCE_DELAY.max(started.elapsed() * DEBOUNCE_FACTOR);
                }
                false
            }
            () = shutdown.cancelled() => return,
        };
        if changed {
            due.get_or_insert(Instant::now() + debounce);
        }
    }
}

fn write<A: Address>(
    rules: &mut PolicyRules<A>,
    cluster: &ClusterState,
    host: &HostNetwork,
) -> Result<(), NetworkError> {
    let report = rules.sync(&derive::rules(cluster))?;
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

/// Syncs the kernel's NetworkPolicy rules by running [`State::sync_rules`] on a blocking thread. Gives `state` back
/// together with the result.
async fn sync_rules(
    mut state: State,
    local: BTreeMap<String, PolicyPod>,
    host: Arc<HostNetwork>,
) -> Result<(State, Result<(), NetworkError>), tokio::task::JoinError> {
    tokio::task::spawn_blocking(move || {
        let written = state.sync_rules(local, &host);
        (state, written)
    })
    .await
}
