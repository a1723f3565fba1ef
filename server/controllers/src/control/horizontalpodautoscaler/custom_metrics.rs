//! Custom and external metrics for the HPA: the `Pods`, `Object` and `External` metric sources, which metrics adapters
//! serve. The server sends the queries from [`metric_queries`] to the adapters, and stores the responses in the
//! controllers' cache for this module to read.

use std::collections::BTreeSet;

use k8s_openapi::api::autoscaling::v2::{
    ExternalMetricStatus, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus, ObjectMetricStatus, PodsMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as RawQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use trireme_model::kinds::{self, Kinds};
use trireme_model::quantity::Quantity;
use trireme_model::selector;

use super::calculation::{
    Calculation, Failure, MetricContext, PodGroups, PodValues, Proposal, UsageTarget,
    calculate_replicas, empty_status, milli, replicas_for_ratio, within_tolerance,
};
use super::error::{AdapterError, MetricError};
use super::target::Target;
use crate::pod::{Pod, condition, is_terminating, phase_of};
use crate::view::{MetricQuery, View};

const CUSTOM: &str = "custom.metrics.k8s.io";
const EXTERNAL: &str = "external.metrics.k8s.io";

/// Returns the metrics adapter queries that the existing HPAs need.
pub fn metric_queries(view: &View) -> BTreeSet<MetricQuery> {
    let mut queries = BTreeSet::new();
    for (key, autoscaler) in view.objects.horizontal_pod_autoscalers.iter() {
        let spec = &autoscaler.spec;
        let Ok(target) = Target::find(view, &key.namespace, &spec.scale_target_ref) else {
            continue;
        };
        let Ok(selector) = &target.selector else {
            continue;
        };
        let metrics = spec.metrics.iter().flatten();
        queries.extend(metrics.filter_map(|metric| {
            let kinds = view.kinds();
            let namespace = key.namespace.as_str();
            build_query(kinds, namespace, selector, metric)
        }));
    }
    queries
}

/// Formats a label selector as a query parameter value.
pub(super) fn format_selector(selector: &LabelSelector) -> String {
    let value = serde_json::to_value(selector).unwrap_or_default();
    let selector = selector::LabelSelector::from_json(&value);
    selector
        .map(|selector| selector.to_string())
        .unwrap_or_default()
}

/// Builds the adapter query for a metric. Returns `None` for resource metrics and for objects of an unknown kind.
fn build_query(
    kinds: &Kinds,
    namespace: &str,
    pods: &LabelSelector,
    metric: &MetricSpec,
) -> Option<MetricQuery> {
    let make_query = |group: &str, path: String, parameter: &'static str, of: &MetricIdentifier| {
        let metric_selector = of
            .selector
            .as_ref()
            .map(format_selector)
            .unwrap_or_default();
        let metric_selector = (!metric_selector.is_empty()).then_some((parameter, metric_selector));
        MetricQuery {
            group: group.to_owned(),
            path,
            query: metric_selector.into_iter().collect(),
        }
    };
    if let Some(source) = &metric.pods {
        let path = format!("namespaces/{namespace}/pods/*/{}", source.metric.name);
        let mut request = make_query(CUSTOM, path, "metricLabelSelector", &source.metric);
        request.query.push(("labelSelector", format_selector(pods)));
        return Some(request);
    }

    if let Some(source) = &metric.object {
        let object = &source.described_object;
        let version = object.api_version.as_deref().unwrap_or_default();
        let mut known = kinds.all().iter();
        let kind = known.find(|kind| kind.is_named_by(version, &object.kind))?;
        let resource = kind.group_resource();
        let name = &object.name;
        let measured = &source.metric.name;
        let path = if kind == kinds::NAMESPACE {
            format!("namespaces/{name}/metrics/{measured}")
        } else if kind.is_namespaced() {
            format!("namespaces/{namespace}/{resource}/{name}/{measured}")
        } else {
            format!("{resource}/{name}/{measured}")
        };
        return Some(make_query(
            CUSTOM,
            path,
            "metricLabelSelector",
            &source.metric,
        ));
    }

    let source = metric.external.as_ref()?;
    let path = format!("namespaces/{namespace}/{}", source.metric.name);
    Some(make_query(EXTERNAL, path, "labelSelector", &source.metric))
}

/// Returns the metrics adapter's values for a metric, in milli-units by object name.
pub(super) fn metric_values(
    view: &View,
    namespace: &str,
    pods: &LabelSelector,
    metric: &MetricSpec,
) -> Result<Vec<(String, i64)>, MetricError> {
    let (api, identifier) = match (&metric.pods, &metric.object, &metric.external) {
        (Some(source), _, _) => ("custom", &source.metric),
        (_, Some(source), _) => ("custom", &source.metric),
        (_, _, Some(source)) => ("external", &source.metric),
        _ => return Err(MetricError::NoSource),
    };
    let cached = build_query(view.kinds(), namespace, pods, metric);
    let cached = cached.and_then(|request| view.metric_response(&request));
    let response = match cached {
        Some(response) => response.clone().map_err(AdapterError::Request),
        None => Err(AdapterError::NotRegistered { api }),
    };
    response.map_err(|source| MetricError::Fetch {
        metric: identifier.name.clone(),
        api,
        source,
    })
}

fn failed(reason: &'static str, source_type: &'static str) -> impl Fn(MetricError) -> Failure {
    move |error| Failure {
        reason,
        message: format!("failed to get {source_type} metric value: {error}"),
    }
}

pub(super) fn propose(
    context: &MetricContext<'_>,
    metric: &MetricSpec,
) -> Result<Proposal, Failure> {
    if let Some(source) = &metric.pods {
        let found = calculate_for_pods(context, metric, &source.target)
            .map_err(failed("FailedGetPodsMetric", "pods"))?;
        let current = MetricValueStatus {
            average_value: Some(raw(found.average)),
            ..MetricValueStatus::default()
        };
        return Ok(Proposal {
            replicas: found.replicas,
            metric: format!("pods metric {}", source.metric.name),
            status: MetricStatus {
                pods: Some(PodsMetricStatus {
                    current,
                    metric: source.metric.clone(),
                }),
                ..empty_status(metric)
            },
        });
    }

    if let Some(source) = &metric.object {
        let (replicas, current) = calculate_for_value(context, metric, &source.target)
            .map_err(failed("FailedGetObjectMetric", "object"))?;
        let described_object = source.described_object.clone();
        return Ok(Proposal {
            replicas,
            metric: format!("{} metric {}", described_object.kind, source.metric.name),
            status: MetricStatus {
                object: Some(ObjectMetricStatus {
                    current,
                    described_object,
                    metric: source.metric.clone(),
                }),
                ..empty_status(metric)
            },
        });
    }

    if let Some(source) = &metric.external {
        let (replicas, current) = calculate_for_value(context, metric, &source.target)
            .map_err(failed("FailedGetExternalMetric", "external"))?;
        return Ok(Proposal {
            replicas,
            metric: format!("external metric {}", source.metric.name),
            status: MetricStatus {
                external: Some(ExternalMetricStatus {
                    current,
                    metric: source.metric.clone(),
                }),
                ..empty_status(metric)
            },
        });
    }

    Err(Failure {
        reason: "InvalidMetricSourceType",
        message: format!("unknown metric source type {:?}", metric.type_),
    })
}

fn raw(milli: i64) -> RawQuantity {
    RawQuantity(Quantity::from_milli(milli).to_string())
}

fn positive_target(quantity: Option<&RawQuantity>) -> Option<i64> {
    quantity
        .and_then(milli)
        .filter(|target_value| *target_value > 0)
}

/// Evaluates a `Pods` metric against its target average value per pod.
fn calculate_for_pods(
    context: &MetricContext<'_>,
    metric: &MetricSpec,
    target: &MetricTarget,
) -> Result<Calculation, MetricError> {
    let measured: PodValues = (context.custom_metric_values)(metric)?
        .into_iter()
        .collect();
    let target_value =
        positive_target(target.average_value.as_ref()).ok_or(MetricError::NoTarget)?;
    let mut used = PodValues::new();
    let mut groups = PodGroups::default();
    for pod in context.pods {
        let name = pod.metadata.name.clone().unwrap_or_default();
        if is_terminating(pod) || phase_of(pod) == "Failed" {
            continue;
        }
        if phase_of(pod) == "Pending" {
            groups.unready.insert(name);
        } else if let Some(amount) = measured.get(&name) {
            groups.ready += 1;
            used.insert(name, *amount);
        } else {
            groups.missing.insert(name);
        }
    }

    if used.is_empty() {
        return Err(MetricError::NoReadyPods);
    }
    calculate_replicas(context, used, &groups, &UsageTarget::Average(target_value))
}

/// Evaluates an `Object` or `External` metric against its target value, which is either a total or an average per
/// replica.
fn calculate_for_value(
    context: &MetricContext<'_>,
    metric: &MetricSpec,
    target: &MetricTarget,
) -> Result<(i32, MetricValueStatus), MetricError> {
    let values = (context.custom_metric_values)(metric)?;
    if values.is_empty() {
        return Err(MetricError::NoValues);
    }
    let total: i64 = values.iter().map(|(_, value)| value).sum();
    let size = context.replicas;
    let within = |ratio: f64, replicas: i32| match within_tolerance(ratio, context.behavior) {
        true => size,
        false => replicas,
    };
    if let Some(target_value) = positive_target(target.value.as_ref()) {
        let is_ready = |pod: &Pod| {
            let ready = condition(pod, "Ready");
            phase_of(pod) == "Running" && ready.is_some_and(|ready| ready.status == "True")
        };
        let ready = context.pods.iter().filter(|pod| is_ready(pod)).count();
        let ratio = total as f64 / target_value as f64;
        let current = MetricValueStatus {
            value: Some(raw(total)),
            ..MetricValueStatus::default()
        };
        return Ok((within(ratio, replicas_for_ratio(ratio, ready)), current));
    }

    let target_value =
        positive_target(target.average_value.as_ref()).ok_or(MetricError::NoTarget)?;
    let pods = total as f64 / target_value as f64;
    let current = MetricValueStatus {
        average_value: Some(raw(total / i64::from(size.max(1)))),
        ..MetricValueStatus::default()
    };
    Ok((
        within(pods / f64::from(size.max(1)), replicas_for_ratio(pods, 1)),
        current,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;
    use serde_json::json;
    use std::sync::Arc;
    use trireme_model::typed::Typed;

    fn metric(value: serde_json::Value) -> MetricSpec {
        serde_json::from_value(value).unwrap()
    }

    /// Returns the replica count that a metric proposes for three running pods.
    fn size(metric_of: serde_json::Value, cached: &[(&str, i64)]) -> i32 {
        let pod = |name: &str| {
            let ready = json!({"type": "Ready", "status": "True"});
            let pod = json!({"metadata": {"name": name}, "status": {"phase": "Running", "conditions": [ready]}});
            Arc::new(Pod::read(pod).unwrap())
        };
        let cached: Vec<(String, i64)> = cached
            .iter()
            .map(|entry| (entry.0.to_owned(), entry.1))
            .collect();
        let context = MetricContext {
            now: Timestamp::UNIX_EPOCH,
            namespace: "default",
            pods: &["a", "b", "c"].map(pod),
            usage: &Default::default(),
            custom_metric_values: &|_| Ok(cached.clone()),
            replicas: 3,
            behavior: None,
        };
        let proposal = propose(&context, &metric(metric_of));
        proposal.map(|proposal| proposal.replicas).unwrap_or(-1)
    }

    #[test]
    fn computes_replicas_for_pods_and_external_metrics() {
        let of_pods = json!({"type": "Pods", "pods": {"metric": {"name": "hits"},
            "target": {"type": "AverageValue", "averageValue": "10"}}});
        let hits = |each: i64| ["a", "b", "c"].map(|name| (name, each));
        assert_eq!(size(of_pods.clone(), &hits(20_000)), 6);
        assert_eq!(
            size(of_pods.clone(), &hits(10_500)),
            3,
            "within the tolerance"
        );
        assert_eq!(size(of_pods, &[]), -1);
        let external = |target: serde_json::Value| json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": target}});
        let in_all = external(json!({"type": "Value", "value": "100"}));
        assert_eq!(size(in_all, &[("", 150_000), ("", 50_000)]), 6);
        let for_each = external(json!({"type": "AverageValue", "averageValue": "30"}));
        assert_eq!(size(for_each, &[("", 200_000)]), 7);
    }

    #[test]
    fn adapter_queries_match_kubernetes() {
        let pods = LabelSelector {
            match_labels: Some([("app".to_owned(), "web".to_owned())].into()),
            match_expressions: None,
        };
        let format_query = |value: serde_json::Value| {
            let request = build_query(&Kinds::built_in(), "shop", &pods, &metric(value))?;
            let query = request.query.iter();
            let query: Vec<String> = query.map(|(key, value)| format!("{key}={value}")).collect();
            Some(format!(
                "{} {} {}",
                request.group,
                request.path,
                query.join("&")
            ))
        };

        let target = json!({"type": "Value", "value": "1"});
        let hits = json!({"name": "hits", "selector": {"matchLabels": {"verb": "GET"}}});
        assert_eq!(
            format_query(json!({"type": "Pods", "pods": {"metric": hits, "target": target}}))
                .unwrap(),
            "custom.metrics.k8s.io namespaces/shop/pods/*/hits metricLabelSelector=verb=GET&labelSelector=app=web"
        );

        let of = |version: &str, kind: &str| {
            let object = json!({"apiVersion": version, "kind": kind, "name": "main"});
            format_query(
                json!({"type": "Object", "object": {"describedObject": object,
                "metric": {"name": "rate"}, "target": target}}),
            )
        };
        assert_eq!(
            of("networking.k8s.io/v1", "Ingress").unwrap(),
            "custom.metrics.k8s.io namespaces/shop/ingresses.networking.k8s.io/main/rate "
        );
        assert_eq!(
            of("v1", "Namespace").unwrap(),
            "custom.metrics.k8s.io namespaces/main/metrics/rate "
        );
        assert_eq!(of("example.com/v1", "Unheard"), None);

        let external = json!({"type": "External", "external": {"metric": {"name": "queue"}, "target": target}});
        assert_eq!(
            format_query(external).unwrap(),
            "external.metrics.k8s.io namespaces/shop/queue "
        );
        let resource = json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});
        assert_eq!(format_query(resource), None);
    }
}
