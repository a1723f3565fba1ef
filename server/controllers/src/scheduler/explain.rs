//! Scheduling explanations for `trireme explain pod/NAME`: the filter and score results of every node for one pod.

use std::sync::Arc;

use serde::Serialize;
use trireme_model::scheduler::{CONFIG_MAP, CONFIG_NAMESPACE};
use trireme_reconcile::{ObjectKey, Plan};

use super::cluster::Cluster;
use super::cycle_state::CycleState;
use super::dra::Claims;
use super::gang::QueueItem;
use super::node_state::NodeState;
use super::rejection::Rejection;
use super::round::{Decision, Round};
use super::score::{self, PLUGINS};
use super::{filter, gated_message, is_gated, queue, scheduler_name_of, suggestions};
use crate::node_affinity;
use crate::pod::{Pod, is_finished, is_terminating, node_of};
use crate::view::{Object, View};

/// Fixed seed, so that an explanation always breaks ties the same way.
const SEED: u64 = 0;

/// The result of evaluating all nodes for a pod, whether or not it is already bound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Explanation {
    /// The pod's `namespace/name`.
    pub pod: String,
    /// The node that the pod is bound to.
    pub node: Option<String>,
    /// The node that the scheduler would choose for a pending pod.
    pub next: Option<String>,
    /// Why the pod is pending, as in its `PodScheduled` condition.
    pub message: Option<String>,
    /// Hints on how to make the pod schedulable, such as objects to create or pods that would have to be preempted.
    pub help: Vec<String>,
    /// Feasible nodes by descending score, followed by rejected nodes by name.
    pub nodes: Vec<NodeExplanation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeExplanation {
    pub node: String,
    /// All reasons that the node was rejected. Empty if the node is feasible.
    pub reasons: Vec<Reason>,
    /// Per-plugin scores, if the node is feasible.
    pub scores: Vec<PluginScore>,
    /// The weighted sum of the scores.
    pub total: i64,
}

/// One reason that a filter plugin rejected a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Reason {
    pub plugin: &'static str,
    /// The reason for the rejection, worded as in kube-scheduler's `FailedScheduling` messages.
    pub reason: String,
    /// Details of why the node was rejected, such as the amounts, labels or names involved. May be empty.
    pub detail: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PluginScore {
    pub plugin: &'static str,
    /// The score, from 0 to 100.
    pub score: i64,
    pub weight: i64,
}

/// Evaluates every node for a pod, without sampling. Returns `None` if the pod does not exist. A bound pod is evaluated
/// as if it were rescheduled with its own resources freed. A pending pod is evaluated after the pods ahead of it in the
/// queue have been placed.
pub fn explain(view: &View, key: &ObjectKey) -> Option<Explanation> {
    let pod = view.pod(key)?;
    let Some(node) = node_of(pod) else {
        return explain_pending(view, pod);
    };
    let mut unbound = Pod::clone(pod);
    unbound.node_name = None;
    let mut without = view.clone();
    without.upsert(Object::Pod(Arc::new(unbound)));
    let pod = without.pod(key)?;
    Some(Explanation {
        pod: key.to_string(),
        node: Some(node.to_owned()),
        next: None,
        message: None,
        help: Vec::new(),
        nodes: nodes(&mut Cluster::new(&without, SEED), pod)?,
    })
}

fn explain_pending(view: &View, pod: &Arc<Pod>) -> Option<Explanation> {
    let mut round = Round::new(view, SEED);
    let mut pod_item = QueueItem::Single(pod);
    for item in queue(view, &mut Plan::default()) {
        if item.includes(pod) {
            pod_item = item;
            break;
        }
        round.schedule(&item);
    }

    let mut explanation = Explanation {
        pod: ObjectKey::of(&pod.metadata).to_string(),
        node: None,
        next: None,
        message: None,
        help: Vec::new(),
        nodes: nodes(&mut round.cluster, pod)?,
    };
    if let Some((message, help)) = skip_reason(view, pod) {
        explanation.message = Some(message);
        explanation.help = help;
        return Some(explanation);
    }

    let mut decisions = round.schedule(&pod_item).into_iter();
    let decision = decisions.find(|(other, _)| Arc::ptr_eq(other, pod));
    match decision.map(|(_, decision)| decision) {
        // The scheduler makes no decision for the pod while another pod of its gang (PodGroup) is in backoff after a
        // failed binding. The gang is retried shortly.
        None => {}
        Some(Decision::Scheduled {
            node,
            pre_bind: claim_writes,
        }) => {
            explanation.next = Some(node.to_owned());
            let resources = match Claims::of(&mut round.cluster, pod) {
                Some(_) => "devices",
                None => "volumes",
            };
            explanation.message = claim_writes.map(|_| pre_bind_message(&pod_item, resources));
        }
        Some(Decision::Nominated {
            node,
            victims,
            message,
        }) => {
            explanation.next = Some(node.to_owned());
            explanation.message = Some(message);
            explanation.help = vec![suggestions::describe_preemption(node, &victims)];
        }
        Some(Decision::Unschedulable(message)) => {
            explanation.message = Some(message);
            explanation.help = match pod_item.help(view) {
                Some(help) => vec![help],
                None => suggestions::suggest(&mut round.cluster, pod, &round.preempted),
            };
        }
    }
    Some(explanation)
}

fn pre_bind_message(item: &QueueItem<'_>, resources: &str) -> String {
    let claims = match item {
        QueueItem::Single(_) => "the pod's claims",
        QueueItem::Group(_) => "the claims of the pod's group",
    };
    format!("{claims} must be assigned their {resources} on that node first")
}

/// Returns the reason that the scheduler skips a pod regardless of the nodes, with suggestions.
fn skip_reason(view: &View, pod: &Pod) -> Option<(String, Vec<String>)> {
    if is_finished(pod) {
        return Some(("the pod has terminated".to_owned(), Vec::new()));
    }
    if is_terminating(pod) {
        return Some(("the pod is being deleted".to_owned(), Vec::new()));
    }
    let name = scheduler_name_of(pod);
    if view.schedulers().get(name).is_none() {
        let profiles: Vec<&str> = view.schedulers().names().collect();
        let help = format!(
            "run a scheduler named {name}, or add a profile with that name to ConfigMap \
             {CONFIG_NAMESPACE}/{CONFIG_MAP}; existing profiles: {}",
            profiles.join(", ")
        );
        let message =
            format!("the pod requests scheduler {name}, which is not a built-in scheduler profile");
        return Some((message, vec![help]));
    }
    let gates = pod.spec.as_deref()?.scheduling_gates.iter().flatten();
    let help = gates.map(|gate| {
        format!(
            "remove the scheduling gate {}, or wait for its controller to remove it",
            gate.name
        )
    });
    is_gated(pod).then(|| (gated_message(pod).to_owned(), help.collect()))
}

fn nodes(cluster: &mut Cluster<'_>, pod: &Arc<Pod>) -> Option<Vec<NodeExplanation>> {
    let profile = CycleState::of(cluster, pod)?;
    let mut feasible = Vec::new();
    let mut rejected = Vec::new();
    for (position, state) in cluster.nodes.iter().enumerate() {
        let rejections = filter::all_rejections(&profile, state, position);
        if rejections.is_empty() {
            feasible.push(position);
            continue;
        }
        let reasons = rejections.iter();
        rejected.push(NodeExplanation {
            node: state.name.to_owned(),
            reasons: reasons
                .flat_map(|rejection| reasons_of(rejection, &profile, state, position))
                .collect(),
            scores: Vec::new(),
            total: 0,
        });
    }

    let scores = score::scores(cluster, &profile, &feasible);
    let totals = score::totals(&profile.scheduler, &scores, feasible.len());
    // Omit plugins that do not contribute to the total.
    let weighted = PLUGINS.into_iter().zip(&scores).map(|(plugin, scores)| {
        let weight = profile.scheduler.weight(plugin);
        (plugin, weight, scores)
    });
    let counted: Vec<(&'static str, i64, &Vec<i64>)> = weighted
        .filter(|(_, weight, scores)| *weight > 0 && !scores.is_empty())
        .collect();
    let mut nodes: Vec<NodeExplanation> = feasible
        .iter()
        .enumerate()
        .map(|(index, position)| NodeExplanation {
            node: cluster.nodes[*position].name.to_owned(),
            reasons: Vec::new(),
            scores: counted
                .iter()
                .map(|(plugin, weight, scores)| PluginScore {
                    plugin,
                    score: scores[index],
                    weight: *weight,
                })
                .collect(),
            total: totals[index],
        })
        .collect();
    nodes.sort_by_key(|node| std::cmp::Reverse(node.total));
    nodes.extend(rejected);
    Some(nodes)
}

/// Converts a rejection to kube-scheduler messages, with details.
fn reasons_of(
    rejection: &Rejection<'_>,
    profile: &CycleState<'_>,
    state: &NodeState<'_>,
    node: usize,
) -> Vec<Reason> {
    let affinity = &profile.pod_affinity;
    let detail = match rejection {
        Rejection::Resources(shortages) => {
            let reasons = shortages.iter().map(|shortage| Reason {
                plugin: rejection.plugin(),
                reason: shortage.reason(),
                detail: shortage.amounts(),
            });
            return reasons.collect();
        }
        Rejection::Claim(_)
        | Rejection::ClaimInUse
        | Rejection::TooManyVolumes
        | Rejection::VolumeZone
        | Rejection::Unschedulable => String::new(),
        Rejection::Taint(taint) => format!("{}, which the pod does not tolerate", taint.effect),
        Rejection::AddedAffinity => format!(
            "required for all pods by scheduler profile {}",
            profile.scheduler.name
        ),
        Rejection::NodeAffinity => node_affinity::detail(profile.spec, state.node),
        Rejection::MissingFeature(feature) => format!("the node does not declare {feature}"),
        Rejection::Ports => {
            let in_use = filter::conflicting_ports(profile, state);
            let in_use = in_use.map(|(protocol, _, number)| format!("{number}/{protocol}"));
            format!("in use: {}", in_use.collect::<Vec<_>>().join(", "))
        }
        Rejection::Devices(failure) => failure.detail.clone(),
        Rejection::Volumes(_) => profile.volumes.detail(state.node),
        Rejection::SpreadLabel(number) | Rejection::Spread(number) => {
            profile.hard_spread[*number].detail(node)
        }
        Rejection::PodAffinity(term) => {
            let key = &affinity.affinity[*term].domains.key;
            format!(
                "no pod that matches the pod's affinity is in this node's {key} topology domain"
            )
        }
        Rejection::PodAntiAffinity(term) => {
            let key = &affinity.anti_affinity[*term].domains.key;
            format!(
                "a pod that matches the pod's anti-affinity is in this node's {key} topology domain"
            )
        }
        Rejection::ExistingAntiAffinity(term) => {
            let key = &affinity.existing_anti_affinity[*term].domains.key;
            format!(
                "a pod whose anti-affinity matches this pod is in this node's {key} topology domain"
            )
        }
    };

    let reasons = rejection.reasons().into_iter().map(|reason| Reason {
        plugin: rejection.plugin(),
        reason,
        detail: detail.clone(),
    });
    reasons.collect()
}
