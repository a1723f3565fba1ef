//! The `PodTopologySpread` plugin. `DoNotSchedule` constraints are used to filter nodes. `ScheduleAnyway` constraints
//! and the system default constraints are used to score nodes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PodSpec, TopologySpreadConstraint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use trireme_model::kinds;
use trireme_model::scheduler::Scheduler;
use trireme_reconcile::ObjectKey;

use super::cluster::Cluster;
use super::node_state::Domains;
use super::tally::{Scope, TallyId};
use crate::labels::{map_selects, match_nothing, selects};
use crate::node::ZONE_LABEL;
use crate::pod::Pod;
use crate::view::controller_of;
use crate::{node_affinity, toleration};

const HOSTNAME: &str = "kubernetes.io/hostname";

/// The topology key and `maxSkew` of each of kube-scheduler's default topology spread constraints. They apply to pods
/// that specify no constraints.
const DEFAULT_CONSTRAINTS: [(&str, i32); 2] = [(HOSTNAME, 3), (ZONE_LABEL, 5)];

/// A `DoNotSchedule` constraint with its pod counts.
pub(super) struct HardSpread {
    domains: Arc<Domains>,
    /// Number of matching pods per domain, on eligible nodes.
    counts: Vec<u32>,
    /// For each topology domain, whether it contains a node that the constraint's node inclusion policies make
    /// eligible.
    counted: Vec<bool>,
    /// True if there are at least `minDomains` eligible domains. Otherwise the global minimum pod count, against which
    /// skew is measured, is taken to be 0.
    has_min_domains: bool,
    min_domain_count: u32,
    max_skew: u32,
    tally: TallyId,
    constraint: TopologySpreadConstraint,
    /// 1 if the pod being scheduled matches the spread constraint's label selector, and so adds to its own domain's
    /// count. Otherwise 0.
    self_match: u32,
}

/// The way in which a node violates a constraint.
pub(super) enum Violation {
    /// The node lacks the topology key label.
    Label,
    Skew,
}

impl HardSpread {
    pub fn violation(&self, node: usize) -> Option<Violation> {
        let Some(domain) = self.domains.of_node[node] else {
            return Some(Violation::Label);
        };
        let in_domain = self.counts[domain as usize] + self.self_match;
        (in_domain.saturating_sub(self.min_domain_count) > self.max_skew).then_some(Violation::Skew)
    }

    /// Updates this spread constraint's pod count for the domain of `node`, to simulate the preemption of `pod`. Pass
    /// `by` = -1 to remove the pod, and `by` = 1 to add it back.
    pub fn adjust(
        &mut self,
        cluster: &Cluster<'_>,
        spec: &PodSpec,
        pod: &Pod,
        node: usize,
        by: i32,
    ) {
        let Some(domain) = self.domains.of_node[node] else {
            return;
        };
        if cluster.tallies.counts(self.tally, pod)
            && is_counted(cluster, node, spec, &self.constraint)
        {
            let in_domain = &mut self.counts[domain as usize];
            *in_domain = in_domain.saturating_add_signed(by);
            self.min_domain_count =
                min_domain_count(&self.counts, &self.counted, self.has_min_domains);
        }
    }

    pub fn has_label(&self, node: usize) -> bool {
        self.domains.of_node[node].is_some()
    }

    /// Describes the counts that make the node violate the constraint.
    pub fn detail(&self, node: usize) -> String {
        let key = &self.domains.key;
        let Some(domain) = self.domains.of_node[node] else {
            return format!("the node has no label {key}");
        };
        let in_domain = self.counts[domain as usize];
        let global_min = self.min_domain_count;
        let max = self.max_skew;
        format!(
            "this node's {key} topology domain has {in_domain} matching pods and the global minimum is \
             {global_min}, so adding the pod would exceed maxSkew {max}"
        )
    }
}

/// Returns the global minimum: the lowest pod count of any eligible domain.
fn min_domain_count(counts: &[u32], counted: &[bool], has_min_domains: bool) -> u32 {
    let counts = counts.iter().zip(counted);
    let counts = counts.filter(|(_, counted)| **counted);
    let global_min = counts.map(|(count, _)| *count).min();
    global_min.filter(|_| has_min_domains).unwrap_or(0)
}

fn scope(pod: &Pod, constraint: &TopologySpreadConstraint) -> Scope {
    // A constraint without a selector matches no pods.
    let mut selector = constraint
        .label_selector
        .clone()
        .unwrap_or_else(match_nothing);
    for key in constraint.match_label_keys.iter().flatten() {
        let own = pod.labels().and_then(|labels| labels.get(key));
        // The API server has merged the key into the selector, unless the pod is from release 0.2.0 or earlier.
        let mut expressions = selector.match_expressions.iter().flatten();
        let is_merged =
            expressions.any(|expression| expression.key == *key && expression.operator == "In");
        if let Some(own) = own.filter(|_| !is_merged) {
            let labels = selector.match_labels.get_or_insert_default();
            labels.entry(key.clone()).or_insert_with(|| own.clone());
        }
    }
    Scope {
        namespaces: vec![pod.metadata.namespace.clone().unwrap_or_default()],
        selector,
    }
}

/// Returns true if the spread constraint's node inclusion policies cannot exclude any node. [`is_counted`] then need
/// not be called for each node.
fn counts_all(spec: &PodSpec, constraint: &TopologySpreadConstraint) -> bool {
    !node_affinity::has_requirements(spec)
        && constraint.node_taints_policy.as_deref() != Some("Honor")
}

/// Returns true if the node is eligible under the constraint's node inclusion policies.
fn is_counted(
    cluster: &Cluster<'_>,
    node: usize,
    spec: &PodSpec,
    constraint: &TopologySpreadConstraint,
) -> bool {
    let state = &cluster.nodes[node];
    if constraint.node_affinity_policy.as_deref() != Some("Ignore")
        && !node_affinity::allows(spec, state.node)
    {
        return false;
    }
    if constraint.node_taints_policy.as_deref() == Some("Honor") {
        let tolerations = spec.tolerations.as_deref().unwrap_or_default();
        return state
            .taints
            .iter()
            .all(|taint| toleration::any_tolerates(tolerations, taint));
    }
    true
}

/// Returns the pod's own topology spread constraints. If the pod has none, returns the default constraints of its
/// scheduler profile, combined with the selector from [`default_selector`].
pub(super) fn constraints<'p>(
    cluster: &Cluster<'_>,
    scheduler: &Scheduler,
    pod: &Pod,
    spec: &'p PodSpec,
) -> Cow<'p, [TopologySpreadConstraint]> {
    let own = spec.topology_spread_constraints.as_deref();
    let own = own.unwrap_or_default();
    let defaults = scheduler.spread.as_deref().unwrap_or_default();
    if !own.is_empty() || defaults.is_empty() {
        return Cow::Borrowed(own);
    }
    let Some(selector) = default_selector(cluster, pod) else {
        return Cow::Borrowed(own);
    };
    let defaults = defaults.iter().cloned().map(|constraint| {
        let label_selector = Some(selector.clone());
        TopologySpreadConstraint {
            label_selector,
            ..constraint
        }
    });
    Cow::Owned(defaults.collect())
}

fn with_policy<'a>(
    constraints: &'a [TopologySpreadConstraint],
    when: &'static str,
) -> impl Iterator<Item = &'a TopologySpreadConstraint> {
    let constraints = constraints.iter();
    constraints.filter(move |constraint| constraint.when_unsatisfiable == when)
}

pub(super) fn hard(
    cluster: &mut Cluster<'_>,
    pod: &Pod,
    spec: &PodSpec,
    constraints: &[TopologySpreadConstraint],
) -> Vec<HardSpread> {
    let required: Vec<&TopologySpreadConstraint> =
        with_policy(constraints, "DoNotSchedule").collect();
    if required.is_empty() {
        return Vec::new();
    }

    let all: Vec<Arc<Domains>> = required
        .iter()
        .map(|constraint| cluster.domains(&constraint.topology_key))
        .collect();
    let mut result = Vec::with_capacity(required.len());
    for (constraint, domains) in required.iter().zip(&all) {
        let scope = scope(pod, constraint);
        let own = u32::from(scope.matches(pod));
        let id = cluster.tallies.find(cluster.view, &cluster.nodes, scope);
        let tally = cluster.tallies.get(id);
        let mut counts = vec![0u32; domains.count];
        let mut counted = vec![false; domains.count];
        if all.len() == 1 && counts_all(spec, constraint) {
            counted.fill(true);
            for (node, count) in tally.present() {
                if let Some(domain) = domains.of_node[node] {
                    counts[domain as usize] += count;
                }
            }
        } else {
            for node in 0..cluster.nodes.len() {
                let labelled = all.iter().all(|domains| domains.of_node[node].is_some());
                let Some(domain) = domains.of_node[node].filter(|_| labelled) else {
                    continue;
                };
                if !is_counted(cluster, node, spec, constraint) {
                    continue;
                }
                counted[domain as usize] = true;
                counts[domain as usize] += tally.at(node);
            }
        }

        let eligible_domains = counted.iter().filter(|counted| **counted).count();
        let has_min_domains = constraint
            .min_domains
            .is_none_or(|min| eligible_domains >= usize::try_from(min).unwrap_or(0));
        result.push(HardSpread {
            domains: domains.clone(),
            min_domain_count: min_domain_count(&counts, &counted, has_min_domains),
            counts,
            counted,
            has_min_domains,
            max_skew: u32::try_from(constraint.max_skew).unwrap_or(1),
            tally: id,
            constraint: TopologySpreadConstraint::clone(constraint),
            self_match: own,
        });
    }
    result
}

/// A `ScheduleAnyway` constraint.
pub(super) struct SoftSpread {
    tally: TallyId,
    /// The topology domains, or `None` if every node is its own domain.
    domains: Option<Arc<Domains>>,
    max_skew: i32,
    /// The topology spread constraint from the pod or its scheduler profile. It is `None` for a system default
    /// constraint, which counts the pods on every node.
    constraint: Option<TopologySpreadConstraint>,
}

fn is_per_host(key: &str) -> bool {
    key == HOSTNAME
}

/// Returns the pod's `ScheduleAnyway` topology spread constraints, and a flag. If the flag is true, a node gets a
/// spread score only if it has the topology labels of all these constraints.
pub(super) fn soft(
    cluster: &mut Cluster<'_>,
    scheduler: &Scheduler,
    pod: &Pod,
    constraints: &[TopologySpreadConstraint],
) -> (Vec<SoftSpread>, bool) {
    if !constraints.is_empty() || scheduler.spread.is_some() {
        let soft = with_policy(constraints, "ScheduleAnyway")
            .map(|constraint| {
                let scope = scope(pod, constraint);
                let tally = cluster.tallies.find(cluster.view, &cluster.nodes, scope);
                let key = &constraint.topology_key;
                let domains = (!is_per_host(key)).then(|| cluster.domains(key));
                SoftSpread {
                    tally,
                    domains,
                    max_skew: constraint.max_skew,
                    constraint: Some(constraint.clone()),
                }
            })
            .collect();
        return (soft, true);
    }

    let Some(selector) = default_selector(cluster, pod) else {
        return (Vec::new(), false);
    };
    let scope = Scope {
        namespaces: vec![pod.metadata.namespace.clone().unwrap_or_default()],
        selector,
    };
    let tally = cluster.tallies.find(cluster.view, &cluster.nodes, scope);
    let soft = DEFAULT_CONSTRAINTS
        .iter()
        .map(|(key, max_skew)| SoftSpread {
            tally,
            domains: (!is_per_host(key)).then(|| cluster.domains(key)),
            max_skew: *max_skew,
            constraint: None,
        })
        .collect();
    (soft, false)
}

/// Returns the selector for default constraints. It matches the pods that belong to the same ReplicaSet and the same
/// Services as this pod.
fn default_selector(cluster: &Cluster<'_>, pod: &Pod) -> Option<LabelSelector> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut labels: BTreeMap<String, String> = BTreeMap::new();
    let candidates = cluster.view.index.services_selecting(pod);
    for service in candidates.filter_map(|key| cluster.view.service(key)) {
        let selector = service
            .spec
            .as_ref()
            .and_then(|spec| spec.selector.as_ref());
        if let Some(selector) = selector.filter(|selector| map_selects(selector, pod.labels())) {
            labels.extend(selector.clone());
        }
    }

    let owner = controller_of(&pod.metadata)
        .filter(|owner| kinds::REPLICA_SET.is_named_by(&owner.api_version, &owner.kind))
        .and_then(|owner| {
            let key = ObjectKey::new(namespace, owner.name.clone());
            cluster.view.replica_set(&key)?.spec.as_ref()
        })
        .filter(|spec| selects(&spec.selector, pod.labels()));
    let mut expressions = None;
    if let Some(spec) = owner {
        labels.extend(spec.selector.match_labels.clone().unwrap_or_default());
        expressions = spec
            .selector
            .match_expressions
            .clone()
            .filter(|expressions| !expressions.is_empty());
    }

    if labels.is_empty() && expressions.is_none() {
        return None;
    }
    Some(LabelSelector {
        match_labels: Some(labels),
        match_expressions: expressions,
    })
}

/// Returns the score of each feasible node, from 0 to 100.
pub(super) fn score(
    cluster: &Cluster<'_>,
    spec: &PodSpec,
    constraints: &[SoftSpread],
    needs_all_labels: bool,
    nodes: &[usize],
) -> Vec<i64> {
    if constraints.is_empty() {
        return vec![0; nodes.len()];
    }
    let ignored = |node: usize| {
        needs_all_labels
            && constraints.iter().any(|constraint| {
                constraint
                    .domains
                    .as_ref()
                    .is_some_and(|domains| domains.of_node[node].is_none())
            })
    };

    let scored: Vec<usize> = nodes
        .iter()
        .copied()
        .filter(|node| !ignored(*node))
        .collect();
    let mut sums = vec![0f64; nodes.len()];
    for constraint in constraints {
        let tally = cluster.tallies.get(constraint.tally);
        let bonus = f64::from(constraint.max_skew - 1);
        let Some(domains) = &constraint.domains else {
            let weight = (scored.len() as f64 + 2.0).ln();
            for (sum, node) in sums.iter_mut().zip(nodes) {
                let count = tally.at(*node);
                *sum += f64::from(count) * weight + bonus;
            }
            continue;
        };

        let mut present = vec![false; domains.count];
        for node in &scored {
            if let Some(domain) = domains.of_node[*node] {
                present[domain as usize] = true;
            }
        }

        let mut counts = vec![0u32; domains.count];
        let restricted = constraint
            .constraint
            .as_ref()
            .filter(|constraint| !counts_all(spec, constraint));
        for (node, count) in tally.present() {
            let counted =
                restricted.is_none_or(|constraint| is_counted(cluster, node, spec, constraint));
            if let Some(domain) = domains.of_node[node].filter(|_| counted) {
                counts[domain as usize] += count;
            }
        }

        let size = present.iter().filter(|present| **present).count();
        let weight = (size as f64 + 2.0).ln();
        for (sum, node) in sums.iter_mut().zip(nodes) {
            if let Some(domain) = domains.of_node[*node] {
                *sum += f64::from(counts[domain as usize]) * weight + bonus;
            }
        }
    }

    // A node's sum grows with the number of matching pods in its topology domains, so a lower sum is better. Invert the
    // sums and scale them to the range 0 to 100.
    let rounded: Vec<i64> = sums.iter().map(|sum| sum.round() as i64).collect();
    let counted = || {
        nodes
            .iter()
            .zip(&rounded)
            .filter(|(node, _)| !ignored(**node))
    };
    let max = counted().map(|(_, sum)| *sum).max().unwrap_or(0);
    let min = counted().map(|(_, sum)| *sum).min().unwrap_or(0);
    nodes
        .iter()
        .zip(&rounded)
        .map(|(node, sum)| {
            if ignored(*node) {
                0
            } else if max == 0 {
                100
            } else {
                100 * (max + min - sum) / max
            }
        })
        .collect()
}
