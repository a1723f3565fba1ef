//! Why a pod is where it is, or why it waits: every node's answer, for `trireme explain pod/NAME`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;
use trireme_model::scheduler::{CONFIG_MAP, CONFIG_NAMESPACE};

use super::cluster::{Cluster, NodeState};
use super::devices::Claims;
use super::filter::{self, Refusal};
use super::gang::Turn;
use super::profile::Profile;
use super::round::{Answer, Round};
use super::score::{self, PLUGINS};
use super::{GATED, is_gated, named_scheduler, nodeaffinity, queue, remedy};
use crate::intent::Plan;
use crate::key::ObjectKey;
use crate::pod::{is_finished, is_terminating, node_of};
use crate::view::{Object, View};

/// An explanation does not depend on chance: of equal nodes it names the same each time.
const SEED: u64 = 0;

/// How all nodes stand to a pod, whether or not it has one already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Explanation {
    /// `namespace/name`.
    pub pod: String,
    /// The node it is bound to.
    pub node: Option<String>,
    /// The node it goes to next, if it has none.
    pub next: Option<String>,
    /// Why it waits, as its condition says it.
    pub message: Option<String>,
    /// What is missing, and who would have to go.
    pub help: Vec<String>,
    /// The best first, then the refused in order of their names.
    pub nodes: Vec<NodeExplanation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeExplanation {
    pub node: String,
    /// All that is wrong with it; nothing if it fits.
    pub reasons: Vec<Reason>,
    /// Scores, if the node fits.
    pub scores: Vec<PluginScore>,
    /// The weighted sum of the scores.
    pub total: i64,
}

/// What a filter says against a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Reason {
    pub plugin: &'static str,
    /// Kubernetes' words.
    pub reason: String,
    /// The amounts, labels and names behind it; empty where there are none.
    pub detail: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PluginScore {
    pub plugin: &'static str,
    /// 0 to 100.
    pub score: i64,
    pub weight: i64,
}

/// Asks every node of the cluster, without sampling. `None` if there is no such pod. For a pod that has a node, the answer
/// is for its being placed again, with the room that it has; for one that waits, as its turn comes: those before it have
/// theirs.
pub fn explain(view: &View, key: &ObjectKey) -> Option<Explanation> {
    let pod = view.pod(key)?;
    let Some(node) = node_of(pod) else {
        return of_waiting(view, pod);
    };
    let mut unbound = Pod::clone(pod);
    if let Some(spec) = unbound.spec.as_mut() {
        spec.node_name = None;
    }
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

fn of_waiting(view: &View, pod: &Arc<Pod>) -> Option<Explanation> {
    let mut round = Round::new(view, SEED);
    let mut own = Turn::Alone(pod);
    for turn in queue(view, &mut Plan::default()) {
        if turn.is_of(pod) {
            own = turn;
            break;
        }
        round.take(&turn);
    }
    let mut explanation = Explanation {
        pod: ObjectKey::of(&pod.metadata).to_string(),
        node: None,
        next: None,
        message: None,
        help: Vec::new(),
        nodes: nodes(&mut round.cluster, pod)?,
    };
    if let Some((message, help)) = held(view, pod) {
        explanation.message = Some(message);
        explanation.help = help;
        return Some(explanation);
    }
    let mut answers = round.take(&own).into_iter();
    let answer = answers.find(|(other, _)| Arc::ptr_eq(other, pod));
    match answer.map(|(_, answer)| answer) {
        // A binding of its group was refused: it is tried again in a moment.
        None => {}
        Some(Answer::Goes { node, wanted }) => {
            explanation.next = Some(node.to_owned());
            let what = match Claims::of(&mut round.cluster, pod) {
                Some(_) => "devices",
                None => "volumes",
            };
            explanation.message = wanted.map(|_| claims_come_first(&own, what));
        }
        Some(Answer::Follows {
            node,
            victims,
            message,
        }) => {
            explanation.next = Some(node.to_owned());
            explanation.message = Some(message);
            explanation.help = vec![remedy::departure(node, &victims)];
        }
        Some(Answer::Waits(message)) => {
            explanation.message = Some(message);
            explanation.help = match own.help(view) {
                Some(help) => vec![help],
                None => remedy::remedies(&mut round.cluster, pod, &round.leaving),
            };
        }
    }
    Some(explanation)
}

fn claims_come_first(turn: &Turn<'_>, what: &str) -> String {
    let whose = match turn {
        Turn::Alone(_) => "its claims",
        Turn::Together(_) => "the claims of its group",
    };
    format!("{whose} get their {what} there first")
}

/// Why the scheduler does not look at a pod, whatever the nodes say, and what would help.
fn held(view: &View, pod: &Pod) -> Option<(String, Vec<String>)> {
    if is_finished(pod) {
        return Some(("it has ended".to_owned(), Vec::new()));
    }
    if is_terminating(pod) {
        return Some(("it is being deleted".to_owned(), Vec::new()));
    }
    let name = named_scheduler(pod);
    if view.schedulers().named(name).is_none() {
        let known: Vec<&str> = view.schedulers().names().collect();
        let help = format!(
            "{name} has to place it, or ConfigMap {CONFIG_NAMESPACE}/{CONFIG_MAP} needs a profile of that name; known: {}",
            known.join(", ")
        );
        let message = format!("it asks for the scheduler {name}, which is no part of the cluster");
        return Some((message, vec![help]));
    }
    let gates = pod.spec.as_ref()?.scheduling_gates.iter().flatten();
    let help = gates.map(|gate| format!("whoever set the gate {} has to take it away", gate.name));
    is_gated(pod).then(|| (GATED.to_owned(), help.collect()))
}

fn nodes(cluster: &mut Cluster<'_>, pod: &Arc<Pod>) -> Option<Vec<NodeExplanation>> {
    let profile = Profile::of(cluster, pod)?;
    let mut fitting = Vec::new();
    let mut refused = Vec::new();
    for (position, state) in cluster.nodes.iter().enumerate() {
        let refusals = filter::refusals(&profile, state, position);
        if refusals.is_empty() {
            fitting.push(position);
            continue;
        }
        let reasons = refusals.iter();
        refused.push(NodeExplanation {
            node: state.name.to_owned(),
            reasons: reasons
                .flat_map(|refusal| reasons_of(refusal, &profile, state, position))
                .collect(),
            scores: Vec::new(),
            total: 0,
        });
    }
    let scores = score::scores(cluster, &profile, &fitting);
    let totals = score::totals(&profile.scheduler, &scores, fitting.len());
    // What does not count is not told.
    let weighted = PLUGINS.into_iter().zip(&scores).map(|(plugin, scores)| {
        let weight = profile.scheduler.weight(plugin);
        (plugin, weight, scores)
    });
    let counted: Vec<(&'static str, i64, &Vec<i64>)> = weighted
        .filter(|(_, weight, scores)| *weight > 0 && !scores.is_empty())
        .collect();
    let mut nodes: Vec<NodeExplanation> = fitting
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
    nodes.extend(refused);
    Some(nodes)
}

/// A refusal in Kubernetes' words, with what is behind them.
fn reasons_of(
    refusal: &Refusal<'_>,
    profile: &Profile<'_>,
    state: &NodeState<'_>,
    node: usize,
) -> Vec<Reason> {
    let company = &profile.company;
    let detail = match refusal {
        Refusal::Resources(lacking) => {
            let reasons = lacking.iter().map(|shortage| Reason {
                plugin: refusal.plugin(),
                reason: shortage.reason(),
                detail: shortage.amounts(),
            });
            return reasons.collect();
        }
        Refusal::Claim(_)
        | Refusal::ClaimInUse
        | Refusal::TooManyVolumes
        | Refusal::Unschedulable => String::new(),
        Refusal::Taint(taint) => format!("{}, which it does not tolerate", taint.effect),
        Refusal::AddedAffinity => format!("{} asks it of all pods", profile.scheduler.name),
        Refusal::NodeAffinity => nodeaffinity::detail(profile.spec, state.node),
        Refusal::Ports => {
            let taken = filter::taken_ports(profile, state);
            let taken = taken.map(|(protocol, _, number)| format!("{number}/{protocol}"));
            format!("taken: {}", taken.collect::<Vec<_>>().join(", "))
        }
        Refusal::Devices(lack) => lack.detail.clone(),
        Refusal::Volumes(_) => profile.mounts.detail(state.node),
        Refusal::SpreadLabel(number) | Refusal::Spread(number) => {
            profile.hard_spread[*number].detail(node)
        }
        Refusal::PodAffinity(term) => {
            let key = &company.seeks[*term].domains.key;
            format!("none of those that it seeks is in its {key}")
        }
        Refusal::PodAntiAffinity(term) => {
            let key = &company.avoids[*term].domains.key;
            format!("one that it avoids is in its {key}")
        }
        Refusal::ExistingAntiAffinity(term) => {
            let key = &company.avoided_by[*term].domains.key;
            format!("one that avoids it is in its {key}")
        }
    };
    let reasons = refusal.reasons().into_iter().map(|reason| Reason {
        plugin: refusal.plugin(),
        reason,
        detail: detail.clone(),
    });
    reasons.collect()
}
