//! Equal pods that come one after the other, as those of a large Job: the nodes are ranked once for all of them.
//!
//! Where it does not matter to a pod who is near it, nor to others, placing it changes nothing but the room on one node. So the
//! best node for the next one is the best of the others, or the same again with its new score.

use std::collections::BinaryHeap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::cluster::Cluster;
use super::profile::Profile;
use super::round::are_twins;
use super::{filter, score};
use crate::digest::mix;

/// Ranking all nodes takes as long as placing about ten pods, each of which looks at some.
const WORTH_RANKING: usize = 16;

#[derive(Default)]
pub(super) struct Streak<'a> {
    last: Option<&'a Arc<Pod>>,
    length: usize,
    ranking: Option<Ranking<'a>>,
}

struct Ranking<'a> {
    profile: Profile<'a>,
    /// The nodes that fitted.
    nodes: BinaryHeap<Ranked>,
    /// The one that was chosen last: its score is another one now.
    chosen: Option<Ranked>,
}

/// Compared by score, then by chance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ranked {
    total: i64,
    chance: u64,
    node: usize,
    /// What of the score does not depend on room.
    fixed: i64,
}

fn images(pod: &Pod) -> Vec<Option<&str>> {
    let spec = pod.spec.as_ref();
    let init = spec.and_then(|it| it.init_containers.as_deref());
    let containers = spec.map(|it| it.containers.as_slice());
    let all = [init, containers].into_iter().flatten().flatten();
    all.map(|it| it.image.as_deref()).collect()
}

impl<'a> Streak<'a> {
    /// The node for a pod, where it is one of many equals that were ranked.
    pub fn place(&mut self, cluster: &mut Cluster<'a>, pod: &'a Arc<Pod>) -> Option<usize> {
        let goes_on = self
            .last
            .is_some_and(|last| images(last) == images(pod) && are_twins(cluster, last, pod));
        let nominated = pod.status.as_ref().map(|it| &it.nominated_node_name);
        if !goes_on || nominated.is_some_and(Option::is_some) {
            self.end();
        }
        self.last = Some(pod);
        self.length += 1;
        if self.length == WORTH_RANKING {
            self.ranking = Ranking::of(cluster, pod);
        }
        self.ranking.as_mut()?.next(cluster)
    }

    /// Something else has taken room.
    pub fn end(&mut self) {
        *self = Streak::default();
    }
}

impl<'a> Ranking<'a> {
    fn of(cluster: &mut Cluster<'a>, pod: &'a Arc<Pod>) -> Option<Ranking<'a>> {
        let profile = Profile::of(cluster, pod)?;
        if !profile.needs_only_room() {
            return None;
        }
        let all = 0..cluster.nodes.len();
        let fits = |node: &usize| filter::check(&profile, &cluster.nodes[*node], *node).is_ok();
        let fitting: Vec<usize> = all.filter(fits).collect();
        let scores = score::scores(cluster, &profile, &fitting);
        let totals = score::totals(&profile.scheduler, &scores, fitting.len());
        let ranked = fitting.iter().zip(totals).map(|(node, total)| Ranked {
            total,
            chance: mix(cluster.seed ^ *node as u64),
            node: *node,
            fixed: total - score::of_room(&profile, &cluster.nodes[*node]),
        });
        let nodes = ranked.collect();
        Some(Ranking {
            profile,
            nodes,
            chosen: None,
        })
    }

    fn next(&mut self, cluster: &Cluster<'_>) -> Option<usize> {
        if let Some(last) = self.chosen.take() {
            let room = score::of_room(&self.profile, &cluster.nodes[last.node]);
            self.nodes.push(Ranked {
                total: last.fixed + room,
                ..last
            });
        }
        while let Some(best) = self.nodes.pop() {
            let state = &cluster.nodes[best.node];
            // It may be full by now, and stays so: a plan only ever takes room away.
            if filter::check(&self.profile, state, best.node).is_ok() {
                self.chosen = Some(best);
                return Some(best.node);
            }
        }
        None
    }
}
