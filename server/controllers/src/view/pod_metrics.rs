//! What pods use, as whoever feeds the view has measured it, and what autoscalers made of it: the sizes that they
//! recommended, and the steps that they took. A new leader begins without all of that.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use trireme_model::aggregation::RequestError;

use super::{Object, View};
use crate::key::ObjectKey;

/// The longest time that anything asks back for: `stabilizationWindowSeconds` goes no further.
const HISTORY_RETENTION: SignedDuration = SignedDuration::from_hours(1);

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
pub struct MetricQuery {
    /// Of the API that the adapter serves.
    pub group: String,
    /// What follows the group's version.
    pub path: String,
    pub query: Vec<(&'static str, String)>,
}

/// Thousandths by the names of the objects that were measured, or why there are none.
pub type MetricResponse = Result<Vec<(String, i64)>, RequestError>;

/// Of all pods that autoscalers look at.
#[derive(Clone, Debug)]
pub(crate) struct PodMetrics {
    /// By the view's time.
    pub at: Timestamp,
    pub pods: BTreeMap<ObjectKey, PodUsage>,
    /// Questions that no adapter is there for are not among them.
    responses: BTreeMap<MetricQuery, MetricResponse>,
}

/// Of one autoscaler.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScalingHistory {
    /// Sizes that were recommended, and when each was for the last time.
    recommendations: BTreeMap<i32, Timestamp>,
    /// When it scaled, and by how much.
    scale_events: BTreeMap<Timestamp, i32>,
}

impl ScalingHistory {
    /// Whether it is not known to have recommended anything.
    pub fn has_no_recommendations(&self) -> bool {
        self.recommendations.is_empty()
    }

    /// As if this size had been recommended, too.
    pub fn with_recommendation(mut self, size: i32, at: Timestamp) -> ScalingHistory {
        self.recommendations.insert(size, at);
        self
    }

    /// Sizes that were recommended after `start`.
    pub fn recommendations_after(&self, start: Timestamp) -> impl Iterator<Item = i32> + '_ {
        let recent = self
            .recommendations
            .iter()
            .filter(move |(_, at)| **at > start);
        recent.map(|(size, _)| *size)
    }

    /// How many pods were added less those that were taken away after `start`.
    pub fn change_after(&self, start: Timestamp) -> i32 {
        let recent = self.scale_events.iter().filter(|(at, _)| **at > start);
        recent.fold(0, |sum, (_, step)| sum.saturating_add(*step))
    }

    fn prune_before(&mut self, start: Timestamp) {
        self.recommendations.retain(|_, at| *at >= start);
        self.scale_events.retain(|at, _| *at >= start);
    }
}

impl View {
    /// Takes over what all pods of autoscalers use now; those that are left out were not measured.
    pub fn set_pod_usage(&mut self, pods: BTreeMap<ObjectKey, PodUsage>) {
        self.metrics = Some(PodMetrics {
            at: self.now,
            pods,
            responses: BTreeMap::new(),
        });
    }

    /// Takes over what adapters have said beside it.
    pub fn set_metric_responses(&mut self, responses: BTreeMap<MetricQuery, MetricResponse>) {
        if let Some(measured) = &mut self.metrics {
            measured.responses = responses;
        }
    }

    pub(crate) fn metric_response(&self, query: &MetricQuery) -> Option<&MetricResponse> {
        self.metrics.as_ref()?.responses.get(query)
    }

    pub(crate) fn pod_metrics(&self) -> Option<&PodMetrics> {
        self.metrics.as_ref()
    }

    /// Notes the sizes that a plan for this autoscaler recommends ([`crate::Plan::recommended`]).
    pub fn record_recommendations(&mut self, autoscaler: &ObjectKey, sizes: &[i32]) {
        let now = self.now;
        // Its last plan may come after its end.
        let autoscalers = &self.objects.horizontal_pod_autoscalers;
        if sizes.is_empty() || !autoscalers.contains_key(autoscaler) {
            return;
        }
        let history = self
            .scaling_histories
            .entry(autoscaler.clone())
            .or_default();
        history.prune_before(now - HISTORY_RETENTION);
        history
            .recommendations
            .extend(sizes.iter().map(|size| (*size, now)));
    }

    pub(crate) fn scaling_history(&self, autoscaler: &ObjectKey) -> Option<&ScalingHistory> {
        self.scaling_histories.get(autoscaler)
    }

    /// An autoscaler's steps are told by its status.
    pub(super) fn record_scale_event(&mut self, key: &ObjectKey, object: &Object) {
        let Object::HorizontalPodAutoscaler(autoscaler) = object else {
            return;
        };
        let Some(status) = &autoscaler.status else {
            return;
        };
        if let Some(at) = &status.last_scale_time {
            let step = status.desired_replicas - status.current_replicas.unwrap_or(0);
            let history = self.scaling_histories.entry(key.clone()).or_default();
            // Later statuses tell the same time beside newer numbers.
            history.scale_events.entry(at.0).or_insert(step);
        }
    }
}
