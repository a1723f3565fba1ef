//! What pods use, as whoever feeds the view has measured it, and what autoscalers made of it: the sizes that they
//! recommended, and the steps that they took. A new leader begins without all of that.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use trireme_model::aggregation::RequestError;

use super::{Object, View};
use crate::key::ObjectKey;

/// The longest time that anything asks back for: `stabilizationWindowSeconds` goes no further.
const HISTORY_MAX: SignedDuration = SignedDuration::from_hours(1);

/// What a pod used for a while.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodUsage {
    /// The end of that while, by the node's clock.
    pub until: Timestamp,
    pub window: SignedDuration,
    /// By container and resource, in thousandths.
    pub containers: BTreeMap<String, BTreeMap<String, i64>>,
}

/// What an adapter is asked for an autoscaler's metric.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question {
    /// Of the API that the adapter serves.
    pub group: String,
    /// What follows the group's version.
    pub path: String,
    pub query: Vec<(&'static str, String)>,
}

/// Thousandths by the names of the objects that were measured, or why there are none.
pub type Answer = Result<Vec<(String, i64)>, RequestError>;

/// Of all pods that autoscalers look at.
#[derive(Clone, Debug)]
pub(crate) struct Measured {
    /// By the view's time.
    pub at: Timestamp,
    pub pods: BTreeMap<ObjectKey, PodUsage>,
    /// Questions that no adapter is there for are not among them.
    answers: BTreeMap<Question, Answer>,
}

/// Of one autoscaler.
#[derive(Clone, Debug, Default)]
pub(crate) struct Past {
    /// Sizes that were recommended, and when each was for the last time.
    sizes: BTreeMap<i32, Timestamp>,
    /// When it scaled, and by how much.
    steps: BTreeMap<Timestamp, i32>,
}

impl Past {
    /// Whether it is not known to have recommended anything.
    pub fn is_fresh(&self) -> bool {
        self.sizes.is_empty()
    }

    /// As if this size had been recommended, too.
    pub fn with(mut self, size: i32, at: Timestamp) -> Past {
        self.sizes.insert(size, at);
        self
    }

    /// Sizes that were recommended after `start`.
    pub fn sizes_after(&self, start: Timestamp) -> impl Iterator<Item = i32> + '_ {
        let recent = self.sizes.iter().filter(move |(_, at)| **at > start);
        recent.map(|(size, _)| *size)
    }

    /// How many pods were added less those that were taken away after `start`.
    pub fn change_after(&self, start: Timestamp) -> i32 {
        let recent = self.steps.iter().filter(|(at, _)| **at > start);
        recent.fold(0, |sum, (_, step)| sum.saturating_add(*step))
    }

    fn forget_before(&mut self, start: Timestamp) {
        self.sizes.retain(|_, at| *at >= start);
        self.steps.retain(|at, _| *at >= start);
    }
}

impl View {
    /// Takes over what all pods of autoscalers use now; those that are left out were not measured.
    pub fn set_pod_usage(&mut self, pods: BTreeMap<ObjectKey, PodUsage>) {
        self.measured = Some(Measured {
            at: self.now,
            pods,
            answers: BTreeMap::new(),
        });
    }

    /// Takes over what adapters have said beside it.
    pub fn set_answers(&mut self, answers: BTreeMap<Question, Answer>) {
        if let Some(measured) = &mut self.measured {
            measured.answers = answers;
        }
    }

    pub(crate) fn answer(&self, question: &Question) -> Option<&Answer> {
        self.measured.as_ref()?.answers.get(question)
    }

    pub(crate) fn measured(&self) -> Option<&Measured> {
        self.measured.as_ref()
    }

    /// Notes the sizes that a plan for this autoscaler recommends ([`crate::Plan::recommended`]).
    pub fn note_recommended(&mut self, autoscaler: &ObjectKey, sizes: &[i32]) {
        let now = self.now;
        // Its last plan may come after its end.
        let known = &self.objects.horizontal_pod_autoscalers;
        if sizes.is_empty() || !known.contains_key(autoscaler) {
            return;
        }
        let past = self.pasts.entry(autoscaler.clone()).or_default();
        past.forget_before(now - HISTORY_MAX);
        past.sizes.extend(sizes.iter().map(|size| (*size, now)));
    }

    pub(crate) fn past(&self, autoscaler: &ObjectKey) -> Option<&Past> {
        self.pasts.get(autoscaler)
    }

    /// An autoscaler's steps are told by its status.
    pub(super) fn note_step(&mut self, key: &ObjectKey, object: &Object) {
        let Object::HorizontalPodAutoscaler(autoscaler) = object else {
            return;
        };
        let Some(status) = &autoscaler.status else {
            return;
        };
        if let Some(at) = &status.last_scale_time {
            let step = status.desired_replicas - status.current_replicas.unwrap_or(0);
            let past = self.pasts.entry(key.clone()).or_default();
            // Later statuses tell the same time beside newer numbers.
            past.steps.entry(at.0).or_insert(step);
        }
    }
}
