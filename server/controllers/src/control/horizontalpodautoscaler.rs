//! HorizontalPodAutoscaler (HPA) controller: scales a workload to the replica count that its metrics require, with the
//! algorithm and messages of Kubernetes. It reconciles whenever new pod metrics arrive.

mod behavior;
mod calculation;
mod custom_metrics;
mod error;
mod target;

use std::sync::Arc;

use jiff::SignedDuration;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
    MetricSpec, MetricStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use serde_json::json;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan, Subresource};

use super::Controller;
use crate::encoding::{object_value, truncate_to_seconds};
use crate::labels::selects;
use crate::pod::Pod;
use crate::view::{Object, View};

pub use custom_metrics::metric_queries;

use behavior::ScaleLimiter;
use calculation::{Failure, MetricContext, Proposal, propose};
use error::ReplicasError;
use target::{Target, selected_pods};

const NAME: &str = "horizontal-pod-autoscaler";

pub(crate) struct HpaController;

impl Controller for HpaController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::HORIZONTAL_POD_AUTOSCALER {
            return after.map(Object::key).into_iter().collect();
        }
        // Enqueue an HPA only when the workload that it scales is created or deleted. Other changes to the workload are
        // handled by the reconciliation that runs when the next metrics arrive.
        let Some(target) = before.xor(after) else {
            return Vec::new();
        };
        if kind.subresource("scale").is_none() {
            return Vec::new();
        }
        let target = target.key();
        view.objects
            .horizontal_pod_autoscalers
            .in_namespace(&target.namespace)
            .filter(|(_, autoscaler)| autoscaler.spec.scale_target_ref.name == target.name)
            .map(|(key, _)| key.clone())
            .collect()
    }

    fn enqueue_for_metrics(&self, view: &View) -> Vec<ObjectKey> {
        let all = view.objects.horizontal_pod_autoscalers.keys();
        all.cloned().collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let Some(autoscaler) = view.objects.horizontal_pod_autoscalers.get(key) else {
            return Plan::default();
        };
        let mut report = StatusBuilder::new(view, autoscaler);
        let reference = &autoscaler.spec.scale_target_ref;
        let target = match Target::find(view, &key.namespace, reference) {
            Ok(target) => target,
            Err(cause) => {
                report.fail(
                    ABLE_TO_SCALE,
                    "FailedGetScale",
                    &format!(
                        "the HPA controller was unable to get the target's current scale: {cause}"
                    ),
                    &cause.to_string(),
                );
                return report.into_plan();
            }
        };
        report.set_condition(
            ABLE_TO_SCALE,
            true,
            "SucceededGetScale",
            "the HPA controller was able to get the target's current scale",
        );
        reconcile_autoscaler(view, key, &target, report)
    }
}

const ABLE_TO_SCALE: &str = "AbleToScale";
const SCALING_ACTIVE: &str = "ScalingActive";
const SCALING_LIMITED: &str = "ScalingLimited";

/// Computes the target's desired replica count, and scales the target if its current count differs.
fn reconcile_autoscaler(
    view: &View,
    key: &ObjectKey,
    target: &Target,
    mut report: StatusBuilder<'_>,
) -> Plan {
    let autoscaler = report.autoscaler;
    let spec = &autoscaler.spec;
    let min_replicas = spec.min_replicas.unwrap_or(1);
    let max_replicas = spec.max_replicas;
    let current = target.replicas;
    report.status.current_replicas = Some(current);
    if current == 0 {
        let message = "scaling is disabled since the replica count of the target is zero";
        report.set_condition(SCALING_ACTIVE, false, "ScalingDisabled", message);
        report.status.desired_replicas = 0;
        return report.into_plan();
    }
    if current > max_replicas {
        let cause = "Current number of replicas above Spec.MaxReplicas";
        return report.rescale(target, max_replicas, cause);
    }
    if current < min_replicas {
        let cause = "Current number of replicas below Spec.MinReplicas";
        return report.rescale(target, min_replicas, cause);
    }
    let selector = match &target.selector {
        Ok(selector) => selector,
        Err(error) => {
            let message = error.to_string();
            report.fail(SCALING_ACTIVE, "InvalidSelector", &message, &message);
            return report.into_plan();
        }
    };
    // Ignore metrics collected before the last scaling operation, because they do not reflect its effect. Add one
    // second because `lastScaleTime` is truncated to whole seconds.
    let scaled = autoscaler.status.as_ref();
    let scaled = scaled.and_then(|status| status.last_scale_time.as_ref());
    let Some(measured) = view.pod_metrics().filter(|measured| {
        scaled.is_none_or(|scaled| measured.at >= scaled.0 + SignedDuration::from_secs(1))
    }) else {
        return Plan::default();
    };

    let pods = selected_pods(view, &key.namespace, selector);
    let mut history = view.scaling_history(key).cloned().unwrap_or_default();
    let mut recommended = Vec::new();
    if history.has_no_recommendations() {
        // A newly elected leader has no past replica recommendations for the HPA's stabilization windows. Start the
        // history with the current replica count.
        recommended.push(current);
        history = history.with_recommendation(current, view.now());
    }
    let custom_metric_values =
        |metric: &MetricSpec| custom_metrics::metric_values(view, &key.namespace, selector, metric);
    let context = MetricContext {
        now: view.now(),
        namespace: &key.namespace,
        pods: &pods,
        usage: &measured.pods,
        custom_metric_values: &custom_metric_values,
        replicas: current,
        behavior: spec.behavior.as_ref(),
    };
    let desired = match ambiguous_selector_error(view, key, selector, &pods) {
        Some(error) => {
            let message = error.to_string();
            report.fail(SCALING_ACTIVE, "AmbiguousSelector", &message, &message);
            Err(error)
        }
        None => compute_replicas(&context, &mut report),
    };
    let (desired, metric) = match desired {
        Ok(desired) => desired,
        Err(cause) => {
            report.warn("FailedComputeMetricsReplicas", &cause.to_string());
            let mut plan = report.into_plan();
            plan.recommended = recommended;
            return plan;
        }
    };
    recommended.push(desired);
    let limiter = ScaleLimiter {
        now: view.now(),
        history: &history,
        behavior: spec.behavior.as_ref(),
        current,
        min_replicas,
        max_replicas,
    };
    let stabilized = limiter.stabilize(desired);
    report.set_condition(ABLE_TO_SCALE, true, stabilized.reason, stabilized.message);
    let allowed = limiter.apply_limits(stabilized.replicas);
    let limited = allowed.replicas != stabilized.replicas;
    report.set_condition(SCALING_LIMITED, limited, allowed.reason, allowed.message);
    let mut plan = if allowed.replicas == current {
        report.status.desired_replicas = current;
        report.into_plan()
    } else {
        let cause = match desired > current {
            true => format!("{metric} above target"),
            false => "All metrics below target".to_owned(),
        };
        report.rescale(target, allowed.replicas, &cause)
    };
    plan.recommended = recommended;
    plan
}

/// Returns the highest replica count that any metric proposes, and that metric's description. If a metric is
/// unavailable and the other metrics propose scaling down, returns an error instead.
fn compute_replicas(
    context: &MetricContext<'_>,
    report: &mut StatusBuilder<'_>,
) -> Result<(i32, String), ReplicasError> {
    let autoscaler = report.autoscaler;
    let metrics = autoscaler.spec.metrics.as_deref().unwrap_or_default();
    let mut statuses = vec![MetricStatus::default(); metrics.len()];
    let mut failures: Vec<Failure> = Vec::new();
    let mut max_replicas: Option<(i32, String)> = None;
    for (metric, metric_status) in metrics.iter().zip(&mut statuses) {
        match propose(context, metric) {
            Ok(Proposal {
                replicas,
                metric,
                status,
            }) => {
                *metric_status = status;
                if max_replicas
                    .as_ref()
                    .is_none_or(|(max_replicas, _)| replicas > *max_replicas)
                {
                    max_replicas = Some((replicas, metric));
                }
            }
            Err(failure) => failures.push(failure),
        }
    }

    report.status.current_metrics = (!statuses.is_empty()).then_some(statuses);
    let accepted = max_replicas
        .filter(|(max_replicas, _)| failures.is_empty() || *max_replicas >= context.replicas);
    if let Some((replicas, metric)) = accepted {
        for failure in &failures {
            report.warn(failure.reason, &failure.message);
        }
        let message =
            format!("the HPA was able to successfully calculate a replica count from {metric}");
        report.set_condition(SCALING_ACTIVE, true, "ValidMetricFound", &message);
        return Ok((replicas, metric));
    }

    let Some(first) = failures.first() else {
        return Err(ReplicasError::NoMetrics);
    };
    let cause = &first.message;
    let message = format!("the HPA was unable to compute the replica count: {cause}");
    report.fail(SCALING_ACTIVE, first.reason, &message, cause);
    for failure in &failures[1..] {
        report.warn(failure.reason, &failure.message);
    }

    Err(ReplicasError::InvalidMetrics {
        invalid: failures.len(),
        total: metrics.len(),
        first: first.message.clone(),
    })
}

/// Returns an error message if other HPAs select the same pods. In that case, none of these HPAs scales its target.
fn ambiguous_selector_error(
    view: &View,
    key: &ObjectKey,
    selector: &LabelSelector,
    pods: &[Arc<Pod>],
) -> Option<ReplicasError> {
    let all = view
        .objects
        .horizontal_pod_autoscalers
        .in_namespace(&key.namespace);
    let overlapping = |(other, autoscaler): (&ObjectKey, &Arc<HorizontalPodAutoscaler>)| {
        let reference = &autoscaler.spec.scale_target_ref;
        let shared_pod = || {
            let other = Target::find(view, &key.namespace, reference).ok()?;
            let other_selector = other.selector.ok()?;
            let mut pods = pods.iter();
            pods.find(|pod| selects(&other_selector, pod.labels()))
        };
        (other == key || shared_pod().is_some()).then(|| other.to_string())
    };
    let overlapping: Vec<String> = all.filter_map(overlapping).collect();
    if overlapping.len() < 2 {
        return None;
    }
    Some(ReplicasError::AmbiguousSelector {
        selector: custom_metrics::format_selector(selector),
        autoscalers: overlapping,
    })
}

/// The HPA status being built, and the events to emit with it.
struct StatusBuilder<'a> {
    view: &'a View,
    autoscaler: &'a Arc<HorizontalPodAutoscaler>,
    status: HorizontalPodAutoscalerStatus,
    events: Vec<EventRecord>,
}

impl<'a> StatusBuilder<'a> {
    fn new(view: &'a View, autoscaler: &'a Arc<HorizontalPodAutoscaler>) -> StatusBuilder<'a> {
        StatusBuilder {
            view,
            autoscaler,
            status: autoscaler.status.clone().unwrap_or_default(),
            events: Vec::new(),
        }
    }

    fn set_condition(&mut self, type_: &str, is_true: bool, reason: &str, message: &str) {
        let status = if is_true { "True" } else { "False" };
        let conditions = self.status.conditions.get_or_insert_default();
        let position = conditions
            .iter()
            .position(|condition| condition.type_ == type_);
        let position = position.unwrap_or_else(|| {
            conditions.push(HorizontalPodAutoscalerCondition {
                type_: type_.to_owned(),
                ..HorizontalPodAutoscalerCondition::default()
            });
            conditions.len() - 1
        });
        let condition = &mut conditions[position];
        if condition.status != status {
            condition.last_transition_time = Some(Time(truncate_to_seconds(self.view.now())));
            condition.status = status.to_owned();
        }
        condition.reason = Some(reason.to_owned());
        condition.message = Some(message.to_owned());
    }

    /// Sets one of the HPA's status conditions to `False`, and records a warning event with `cause` as its message.
    fn fail(&mut self, type_: &str, reason: &'static str, message: &str, cause: &str) {
        self.set_condition(type_, false, reason, message);
        self.warn(reason, cause);
    }

    fn warn(&mut self, reason: &'static str, cause: &str) {
        let kind = kinds::HORIZONTAL_POD_AUTOSCALER;
        let event = EventRecord::warning(kind, &self.autoscaler.metadata, reason, cause);
        self.events.push(event);
    }

    fn status_intent(&self) -> Intent {
        let mut updated = HorizontalPodAutoscaler::clone(self.autoscaler);
        updated.status = Some(self.status.clone());
        Intent::new(
            NAME,
            "the scale target or its metrics changed",
            Action::UpdateStatus {
                kind: kinds::HORIZONTAL_POD_AUTOSCALER.clone(),
                object: object_value(&updated),
            },
        )
    }

    /// Returns a plan that updates the status if it changed. Events are emitted only if the conditions changed, so that
    /// they are not repeated.
    fn into_plan(self) -> Plan {
        let mut plan = Plan::default();
        let old = self.autoscaler.status.as_ref();
        if old == Some(&self.status) {
            return plan;
        }
        plan.push(self.status_intent());
        if old.and_then(|old| old.conditions.as_ref()) != self.status.conditions.as_ref() {
            for event in self.events {
                let reason = event.message.clone();
                plan.push(Intent::new(NAME, reason, Action::Record).with_event(event));
            }
        }
        plan
    }

    /// Returns a plan that scales the target and then updates the HPA's status.
    fn rescale(mut self, target: &Target, replicas: i32, cause: &str) -> Plan {
        let kind = kinds::HORIZONTAL_POD_AUTOSCALER;
        let metadata = &self.autoscaler.metadata;
        let rescale_message = format!("New size: {replicas}; reason: {cause}");
        let failed = format!("{rescale_message}; error: ");
        let mut plan = Plan::default();
        let uid = &target.metadata.uid;
        let version = &target.metadata.resource_version;
        let intent = Intent::new(
            NAME,
            cause,
            Action::Patch {
                kind: target.kind.clone(),
                namespace: target.metadata.namespace.clone().unwrap_or_default(),
                name: target.metadata.name.clone().unwrap_or_default(),
                subresource: Subresource::Scale,
                patch: json!({
                    "metadata": {"uid": uid, "resourceVersion": version},
                    "spec": {"replicas": replicas},
                }),
            },
        );

        let event = EventRecord::normal(kind, metadata, "SuccessfulRescale", rescale_message);
        let failure_event = EventRecord::warning(kind, metadata, "FailedRescale", failed);
        plan.push(intent.with_event(event).with_failure_event(failure_event));
        let message =
            format!("the HPA controller was able to update the target scale to {replicas}");
        self.set_condition(ABLE_TO_SCALE, true, "SucceededRescale", &message);
        self.status.desired_replicas = replicas;
        self.status.last_scale_time = Some(Time(truncate_to_seconds(self.view.now())));
        plan.push(self.status_intent().in_wave(1));
        plan
    }
}
