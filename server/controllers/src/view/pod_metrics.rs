//! The HorizontalPodAutoscaler (HPA) state in the controllers' cache. It consists of the latest pod metrics, and of
//! each HPA's past recommendations and scaling events. This state is not persisted, so a new leader starts without it.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use trireme_model::aggregation::RequestError;
use trireme_reconcile::ObjectKey;

use super::{Object, View};

/// How long an HPA's past recommendations and scaling events are kept. This is the largest `stabilizationWindowSeconds`
/// that an HPA can specify.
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
    /// When the controllers' cache received these metrics, by the control plane's clock.
    pub at: Timestamp,
    pub pods: BTreeMap<ObjectKey, PodUsage>,
    /// The responses of the custom and external metrics adapters, by query. A query has no entry if no adapter is
    /// registered for it.
    responses: BTreeMap<MetricQuery, MetricResponse>,
}

/// The scaling history of one HPA.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScalingHistory {
    /// The recommended replica counts, each with the time at which that count was last recommended.
    recommendations: BTreeMap<i32, Timestamp>,
    /// The HPA's past scaling operations. The key is the time of an operation, and the value is its change in the
    /// replica count.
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

    /// Adds the replica counts that a reconciliation of this HPA recommended ([`crate::Plan::recommended`]) to the
    /// HPA's history, for use in its stabilization windows.
    pub fn record_recommendations(&mut self, autoscaler: &ObjectKey, sizes: &[i32]) {
        let now = self.now;
        // Record nothing if the HPA no longer exists. Its last reconciliation may complete after the HPA was deleted.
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
            // Record the replica change only the first time that this `lastScaleTime` is seen. Later statuses repeat
            // the same time, but with newer replica counts.
            history.scale_events.entry(at.0).or_insert(step);
        }
    }
}
