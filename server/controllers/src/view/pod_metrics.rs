//! HPA state in the view: the latest pod metrics, and each HPA's history of recommendations and scaling events. This
//! state is not persisted, so a new leader starts without it.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use trireme_model::aggregation::RequestError;

use super::{Object, View};
use crate::key::ObjectKey;

/// How long history is kept: the maximum `stabilizationWindowSeconds`.
const HISTORY_RETENTION: SignedDuration = SignedDuration::from_hours(1);

/// A pod's resource usage over a sample window.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodUsage {
    /// End of the sample window, by the node's clock.
    pub until: Timestamp,
    pub window: SignedDuration,
    /// Usage in milli-units, by container and resource.
    pub containers: BTreeMap<String, BTreeMap<String, i64>>,
}

/// A request to a metrics adapter for an HPA's custom or external metric.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MetricQuery {
    /// The API group that the adapter serves.
    pub group: String,
    /// The URL path after the group version.
    pub path: String,
    pub query: Vec<(&'static str, String)>,
}

/// A metrics adapter's response: values in milli-units by object name, or an error message.
pub type MetricResponse = Result<Vec<(String, i64)>, RequestError>;

/// The latest metrics for all pods that HPAs target.
#[derive(Clone, Debug)]
pub(crate) struct PodMetrics {
    /// When the metrics were received, in view time.
    pub at: Timestamp,
    pub pods: BTreeMap<ObjectKey, PodUsage>,
    /// Adapter responses. Queries for which no adapter is registered are absent.
    responses: BTreeMap<MetricQuery, MetricResponse>,
}

/// The scaling history of one HPA.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScalingHistory {
    /// The recommended replica counts, each with the time at which that count was last recommended.
    recommendations: BTreeMap<i32, Timestamp>,
    /// Scaling events: the change in replicas, by time.
    scale_events: BTreeMap<Timestamp, i32>,
}

impl ScalingHistory {
    /// Returns true if no recommendation is recorded.
    pub fn has_no_recommendations(&self) -> bool {
        self.recommendations.is_empty()
    }

    /// Returns this history with an additional recommendation.
    pub fn with_recommendation(mut self, size: i32, at: Timestamp) -> ScalingHistory {
        self.recommendations.insert(size, at);
        self
    }

    /// Returns the replica counts recommended after `start`.
    pub fn recommendations_after(&self, start: Timestamp) -> impl Iterator<Item = i32> + '_ {
        let recent = self
            .recommendations
            .iter()
            .filter(move |(_, at)| **at > start);
        recent.map(|(size, _)| *size)
    }

    /// Returns the net change in replicas after `start`.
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
    /// Replaces the usage of all pods that HPAs target. Pods that are omitted have no metrics.
    pub fn set_pod_usage(&mut self, pods: BTreeMap<ObjectKey, PodUsage>) {
        self.metrics = Some(PodMetrics {
            at: self.now,
            pods,
            responses: BTreeMap::new(),
        });
    }

    /// Adds the metrics adapters' responses to the current pod metrics.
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

    /// Records the replica counts that a plan recommended for this HPA ([`crate::Plan::recommended`]).
    pub fn record_recommendations(&mut self, autoscaler: &ObjectKey, sizes: &[i32]) {
        let now = self.now;
        // An HPA's last plan may complete after the HPA was deleted.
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

    /// Records a scaling event from an HPA's status.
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
            // Keep the first entry, because later statuses repeat the same `lastScaleTime` with newer replica counts.
            history.scale_events.entry(at.0).or_insert(step);
        }
    }
}
