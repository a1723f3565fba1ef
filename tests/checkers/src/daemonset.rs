//! Checkers for DaemonSets: one pod per node, and rolling updates within `maxSurge` and `maxUnavailable`.

use std::collections::BTreeMap;

/// The pods of one DaemonSet on a node, excluding those that are being deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodePods {
    pub pods: i64,
    pub ready: i64,
}

/// The `maxSurge` and `maxUnavailable` of a rolling update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    pub surge: i64,
    pub unavailable: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("node {node} has {pods} pods, but at most {allowed} are allowed")]
    TooMany {
        node: String,
        pods: i64,
        allowed: i64,
    },
    #[error("nodes {nodes:?} have two pods, but maxSurge is {surge}")]
    Surge { nodes: Vec<String>, surge: i64 },
    #[error("nodes {nodes:?} have no ready pod, but maxUnavailable is {unavailable}")]
    Unavailable {
        nodes: Vec<String>,
        unavailable: i64,
    },
}

/// Checks that each node has at most one pod of the DaemonSet, or at most two pods if `maxSurge` is greater than 0.
pub fn one_pod_per_node(by_node: &BTreeMap<String, NodePods>, surge: i64) -> Result<(), Violation> {
    let allowed = if surge > 0 { 2 } else { 1 };
    match by_node
        .iter()
        .find(|(_, node_pods)| node_pods.pods > allowed)
    {
        Some((node, node_pods)) => Err(Violation::TooMany {
            node: node.clone(),
            pods: node_pods.pods,
            allowed,
        }),
        None => Ok(()),
    }
}

/// Checks that a DaemonSet rolling update stays within `maxSurge` and `maxUnavailable`. These bounds are guaranteed
/// only while the nodes and their pods are healthy.
pub fn within_rollout_bounds(
    by_node: &BTreeMap<String, NodePods>,
    bounds: Bounds,
) -> Result<(), Violation> {
    let Bounds { surge, unavailable } = bounds;
    one_pod_per_node(by_node, surge)?;
    let nodes = |predicate: fn(&NodePods) -> bool| -> Vec<String> {
        let matching = by_node.iter().filter(|(_, node_pods)| predicate(node_pods));
        matching.map(|(node, _)| node.clone()).collect()
    };
    let double = nodes(|node_pods| node_pods.pods > 1);
    if double.len() as i64 > surge {
        return Err(Violation::Surge {
            nodes: double,
            surge,
        });
    }
    let without = nodes(|node_pods| node_pods.ready == 0);
    if without.len() as i64 > unavailable {
        return Err(Violation::Unavailable {
            nodes: without,
            unavailable,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pods_by_node(pods: &[(i64, i64)]) -> BTreeMap<String, NodePods> {
        let by_node = pods.iter().enumerate();
        let by_node = by_node.map(|(number, (pods, ready))| {
            let pods = *pods;
            let ready = *ready;
            (format!("n{number}"), NodePods { pods, ready })
        });
        by_node.collect()
    }

    #[test]
    fn a_node_has_one_pod() {
        assert_eq!(
            one_pod_per_node(&pods_by_node(&[(1, 1), (0, 0)]), 0),
            Ok(())
        );
        assert!(one_pod_per_node(&pods_by_node(&[(1, 1), (2, 1)]), 0).is_err());
        assert_eq!(
            one_pod_per_node(&pods_by_node(&[(1, 1), (2, 1)]), 1),
            Ok(())
        );
        assert!(one_pod_per_node(&pods_by_node(&[(3, 1)]), 1).is_err());
    }

    #[test]
    fn a_rollout_stays_within_its_bounds() {
        let one_gone = Bounds {
            surge: 0,
            unavailable: 1,
        };
        assert_eq!(
            within_rollout_bounds(&pods_by_node(&[(1, 1), (1, 0)]), one_gone),
            Ok(())
        );
        assert!(within_rollout_bounds(&pods_by_node(&[(0, 0), (1, 0)]), one_gone).is_err());
        let one_more = Bounds {
            surge: 1,
            unavailable: 0,
        };
        assert_eq!(
            within_rollout_bounds(&pods_by_node(&[(2, 1), (1, 1)]), one_more),
            Ok(())
        );
        assert!(within_rollout_bounds(&pods_by_node(&[(2, 1), (2, 1)]), one_more).is_err());
        assert!(within_rollout_bounds(&pods_by_node(&[(1, 0), (1, 1)]), one_more).is_err());
    }
}
