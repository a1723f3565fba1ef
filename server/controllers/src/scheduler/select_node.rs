//! Node selection for one pod: filters the nodes, scores the feasible ones and picks the best.

use std::sync::Arc;

use super::cluster::Cluster;
use super::cycle_state::CycleState;
use super::diagnosis::Diagnosis;
use super::node_state::position;
use super::{filter, preemption, score};
use crate::digest::{fnv1a, mix};
use crate::pod::Pod;

/// The scheduler looks for at least this many feasible nodes before it stops searching, as in kube-scheduler. In a
/// cluster of up to this size, every node is therefore examined.
const MIN_NODES_TO_FIND: usize = 100;

/// Returns how many feasible nodes to find before stopping. This is kube-scheduler's adaptive
/// `percentageOfNodesToScore`, from 50% in small clusters down to 5%.
fn nodes_to_find(nodes: usize) -> usize {
    if nodes <= MIN_NODES_TO_FIND {
        return nodes;
    }
    let percent = 50usize.saturating_sub(nodes / 125).max(5);
    (nodes * percent / 100).max(MIN_NODES_TO_FIND)
}

/// Returns the index of the best node for the pod, or a diagnosis if no node is feasible.
pub(super) fn select_node<'a>(
    cluster: &mut Cluster<'a>,
    pod: &Arc<Pod>,
) -> Result<usize, Diagnosis<'a>> {
    let nodes = cluster.nodes.len();
    let mut diagnosis = Diagnosis::new(nodes, preemption::policy(cluster, pod));
    let Some(profile) = CycleState::of(cluster, pod) else {
        return Err(diagnosis);
    };
    diagnosis.has_pod_affinity = profile.pod_affinity.has_required_affinity();

    // Try the nominated node first, because preemption freed resources there for this pod, or because its volumes
    // or devices are being prepared there.
    let nominated = pod
        .shared_status()
        .and_then(|status| status.nominated_node_name.as_deref());
    if let Some(node) = nominated.and_then(|name| position(&cluster.nodes, name))
        && filter::check(&profile, &cluster.nodes[node], node).is_ok()
    {
        return Ok(node);
    }

    let enough = nodes_to_find(nodes);
    let mut feasible = Vec::with_capacity(enough);
    let mut evaluated = 0;
    for offset in 0..nodes {
        let node = (cluster.next_start + offset) % nodes;
        evaluated += 1;
        match filter::check(&profile, &cluster.nodes[node], node) {
            Ok(()) => feasible.push(node),
            Err(rejection) => diagnosis.add(rejection),
        }
        if feasible.len() >= enough {
            break;
        }
    }

    if nodes > 0 {
        cluster.next_start = (cluster.next_start + evaluated) % nodes;
    }
    match feasible[..] {
        [] => Err(diagnosis),
        [only] => Ok(only),
        _ => Ok(best(cluster, &profile, &feasible)),
    }
}

fn best(cluster: &Cluster<'_>, profile: &CycleState<'_>, feasible: &[usize]) -> usize {
    let scores = score::scores(cluster, profile, feasible);
    let totals = score::totals(&profile.scheduler, &scores, feasible.len());
    let uid = profile.pod.metadata.uid.as_deref().unwrap_or_default();
    let random = cluster.seed ^ fnv1a(uid.as_bytes());
    let ranked = feasible.iter().zip(&totals);
    // Break ties pseudo-randomly, from the seed and the pod's UID.
    let best = ranked.max_by_key(|(node, total)| (**total, mix(random ^ **node as u64)));
    best.map_or(feasible[0], |(node, _)| *node)
}

#[cfg(test)]
mod tests {
    use super::nodes_to_find;

    #[test]
    fn sampled_fraction_shrinks_with_cluster_size() {
        assert_eq!(nodes_to_find(10), 10);
        assert_eq!(nodes_to_find(100), 100);
        assert_eq!(nodes_to_find(150), 100);
        assert_eq!(nodes_to_find(1000), 420);
        assert_eq!(nodes_to_find(5000), 500);
        assert_eq!(nodes_to_find(10_000), 500);
    }
}
