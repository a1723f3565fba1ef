//! Network policies: what there is of them, and the kernel's rules for this node's pods.
//!
//! Other nodes' pods and namespaces are followed only while a policy means pods by their labels or ports.

mod derive;

use crate::host::checkpoint::Record;
use crate::network::{NodeNetwork, ipv6};
pub(crate) use derive::Subject;
use derive::{Asked, World};
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;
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

/// How long changes elsewhere are gathered at least; pods of this node do not wait for others.
const GATHER: Duration = Duration::from_millis(10);
/// And this many times as long as the last round took, so that a large cluster costs a fifth of a processor at most.
const GATHER_ROUNDS: u32 = 4;
/// Pause after the API could not be asked, or the kernel refused the rules.
const RETRY: Duration = Duration::from_secs(1);
/// Rules are looked for this often even if nothing changed: somebody may have removed them.
const RESYNC: Duration = Duration::from_secs(10);
/// How long a new pod waits for the rules that are for it.
const PATIENCE: Duration = Duration::from_secs(10);
/// What stands for every change, also those to come.
const ALL: u64 = u64::MAX;

/// This node's pods by uid, and how often that changed.
#[derive(Clone, Debug, Default)]
struct Own {
    pods: BTreeMap<String, Subject>,
    changes: u64,
}

/// What the rest of the agent tells and asks.
pub(crate) struct Policies {
    own: watch::Sender<Own>,
    /// The last of the changes that the kernel's rules contain.
    in_force: watch::Sender<u64>,
}

impl Policies {
    /// Begins with the pods that an earlier agent left, so that the first rules have them all.
    pub fn new(records: &[Record]) -> Policies {
        let mut pods = BTreeMap::new();
        for (uid, kept) in records {
            if let Some((pod, runtime)) = kept
                && let SandboxState::Ready { ip } = &runtime.sandbox
                && let Some(addresses) = ipv6::addresses(ip, runtime.second_ip.as_deref())
                && let Some(subject) = subject(pod, addresses)
            {
                pods.insert(uid.clone(), subject);
            }
        }
        Policies {
            own: watch::channel(Own { pods, changes: 1 }).0,
            in_force: watch::channel(0).0,
        }
    }

    /// Takes note of a pod at its addresses, or that it has none; answers what [`Policies::in_force`] is to be asked for.
    pub fn know(&self, uid: &str, at: Option<(&Pod, Addresses)>) -> u64 {
        let new = at.and_then(|(pod, addresses)| subject(pod, addresses));
        self.own.send_if_modified(|own| {
            let changed = own.pods.get(uid) != new.as_ref();
            if changed {
                own.changes += 1;
                match new {
                    Some(new) => own.pods.insert(uid.to_owned(), new),
                    None => own.pods.remove(uid),
                };
            }
            changed
        });
        self.own.borrow().changes
    }

    /// Waits until the kernel judges by what was known at that change.
    pub async fn in_force(&self, change: u64) -> Result<(), String> {
        let mut now = self.in_force.subscribe();
        let reached = now.wait_for(|now| *now >= change);
        match tokio::time::timeout(PATIENCE, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err("network policies are not in force yet".to_owned()),
        }
    }
}

fn subject(pod: &Pod, addresses: Addresses) -> Option<Subject> {
    Subject::at(addresses, &pod.write().ok()?)
}

/// Whom policies mean: all pods and namespaces.
struct Others {
    _informers: [Informer; 2],
    pods: mpsc::Receiver<Change>,
    namespaces: mpsc::Receiver<Change>,
    pods_listed: bool,
    namespaces_listed: bool,
}

enum Seen {
    Pod(Change),
    Namespace(Change),
}

impl Others {
    fn follow(client: &Client) -> Others {
        let start = |kind| Informer::start(client.clone(), kind, InformerOptions::default());
        let (of_pods, pods) = start(kinds::POD);
        let (of_namespaces, namespaces) = start(kinds::NAMESPACE);
        Others {
            _informers: [of_pods, of_namespaces],
            pods,
            namespaces,
            pods_listed: false,
            namespaces_listed: false,
        }
    }

    /// What happens to them; nothing ever where nobody follows.
    async fn next(others: &mut Option<Others>) -> Option<Seen> {
        let Some(others) = others else {
            return std::future::pending().await;
        };
        tokio::select! {
            change = others.pods.recv() => change.map(Seen::Pod),
            change = others.namespaces.recv() => change.map(Seen::Namespace),
        }
    }
}

#[derive(Default)]
struct State {
    world: World,
    listed: bool,
    others: Option<Others>,
    rules: PolicyRules,
    /// From the first pod on that has it.
    ipv6_rules: Option<PolicyRules<Ipv6Addr>>,
}

impl State {
    /// Whether all is known that the rules rest on.
    fn complete(&self) -> bool {
        let others = self.others.as_ref();
        self.listed && others.is_none_or(|it| it.pods_listed && it.namespaces_listed)
    }

    /// True if rules may follow from the change.
    fn take_policy(&mut self, change: Change, client: &Client) -> bool {
        let key = |policy: &Value| {
            let (namespace, name) = (meta::namespace(policy), meta::name(policy));
            (namespace.to_owned(), name.to_owned())
        };
        match change {
            Change::Upsert(policy) => match Asked::read(&policy) {
                Ok(asked) => {
                    self.world.policies.insert(key(&policy), asked);
                }
                Err(error) => {
                    let (namespace, name) = key(&policy);
                    tracing::warn!(namespace, name, %error, "a network policy cannot be read");
                    return false;
                }
            },
            Change::Delete(policy) => {
                self.world.policies.remove(&key(&policy));
            }
            Change::Progress { .. } if self.listed => return false,
            Change::Progress { .. } => self.listed = true,
        }
        let needed = self.world.policies.values().any(|asked| asked.names_pods);
        if needed != self.others.is_some() {
            self.others = needed.then(|| Others::follow(client));
            self.world.all.clear();
            self.world.namespaces.clear();
        }
        true
    }

    /// Makes the kernel's rules those for the pods given, or looks whether they are still there.
    fn renew(&mut self, own: Option<BTreeMap<String, Subject>>) -> Result<(), NetworkError> {
        let Some(own) = own else {
            keep(&mut self.rules)?;
            return self.ipv6_rules.as_mut().map_or(Ok(()), keep);
        };
        self.world.own = own;
        if self.world.own.values().any(Subject::has_ipv6) {
            self.ipv6_rules.get_or_insert_default();
        }
        write(&mut self.rules, &self.world)?;
        match &mut self.ipv6_rules {
            Some(rules) => write(rules, &self.world),
            None => Ok(()),
        }
    }

    fn take_other(&mut self, seen: Seen) -> bool {
        let (all, namespaces) = (&mut self.world.all, &mut self.world.namespaces);
        let Some(others) = &mut self.others else {
            return false;
        };
        match seen {
            Seen::Pod(Change::Upsert(pod)) => {
                let (uid, new) = (meta::uid(&pod), Subject::read(&pod));
                let changed = all.get(uid) != new.as_ref();
                match new {
                    Some(new) => all.insert(uid.to_owned(), new),
                    None => all.remove(uid),
                };
                changed
            }
            Seen::Pod(Change::Delete(pod)) => all.remove(meta::uid(&pod)).is_some(),
            Seen::Pod(Change::Progress { .. }) => !std::mem::replace(&mut others.pods_listed, true),
            Seen::Namespace(Change::Upsert(namespace)) => {
                let labels = derive::labels(&namespace);
                let name = meta::name(&namespace).to_owned();
                namespaces.insert(name, labels.clone()) != Some(labels)
            }
            Seen::Namespace(Change::Delete(namespace)) => {
                namespaces.remove(meta::name(&namespace)).is_some()
            }
            Seen::Namespace(Change::Progress { .. }) => {
                !std::mem::replace(&mut others.namespaces_listed, true)
            }
        }
    }
}

/// Waits for an API that knows the kind. Where a server of the first release answers, no pod has to wait for rules, and
/// those that there are stay.
async fn served(network: &NodeNetwork) {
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
                network.policies.in_force.send_replace(ALL);
            }
            Err(error) => tracing::debug!(%error, "network policies cannot be listed"),
        }
        tokio::time::sleep(RETRY).await;
    }
    network.policies.in_force.send_replace(0);
}

/// Follows policies and whom they mean, and keeps the kernel's rules, until `shutdown`.
pub(crate) async fn follow(network: Arc<NodeNetwork>, shutdown: CancellationToken) {
    tokio::select! {
        () = served(&network) => {}
        () = shutdown.cancelled() => return,
    }
    let options = InformerOptions::default();
    let (_informer, mut policies) = Informer::start(
        network.context.client.clone(),
        kinds::NETWORK_POLICY,
        options,
    );
    let mut own = network.policies.own.subscribe();
    let mut state = State::default();
    let mut gather = GATHER;
    // When rules are to be made, if they are.
    let mut due: Option<Instant> = None;
    let mut look_at = Instant::now() + RESYNC;
    loop {
        let changed = tokio::select! {
            change = policies.recv() => match change {
                Some(change) => state.take_policy(change, &network.context.client),
                None => return,
            },
            seen = Others::next(&mut state.others) => match seen {
                Some(seen) => state.take_other(seen),
                None => return,
            },
            // The sender is the agent's own, which outlives this.
            _ = own.changed() => {
                due = Some(Instant::now());
                false
            }
            () = tokio::time::sleep_until(due.unwrap_or(look_at)) => {
                let is_due = due.take().is_some();
                if !is_due || state.complete() {
                    let now = own.borrow().clone();
                    let began = Instant::now();
                    match renew(state, is_due.then_some(now.pods)).await {
                        Ok((kept, Ok(()))) => {
                            state = kept;
                            if is_due {
                                network.policies.in_force.send_replace(now.changes);
                                network.set_network_problem("policies", None);
                            }
                        }
                        Ok((kept, Err(error))) => {
                            state = kept;
                            tracing::error!(%error, "network policies could not be written");
                            network.set_network_problem("policies", Some(error));
                            due = Some(Instant::now() + RETRY);
                        }
                        Err(error) => {
                            tracing::error!(%error, "writing network policies failed");
                            network.set_network_problem("policies", Some(error.to_string()));
                            return;
                        }
                    }
                    gather = GATHER.max(began.elapsed() * GATHER_ROUNDS);
                    look_at = Instant::now() + RESYNC;
                }
                false
            }
            () = shutdown.cancelled() => return,
        };
        if changed {
            due.get_or_insert(Instant::now() + gather);
        }
    }
}

fn write<A: Address>(rules: &mut PolicyRules<A>, world: &World) -> Result<(), NetworkError> {
    let report = rules.sync(&derive::rules(world))?;
    if report.rebuilt {
        tracing::debug!(
            family = A::NAME,
            elements = report.added,
            "new rules for network policies"
        );
    }
    Ok(())
}

fn keep<A: Address>(rules: &mut PolicyRules<A>) -> Result<(), NetworkError> {
    if rules.keep()? {
        tracing::warn!("somebody removed the rules for network policies; they are back");
    }
    Ok(())
}

/// [`State::renew`], which takes its time.
async fn renew(
    mut state: State,
    own: Option<BTreeMap<String, Subject>>,
) -> Result<(State, Result<(), String>), tokio::task::JoinError> {
    tokio::task::spawn_blocking(move || {
        let written = state.renew(own).map_err(|error| error.to_string());
        (state, written)
    })
    .await
}
