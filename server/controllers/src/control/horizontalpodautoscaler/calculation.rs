//! HPA replica calculator: computes the replica count that brings one metric to its target value. For pods without
//! metrics, the calculator makes a conservative assumption: it picks a usage that makes the scaling step smaller.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, HPAScalingRules, HorizontalPodAutoscalerBehavior, MetricSpec,
    MetricStatus, MetricTarget, MetricValueStatus, ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::{Container, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as RawQuantity;
use trireme_model::quantity::Quantity;
use trireme_model::quota;
use trireme_reconcile::ObjectKey;

use super::custom_metrics;
use super::error::MetricError;
use crate::pod::{Pod, condition, is_terminating, phase_of};
use crate::view::PodUsage;

/// During this period after a pod starts, the HPA uses a CPU sample only if the pod was ready for the whole sample
/// window. This matches `--horizontal-pod-autoscaler-cpu-initialization-period` in Kubernetes.
const CPU_INITIALIZATION_PERIOD: SignedDuration = SignedDuration::from_mins(5);
/// A pod that became unready within this time after its start is treated as never having been ready
/// (`--horizontal-pod-autoscaler-initial-readiness-delay`).
const INITIAL_READINESS_DELAY: SignedDuration = SignedDuration::from_secs(30);
/// The HPA's default tolerance. The HPA does not scale while the ratio of current to target usage differs from 1 by no
/// more than this value.
const DEFAULT_TOLERANCE: f64 = 0.1;

type Pods = BTreeMap<ObjectKey, PodUsage>;
/// Metric values or resource requests in milli-units, keyed by pod name.
pub(super) type PodValues = BTreeMap<String, i64>;

/// The inputs for evaluating a metric, other than the metric's spec.
pub(super) struct MetricContext<'a> {
    pub now: Timestamp,
    pub namespace: &'a str,
    /// All pods that the scale target's selector matches.
    pub pods: &'a [Arc<Pod>],
    pub usage: &'a Pods,
    /// Returns the metrics adapter's values for a custom or external metric, in milli-units by object name.
    pub custom_metric_values: &'a dyn Fn(&MetricSpec) -> Result<Vec<(String, i64)>, MetricError>,
    /// The scale target's `spec.replicas`.
    pub replicas: i32,
    pub behavior: Option<&'a HorizontalPodAutoscalerBehavior>,
}

pub(super) struct Proposal {
    pub replicas: i32,
    /// Description of the metric that proposed this replica count.
    pub metric: String,
    pub status: MetricStatus,
}

/// The reason why a metric could not be evaluated. It is reported in an event and in the HPA's condition, and the
/// metric is counted as invalid.
pub(super) struct Failure {
    pub reason: &'static str,
    pub message: String,
}

pub(super) fn propose(
    context: &MetricContext<'_>,
    metric: &MetricSpec,
) -> Result<Proposal, Failure> {
    if let Some(source) = &metric.resource {
        let found = calculate_for_resource(context, &source.name, None, &source.target).map_err(
            |error| {
                resource_failure(
                    "FailedGetResourceMetric",
                    &source.name,
                    &source.target,
                    &error,
                )
            },
        )?;
        return Ok(found.into_proposal(&source.name, |current| MetricStatus {
            resource: Some(ResourceMetricStatus {
                current,
                name: source.name.clone(),
            }),
            ..empty_status(metric)
        }));
    }

    if let Some(source) = &metric.container_resource {
        let container = Some(source.container.as_str());
        let found = calculate_for_resource(context, &source.name, container, &source.target)
            .map_err(|error| {
                resource_failure(
                    "FailedGetContainerResourceMetric",
                    &source.name,
                    &source.target,
                    &error,
                )
            })?;
        return Ok(found.into_proposal(&source.name, |current| MetricStatus {
            container_resource: Some(ContainerResourceMetricStatus {
                container: source.container.clone(),
                current,
                name: source.name.clone(),
            }),
            ..empty_status(metric)
        }));
    }
    custom_metrics::propose(context, metric)
}

pub(super) fn empty_status(metric: &MetricSpec) -> MetricStatus {
    MetricStatus {
        type_: metric.type_.clone(),
        ..MetricStatus::default()
    }
}

/// The result of evaluating a per-pod metric.
pub(super) struct Calculation {
    pub replicas: i32,
    /// Usage as a percentage of the pods' requests.
    utilization: Option<i32>,
    /// Average value per pod, in milli-units.
    pub average: i64,
}

impl Calculation {
    fn into_proposal(
        self,
        resource: &str,
        status: impl FnOnce(MetricValueStatus) -> MetricStatus,
    ) -> Proposal {
        let measure = match self.utilization {
            Some(_) => "utilization (percentage of request)",
            None => "usage",
        };
        Proposal {
            replicas: self.replicas,
            metric: format!("{resource} resource {measure}"),
            status: status(MetricValueStatus {
                average_utilization: self.utilization,
                average_value: Some(RawQuantity(Quantity::from_milli(self.average).to_string())),
                value: None,
            }),
        }
    }
}

/// The target value of a per-pod metric.
pub(super) enum UsageTarget {
    /// A target utilization. `percent` is the target usage as a percentage of the pods' resource requests, which are
    /// given in `requests`.
    Utilization { percent: i32, requests: PodValues },
    /// An average value per pod.
    Average(i64),
}

impl UsageTarget {
    /// Returns three values for the pod usage in `used`. The first is the ratio of current to target usage. The second
    /// is the utilization as a percentage of requests, for a utilization target only. The third is the average usage
    /// per pod.
    fn ratio(&self, used: &PodValues) -> Result<(f64, Option<i32>, i64), MetricError> {
        let total: i64 = used.values().sum();
        let average = total / i64::try_from(used.len()).unwrap_or(i64::MAX).max(1);
        match self {
            UsageTarget::Average(desired) => Ok((average as f64 / *desired as f64, None, average)),
            UsageTarget::Utilization { percent, requests } => {
                let requested: i64 = used.keys().filter_map(|pod| requests.get(pod)).sum();
                if requested == 0 {
                    return Err(MetricError::NoMatchingPods);
                }
                let utilization =
                    i32::try_from(total.saturating_mul(100) / requested).unwrap_or(i32::MAX);
                let ratio = f64::from(utilization) / f64::from(*percent);
                Ok((ratio, Some(utilization), average))
            }
        }
    }

    /// Returns the usage to assume for a pod without metrics when scaling down.
    fn fallback_usage(&self, pod: &str) -> i64 {
        match self {
            UsageTarget::Average(desired) => *desired,
            UsageTarget::Utilization { percent, requests } => {
                let requested = requests.get(pod).copied().unwrap_or(0);
                requested.saturating_mul(i64::from(*percent.max(&100))) / 100
            }
        }
    }
}

fn calculate_for_resource(
    context: &MetricContext<'_>,
    resource: &str,
    container: Option<&str>,
    target: &MetricTarget,
) -> Result<Calculation, MetricError> {
    let (used, groups) = group_pods(context, resource, container)?;
    let desired = match (average_target(target), target.average_utilization) {
        (Some(average), _) => UsageTarget::Average(average),
        (None, Some(percent)) => UsageTarget::Utilization {
            percent,
            requests: requests(context.pods, resource, container)?,
        },
        (None, None) => return Err(MetricError::NoTarget),
    };
    calculate_replicas(context, used, &groups, &desired)
}

/// Returns the target average value per pod in milli-units, if the metric has one.
fn average_target(target: &MetricTarget) -> Option<i64> {
    target.average_value.as_ref().and_then(milli)
}

/// Describes an error in the evaluation of a `Resource` or `ContainerResource` metric.
fn resource_failure(
    reason: &'static str,
    resource: &str,
    target: &MetricTarget,
    error: &MetricError,
) -> Failure {
    let measure = match average_target(target) {
        Some(_) => "usage",
        None => "utilization",
    };
    Failure {
        reason,
        message: format!("failed to get {resource} {measure}: {error}"),
    }
}

/// Pods grouped by readiness and by whether they have metrics.
#[derive(Default)]
pub(super) struct PodGroups {
    pub ready: usize,
    /// Pods that are starting or unready, and whose usage is therefore not meaningful yet.
    pub unready: BTreeSet<String>,
    /// Running pods without metrics.
    pub missing: BTreeSet<String>,
}

/// Returns the resource usage of the HPA target's ready pods. Also returns the pods whose usage is unknown, grouped
/// into unready pods and pods without metrics.
fn group_pods(
    context: &MetricContext<'_>,
    resource: &str,
    container: Option<&str>,
) -> Result<(PodValues, PodGroups), MetricError> {
    let mut groups = PodGroups::default();
    let mut used = PodValues::new();
    let mut is_measured = false;
    for pod in context.pods {
        let name = pod.metadata.name.clone().unwrap_or_default();
        let key = ObjectKey::new(context.namespace, name.as_str());
        let usage = context.usage.get(&key);
        is_measured |= usage.is_some();
        if is_terminating(pod) || phase_of(pod) == "Failed" {
            continue;
        }

        if phase_of(pod) == "Pending" {
            groups.unready.insert(name);
            continue;
        }
        let Some(usage) = usage else {
            groups.missing.insert(name);
            continue;
        };
        if let Some(container) = container
            && !usage.containers.contains_key(container)
        {
            return Err(MetricError::ContainerNotMeasured {
                container: container.to_owned(),
                pod: key,
            });
        }

        let of = usage.containers.iter();
        let own = of.filter(|(name, _)| container.is_none_or(|desired| desired == name.as_str()));
        let amounts: Option<Vec<i64>> = own
            .map(|(_, amounts)| amounts.get(resource).copied())
            .collect();
        let Some(amounts) = amounts else {
            groups.missing.insert(name);
            continue;
        };
        if resource == "cpu" && !is_cpu_sample_usable(pod, usage, context.now) {
            groups.unready.insert(name);
            continue;
        }
        groups.ready += 1;
        used.insert(name, amounts.iter().sum());
    }

    if context.pods.is_empty() {
        return Err(MetricError::NoPods);
    }
    if !is_measured {
        return Err(MetricError::NotMeasured {
            resource: resource.to_owned(),
        });
    }

    if used.is_empty() {
        return Err(MetricError::NoReadyPods);
    }
    Ok((used, groups))
}

/// Returns true if a pod's CPU sample is usable. Samples taken during startup are not usable, because a starting pod
/// uses more CPU than it does in normal operation.
fn is_cpu_sample_usable(pod: &Pod, usage: &PodUsage, now: Timestamp) -> bool {
    let Some(started) = pod.start_time() else {
        return false;
    };
    let Some(ready) = condition(pod, "Ready") else {
        return false;
    };
    let Some(changed) = ready.last_transition_time else {
        return false;
    };

    if started + CPU_INITIALIZATION_PERIOD > now {
        // Truncate the length of the CPU sample window to whole seconds, because the pod's condition timestamps have
        // only that precision.
        let window = SignedDuration::from_secs(usage.window.as_secs());
        return ready.status != "False" && usage.until >= changed + window;
    }
    ready.status != "False" || started + INITIAL_READINESS_DELAY <= changed
}

pub(super) fn milli(quantity: &RawQuantity) -> Option<i64> {
    let quantity = Quantity::parse(&quantity.0).ok()?;
    i64::try_from(quantity.milli()).ok()
}

/// Returns the total request of a pod that has pod-level requests, in milli-units and including the overhead.
fn total_request(pod: &Pod, resource: &str) -> Result<i64, MetricError> {
    let totals = quota::requests(&quota::spec_only(pod));
    let Some(total) = totals.get(resource) else {
        return Err(MetricError::MissingPodRequest {
            resource: resource.to_owned(),
            pod: pod.metadata.name.clone().unwrap_or_default(),
        });
    };
    Ok(i64::try_from(total.milli()).unwrap_or(i64::MAX))
}

/// Returns each pod's request for the resource, including sidecar containers.
fn requests(
    pods: &[Arc<Pod>],
    resource: &str,
    container: Option<&str>,
) -> Result<PodValues, MetricError> {
    let request = |resources: Option<&ResourceRequirements>| {
        let requests = resources?.requests.as_ref()?;
        requests.get(resource).and_then(milli)
    };
    let mut all = PodValues::new();
    for pod in pods {
        let name = pod.metadata.name.clone().unwrap_or_default();
        let Some(spec) = &pod.spec else { continue };
        let pod_level = spec
            .resources
            .as_ref()
            .and_then(|resources| resources.requests.as_ref());
        if container.is_none() && pod_level.is_some_and(|requests| !requests.is_empty()) {
            all.insert(name, total_request(pod, resource)?);
            continue;
        }
        let is_sidecar =
            |container: &&Container| container.restart_policy.as_deref() == Some("Always");
        let sidecars = spec.init_containers.iter().flatten().filter(is_sidecar);
        let mut sum: i64 = 0;
        for each in spec.containers.iter().chain(sidecars) {
            if container.is_some_and(|desired| desired != each.name) {
                continue;
            }
            let own =
                request(each.resources.as_ref()).ok_or_else(|| MetricError::MissingRequest {
                    resource: resource.to_owned(),
                    container: each.name.clone(),
                    pod: name.clone(),
                })?;
            sum = sum.saturating_add(own);
        }
        all.insert(name, sum);
    }
    Ok(all)
}

/// Returns true if the usage ratio differs from 1 by no more than the tolerance, in which case no scaling is needed.
pub(super) fn within_tolerance(
    ratio: f64,
    behavior: Option<&HorizontalPodAutoscalerBehavior>,
) -> bool {
    let tolerance = |rules: Option<&HPAScalingRules>| {
        let configured = rules.and_then(|rules| rules.tolerance.as_ref());
        let configured = configured.and_then(|quantity| Quantity::parse(&quantity.0).ok());
        configured.map_or(DEFAULT_TOLERANCE, |quantity| quantity.nanos() as f64 / 1e9)
    };
    let below = tolerance(behavior.and_then(|behavior| behavior.scale_down.as_ref()));
    let above = tolerance(behavior.and_then(|behavior| behavior.scale_up.as_ref()));
    (1.0 - below..=1.0 + above).contains(&ratio)
}

/// Returns the replica count at which usage would equal the target. `ratio` is the current usage divided by the target
/// usage, measured over `pods` pods.
pub(super) fn replicas_for_ratio(ratio: f64, pods: usize) -> i32 {
    // Round up. The cast to `i32` saturates, so a very large ratio cannot overflow.
    (ratio * pods as f64).ceil() as i32
}

pub(super) fn calculate_replicas(
    context: &MetricContext<'_>,
    mut used: PodValues,
    groups: &PodGroups,
    desired: &UsageTarget,
) -> Result<Calculation, MetricError> {
    let (ratio, utilization, average) = desired.ratio(&used)?;
    let found = |replicas: i32| Calculation {
        replicas,
        utilization,
        average,
    };
    let unready = groups.unready.iter().filter(|_| ratio > 1.0);
    if groups.missing.is_empty() && (groups.unready.is_empty() || ratio <= 1.0) {
        return Ok(found(match within_tolerance(ratio, context.behavior) {
            true => context.replicas,
            false => replicas_for_ratio(ratio, groups.ready),
        }));
    }

    for pod in &groups.missing {
        let assumed = if ratio < 1.0 {
            desired.fallback_usage(pod)
        } else {
            0
        };
        if ratio != 1.0 {
            used.insert(pod.clone(), assumed);
        }
    }

    used.extend(unready.map(|pod| (pod.clone(), 0)));
    let (adjusted_ratio, ..) = desired.ratio(&used)?;
    let changes_direction =
        ratio < 1.0 && adjusted_ratio > 1.0 || ratio > 1.0 && adjusted_ratio < 1.0;
    if changes_direction || within_tolerance(adjusted_ratio, context.behavior) {
        return Ok(found(context.replicas));
    }

    let replicas = replicas_for_ratio(adjusted_ratio, used.len());
    let changes_direction = adjusted_ratio < 1.0 && replicas > context.replicas
        || adjusted_ratio > 1.0 && replicas < context.replicas;
    Ok(found(if changes_direction {
        context.replicas
    } else {
        replicas
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::typed::Typed;

    use super::*;

    /// Returns the replica count that the HPA calculates if each pod requests 100 units and the target utilization is
    /// 50%. `used` holds the usage of each ready pod. `missing` and `unready` are the numbers of pods without metrics
    /// and of unready pods.
    fn replicas_for(used: &[i64], missing: usize, unready: usize, replicas: i32) -> i32 {
        let name = |index: usize| format!("pod-{index}");
        let all = used.len() + missing + unready;
        let desired = UsageTarget::Utilization {
            percent: 50,
            requests: (0..all).map(|index| (name(index), 100)).collect(),
        };
        let amounts = used.iter().enumerate();
        let groups = PodGroups {
            ready: used.len(),
            missing: (used.len()..used.len() + missing).map(name).collect(),
            unready: (used.len() + missing..all).map(name).collect(),
        };
        let context = MetricContext {
            now: Timestamp::UNIX_EPOCH,
            namespace: "default",
            pods: &[],
            usage: &Pods::new(),
            custom_metric_values: &|_| Ok(Vec::new()),
            replicas,
            behavior: None,
        };
        let amounts = amounts.map(|(index, used)| (name(index), *used)).collect();
        calculate_replicas(&context, amounts, &groups, &desired)
            .map(|found| found.replicas)
            .unwrap()
    }

    #[test]
    fn scales_to_target_utilization() {
        assert_eq!(replicas_for(&[100, 100], 0, 0, 2), 4);
        assert_eq!(replicas_for(&[54, 54], 0, 0, 2), 2, "within the tolerance");
        assert_eq!(replicas_for(&[10, 10, 10, 10], 0, 0, 4), 1);
    }

    #[test]
    fn missing_and_unready_pods_dampen_scaling() {
        // Pods without metrics are assumed to use nothing when scaling up, and their full request when scaling down.
        // Unready pods count only when scaling up.
        assert_eq!(replicas_for(&[100, 100], 1, 0, 3), 4);
        assert_eq!(replicas_for(&[100, 100], 0, 1, 3), 4);
        assert_eq!(replicas_for(&[60, 60], 0, 2, 4), 4);
        assert_eq!(replicas_for(&[10, 10, 10], 1, 0, 4), 3);
        assert_eq!(
            replicas_for(&[10, 10, 10], 0, 1, 4),
            1,
            "unready pods do not dampen a scale-down"
        );
    }

    #[test]
    fn any_pod_level_request_selects_the_pod_total() {
        let pod = json!({"metadata": {"name": "web"}, "spec": {
            "resources": {"requests": {"memory": "1Gi"}},
            "overhead": {"cpu": "50m"},
            "containers": [{"name": "main", "resources": {"requests": {"cpu": "200m"}}}, {"name": "logs"}],
        }});
        let pods = [Arc::new(Pod::read(pod).unwrap())];
        assert_eq!(requests(&pods, "cpu", None).unwrap()["web"], 250);
        assert_eq!(requests(&pods, "cpu", Some("main")).unwrap()["web"], 200);
    }

    #[test]
    fn each_direction_has_its_own_tolerance() {
        let rules = |tolerance: &str| HPAScalingRules {
            tolerance: Some(RawQuantity(tolerance.to_owned())),
            ..HPAScalingRules::default()
        };
        let behavior = HorizontalPodAutoscalerBehavior {
            scale_up: Some(rules("20m")),
            scale_down: Some(rules("300m")),
        };
        for (ratio, expected) in [(0.65, false), (0.75, true), (1.01, true), (1.05, false)] {
            assert_eq!(
                within_tolerance(ratio, Some(&behavior)),
                expected,
                "{ratio}"
            );
        }
    }
}
