//! Metrics that others measure: of pods by names of their own, of any object, of what is outside the cluster. Adapters
//! answer for them; whoever feeds the view asks them [`questions`].

use std::collections::BTreeSet;

use k8s_openapi::api::autoscaling::v2::{
    ExternalMetricStatus, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus, ObjectMetricStatus, PodsMetricStatus,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as RawQuantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use trireme_model::kinds::{self, Kinds};
use trireme_model::quantity::Quantity;
use trireme_model::selector;

use super::Target;
use super::calculation::{
    Amounts, Failure, Found, Groups, Proposal, Situation, Wanted, is_near, milli, needed, of_type,
    weigh,
};
use crate::pod::{condition, is_terminating, phase_of};
use crate::view::{Question, View};

const CUSTOM: &str = "custom.metrics.k8s.io";
const EXTERNAL: &str = "external.metrics.k8s.io";

/// What adapters have to be asked for the autoscalers that there are.
pub fn questions(view: &View) -> BTreeSet<Question> {
    let mut questions = BTreeSet::new();
    for (key, autoscaler) in &view.objects.horizontal_pod_autoscalers {
        let spec = &autoscaler.spec;
        let Ok(target) = Target::find(view, &key.namespace, &spec.scale_target_ref) else {
            continue;
        };
        let metrics = spec.metrics.iter().flatten();
        questions.extend(metrics.filter_map(|metric| {
            let (kinds, namespace) = (view.kinds(), key.namespace.as_str());
            question(kinds, namespace, &target.selector, metric)
        }));
    }
    questions
}

/// A selector as queries have it.
pub(super) fn text(selector: &LabelSelector) -> String {
    let value = serde_json::to_value(selector).unwrap_or_default();
    let selector = selector::LabelSelector::from_json(&value);
    selector.map(|it| it.to_string()).unwrap_or_default()
}

/// `None` for metrics of resources, and of objects of a kind that there is not.
fn question(
    kinds: &Kinds,
    namespace: &str,
    pods: &LabelSelector,
    metric: &MetricSpec,
) -> Option<Question> {
    let ask = |group: &str, path: String, parameter: &'static str, of: &MetricIdentifier| {
        let chosen = of.selector.as_ref().map(text).unwrap_or_default();
        let chosen = (!chosen.is_empty()).then_some((parameter, chosen));
        Question {
            group: group.to_owned(),
            path,
            query: chosen.into_iter().collect(),
        }
    };
    if let Some(source) = &metric.pods {
        let path = format!("namespaces/{namespace}/pods/*/{}", source.metric.name);
        let mut question = ask(CUSTOM, path, "metricLabelSelector", &source.metric);
        question.query.push(("labelSelector", text(pods)));
        return Some(question);
    }
    if let Some(source) = &metric.object {
        let object = &source.described_object;
        let version = object.api_version.as_deref().unwrap_or_default();
        let mut known = kinds.all().iter();
        let kind = known.find(|kind| kind.is_named_by(version, &object.kind))?;
        let (resource, name, measured) = (kind.group_resource(), &object.name, &source.metric.name);
        let path = if kind == kinds::NAMESPACE {
            format!("namespaces/{name}/metrics/{measured}")
        } else if kind.is_namespaced() {
            format!("namespaces/{namespace}/{resource}/{name}/{measured}")
        } else {
            format!("{resource}/{name}/{measured}")
        };
        return Some(ask(CUSTOM, path, "metricLabelSelector", &source.metric));
    }
    let source = metric.external.as_ref()?;
    let path = format!("namespaces/{namespace}/{}", source.metric.name);
    Some(ask(EXTERNAL, path, "labelSelector", &source.metric))
}

/// What an adapter has said of a metric: thousandths by the names of the objects.
pub(super) fn heard(
    view: &View,
    namespace: &str,
    pods: &LabelSelector,
    metric: &MetricSpec,
) -> Result<Vec<(String, i64)>, String> {
    let (api, identifier) = match (&metric.pods, &metric.object, &metric.external) {
        (Some(source), _, _) => ("custom", &source.metric),
        (_, Some(source), _) => ("custom", &source.metric),
        (_, _, Some(source)) => ("external", &source.metric),
        _ => return Err("nobody measures it".to_owned()),
    };
    let said = question(view.kinds(), namespace, pods, metric);
    let said = said.and_then(|question| view.answer(&question));
    let answer = match said {
        Some(answer) => answer.clone().map_err(|error| error.to_string()),
        None => Err(format!(
            "no {api} metrics API ({api}.metrics.k8s.io) registered"
        )),
    };
    answer.map_err(|why| {
        let name = &identifier.name;
        format!(
            "unable to get metric {name}: unable to fetch metrics from {api} metrics API: {why}"
        )
    })
}

fn failed(reason: &'static str, what: &'static str) -> impl Fn(String) -> Failure {
    move |why| Failure {
        reason,
        message: format!("failed to get {what} metric value: {why}"),
    }
}

pub(super) fn propose(situation: &Situation<'_>, metric: &MetricSpec) -> Result<Proposal, Failure> {
    if let Some(source) = &metric.pods {
        let found = of_pods(situation, metric, &source.target)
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
                ..of_type(metric)
            },
        });
    }
    if let Some(source) = &metric.object {
        let (replicas, current) = of_value(situation, metric, &source.target)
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
                ..of_type(metric)
            },
        });
    }
    if let Some(source) = &metric.external {
        let (replicas, current) = of_value(situation, metric, &source.target)
            .map_err(failed("FailedGetExternalMetric", "external"))?;
        return Ok(Proposal {
            replicas,
            metric: format!("external metric {}", source.metric.name),
            status: MetricStatus {
                external: Some(ExternalMetricStatus {
                    current,
                    metric: source.metric.clone(),
                }),
                ..of_type(metric)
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

fn wanted(given: Option<&RawQuantity>) -> Option<i64> {
    given.and_then(milli).filter(|wanted| *wanted > 0)
}

/// So much for each pod.
fn of_pods(
    situation: &Situation<'_>,
    metric: &MetricSpec,
    target: &MetricTarget,
) -> Result<Found, String> {
    let measured: Amounts = (situation.heard)(metric)?.into_iter().collect();
    let wanted = wanted(target.average_value.as_ref()).ok_or("no target was set")?;
    let (mut used, mut groups) = (Amounts::new(), Groups::default());
    for pod in situation.pods {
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
        let why = "did not receive metrics for targeted pods (pods might be unready)";
        return Err(why.to_owned());
    }
    weigh(situation, used, &groups, &Wanted::Average(wanted))
}

/// So much in all, or for each pod that the target asks for.
fn of_value(
    situation: &Situation<'_>,
    metric: &MetricSpec,
    target: &MetricTarget,
) -> Result<(i32, MetricValueStatus), String> {
    let values = (situation.heard)(metric)?;
    if values.is_empty() {
        return Err("no metrics were returned".to_owned());
    }
    let total: i64 = values.iter().map(|(_, value)| value).sum();
    let size = situation.replicas;
    let within = |ratio: f64, replicas: i32| match is_near(ratio, situation.behavior) {
        true => size,
        false => replicas,
    };
    if let Some(wanted) = wanted(target.value.as_ref()) {
        let is_ready = |pod: &Pod| {
            let ready = condition(pod, "Ready");
            phase_of(pod) == "Running" && ready.is_some_and(|it| it.status == "True")
        };
        let ready = situation.pods.iter().filter(|pod| is_ready(pod)).count();
        let ratio = total as f64 / wanted as f64;
        let current = MetricValueStatus {
            value: Some(raw(total)),
            ..MetricValueStatus::default()
        };
        return Ok((within(ratio, needed(ratio, ready)), current));
    }
    let wanted = wanted(target.average_value.as_ref()).ok_or("no target was set")?;
    let pods = total as f64 / wanted as f64;
    let current = MetricValueStatus {
        average_value: Some(raw(total / i64::from(size.max(1)))),
        ..MetricValueStatus::default()
    };
    Ok((
        within(pods / f64::from(size.max(1)), needed(pods, 1)),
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

    /// The size that is wanted of three running pods.
    fn size(metric_of: serde_json::Value, said: &[(&str, i64)]) -> i32 {
        let pod = |name: &str| {
            let ready = json!({"type": "Ready", "status": "True"});
            let pod = json!({"metadata": {"name": name}, "status": {"phase": "Running", "conditions": [ready]}});
            Arc::new(Pod::read(pod).unwrap())
        };
        let said: Vec<(String, i64)> = said.iter().map(|it| (it.0.to_owned(), it.1)).collect();
        let situation = Situation {
            now: Timestamp::UNIX_EPOCH,
            namespace: "default",
            pods: &["a", "b", "c"].map(pod),
            usage: &Default::default(),
            heard: &|_| Ok(said.clone()),
            replicas: 3,
            behavior: None,
        };
        let proposal = propose(&situation, &metric(metric_of));
        proposal.map(|it| it.replicas).unwrap_or(-1)
    }

    #[test]
    fn values_are_shared_by_as_many_pods_as_are_needed() {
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
    fn adapters_are_asked_as_kubernetes_asks_them() {
        let pods = LabelSelector {
            match_labels: Some([("app".to_owned(), "web".to_owned())].into()),
            match_expressions: None,
        };
        let asked = |value: serde_json::Value| {
            let question = question(&Kinds::built_in(), "shop", &pods, &metric(value))?;
            let query = question.query.iter();
            let query: Vec<String> = query.map(|(key, value)| format!("{key}={value}")).collect();
            Some(format!(
                "{} {} {}",
                question.group,
                question.path,
                query.join("&")
            ))
        };
        let target = json!({"type": "Value", "value": "1"});
        let hits = json!({"name": "hits", "selector": {"matchLabels": {"verb": "GET"}}});
        assert_eq!(
            asked(json!({"type": "Pods", "pods": {"metric": hits, "target": target}})).unwrap(),
            "custom.metrics.k8s.io namespaces/shop/pods/*/hits metricLabelSelector=verb=GET&labelSelector=app=web"
        );
        let of = |version: &str, kind: &str| {
            let object = json!({"apiVersion": version, "kind": kind, "name": "main"});
            asked(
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
            asked(external).unwrap(),
            "external.metrics.k8s.io namespaces/shop/queue "
        );
        let resource = json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});
        assert_eq!(asked(resource), None);
    }
}
