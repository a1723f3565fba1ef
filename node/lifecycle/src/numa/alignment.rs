//! The topology manager's choice of NUMA nodes.

use super::id_set::IdSet;
use super::placement::PlacementError;
use super::settings::TopologyPolicy;
use super::topology::Topology;

type NodeTest<'a> = Box<dyn Fn(&IdSet) -> bool + 'a>;

/// The request for one resource.
pub(super) struct Demand<'a> {
    /// Returns true if the nodes would satisfy the request on an empty machine.
    pub could_fit: NodeTest<'a>,
    /// Returns true if the nodes satisfy the request now.
    pub fits: NodeTest<'a>,
}

/// Returns all sets of NUMA nodes, the best one first: fewer nodes, then closer ones if that is wanted, then lower IDs.
pub(super) fn candidates(topology: &Topology, prefers_closest: bool) -> Vec<IdSet> {
    let mut sets = vec![IdSet::default()];
    for node in topology.nodes.keys() {
        let mut extended = sets.clone();
        for set in &mut extended {
            set.insert(*node);
        }
        sets.append(&mut extended);
    }
    sets.remove(0);

    let total_distance = |set: &IdSet| -> u32 {
        set.iter()
            .flat_map(|from| {
                set.iter()
                    .filter_map(|to| topology.nodes[from].distances.get(to))
            })
            .sum()
    };
    sets.sort_by_cached_key(|set| (set.len(), prefers_closest.then(|| total_distance(set))));
    sets
}

/// Returns the NUMA nodes from which all demands are to be satisfied, or `None` if any nodes may be used.
pub(super) fn align(
    policy: TopologyPolicy,
    candidates: &[IdSet],
    demands: &[Demand],
) -> Result<Option<IdSet>, PlacementError> {
    if policy == TopologyPolicy::None || demands.is_empty() {
        return Ok(None);
    }

    let best = candidates
        .iter()
        .find(|nodes| demands.iter().all(|demand| (demand.fits)(nodes)));
    let is_minimal = |nodes: &IdSet| {
        let mut narrower = candidates
            .iter()
            .take_while(|other| other.len() < nodes.len());
        !narrower.any(|other| demands.iter().any(|demand| (demand.could_fit)(other)))
    };
    let is_admitted = match policy {
        TopologyPolicy::None | TopologyPolicy::BestEffort => true,
        TopologyPolicy::Restricted => best.is_some_and(is_minimal),
        TopologyPolicy::SingleNumaNode => best.is_some_and(|nodes| nodes.len() == 1),
    };
    match is_admitted {
        true => Ok(best.cloned()),
        false => Err(PlacementError::Affinity),
    }
}
