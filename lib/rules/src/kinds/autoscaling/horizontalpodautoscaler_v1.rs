//! HorizontalPodAutoscaler in `autoscaling/v1`. Objects are stored as v2 and converted on each request. The v1 schema
//! has fields for only one metric, CPU utilization. As in Kubernetes, the v2 fields that v1 lacks are kept in
//! annotations, so that they survive a round trip through v1.

use serde_json::{Map, Value, json};
use trireme_model::json::{items, text};
use trireme_model::meta::{map_mut, metadata_mut};

use super::horizontalpodautoscaler::{self as v2, SOURCES};
use crate::kinds::rules::Rules;
use crate::printing::Column;

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const CPU_TARGET: &str = "targetCPUUtilizationPercentage";
const CPU_CURRENT: &str = "currentCPUUtilizationPercentage";

pub(in crate::kinds) struct HorizontalPodAutoscaler;

/// The v1 HorizontalPodAutoscaler needs only conversion to and from v2, because objects are defaulted, validated and
/// stored as v2.
impl Rules for HorizontalPodAutoscaler {
    fn to_stored(&self, object: &mut Value) {
        let metrics = take_annotation(object, METRICS);
        let behavior = take_annotation(object, BEHAVIOR);
        let current = take_annotation(object, CURRENT_METRICS);
        let conditions = take_annotation(object, CONDITIONS);
        if let Some(spec) = object.get_mut("spec").map(map_mut) {
            let mut metrics: Vec<Value> = metrics_to_v2(metrics.as_ref(), "target");
            if let Some(utilization) = spec.remove(CPU_TARGET) {
                let target = json!({"type": "Utilization", "averageUtilization": utilization});
                let cpu = json!({"name": "cpu", "target": target});
                metrics.push(json!({"type": "Resource", "resource": cpu}));
            }
            if !metrics.is_empty() {
                spec.insert("metrics".to_owned(), metrics.into());
            }
            if let Some(behavior) = behavior {
                spec.insert("behavior".to_owned(), behavior);
            }
        }

        if let Some(status) = object.get_mut("status").map(map_mut) {
            status.remove(CPU_CURRENT);
            status.retain(|name, count| name != "currentReplicas" || *count != 0);
            if current.is_some() {
                let current = metrics_to_v2(current.as_ref(), "current");
                status.insert("currentMetrics".to_owned(), current.into());
            }
            if let Some(conditions) = conditions {
                status.insert("conditions".to_owned(), conditions);
            }
        }
    }

    fn to_served(&self, object: &mut Value) {
        let mut extra_fields: Vec<(&str, Value)> = Vec::new();
        if let Some(spec) = object.get_mut("spec").map(map_mut) {
            let metrics = spec.remove("metrics").unwrap_or_default();
            let (cpu, others): (Vec<&Value>, _) = items(&metrics)
                .iter()
                .partition(|metric| is_cpu_utilization(metric));
            if let Some(cpu) = cpu.first() {
                let utilization = cpu["resource"]["target"]["averageUtilization"].clone();
                spec.insert(CPU_TARGET.to_owned(), utilization);
            }
            if !others.is_empty() {
                extra_fields.push((METRICS, metrics_to_v1(others.into_iter(), "target")));
            }
            if let Some(behavior) = spec.remove("behavior") {
                extra_fields.push((BEHAVIOR, behavior));
            }
        }

        if let Some(status) = object.get_mut("status").map(map_mut) {
            // `status.currentReplicas` is optional in `autoscaling/v2` but required in v1, so set it to 0 if it is
            // missing.
            status.entry("currentReplicas").or_insert(json!(0));
            let current = status.remove("currentMetrics").unwrap_or_default();
            let utilization = items(&current).iter().find_map(|metric| {
                let is_cpu = text(&metric["resource"], "name") == "cpu";
                let utilization = metric["resource"]["current"]["averageUtilization"].as_i64();
                utilization.filter(|_| is_cpu)
            });
            if let Some(utilization) = utilization {
                status.insert(CPU_CURRENT.to_owned(), utilization.into());
            }
            if !items(&current).is_empty() {
                extra_fields.push((
                    CURRENT_METRICS,
                    metrics_to_v1(items(&current).iter(), "current"),
                ));
            }
            if let Some(conditions) = status.remove("conditions") {
                extra_fields.push((CONDITIONS, conditions));
            }
        }

        if extra_fields.is_empty() {
            return;
        }
        let annotations = metadata_mut(object)
            .entry("annotations")
            .or_insert_with(|| json!({}));
        for (name, value) in extra_fields {
            map_mut(annotations).insert(name.to_owned(), value.to_string().into());
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        v2::columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let mut object = object.clone();
        self.to_stored(&mut object);
        v2::cells(&object, now)
    }
}

/// Removes an annotation and returns its JSON value. As in Kubernetes, an unparsable value is ignored.
fn take_annotation(object: &mut Value, annotation: &str) -> Option<Value> {
    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    let annotations = metadata.get_mut("annotations")?.as_object_mut()?;
    let text = annotations.remove(annotation)?;
    if annotations.is_empty() {
        metadata.remove("annotations");
    }
    serde_json::from_str(text.as_str()?).ok()
}

fn is_cpu_utilization(metric: &Value) -> bool {
    let resource = &metric["resource"];
    text(resource, "name") == "cpu" && !resource["target"]["averageUtilization"].is_null()
}

/// Returns the fields of one HorizontalPodAutoscaler metric source, each as its `autoscaling/v1` name and its v2 path.
/// `side` is `target` for a metric in the spec and `current` for a metric in the status.
fn field_mapping(source: &str, side: &'static str) -> Vec<(String, Vec<&'static str>)> {
    let flat = |old: &str, new: &'static str| (old.to_owned(), vec![new]);
    let metric = |old: &str, new: &'static str| (old.to_owned(), vec!["metric", new]);
    let amount = |old: &str, new: &'static str| (format!("{side}{old}"), vec![side, new]);
    match source {
        "containerResource" | "resource" => vec![
            flat("name", "name"),
            flat("container", "container"),
            amount("AverageUtilization", "averageUtilization"),
            amount("AverageValue", "averageValue"),
        ],
        "external" => vec![
            metric("metricName", "name"),
            metric("metricSelector", "selector"),
            amount("Value", "value"),
            amount("AverageValue", "averageValue"),
        ],
        "object" => vec![
            flat("target", "describedObject"),
            metric("metricName", "name"),
            metric("selector", "selector"),
            amount("Value", "value"),
            ("averageValue".to_owned(), vec![side, "averageValue"]),
        ],
        _ => vec![
            metric("metricName", "name"),
            metric("selector", "selector"),
            amount("AverageValue", "averageValue"),
        ],
    }
}

/// Converts metrics from v1 to v2.
fn metrics_to_v2(metrics: Option<&Value>, side: &'static str) -> Vec<Value> {
    let convert = |metric: &Value| {
        let mut new = json!({"type": metric["type"]});
        for (_, source) in SOURCES
            .iter()
            .filter(|(_, source)| !metric[*source].is_null())
        {
            let mut converted = json!({});
            for (old, path) in field_mapping(source, side) {
                if let Some(value) = metric[*source].get(&old) {
                    let slot = path.iter().fold(&mut converted, |at, name| &mut at[*name]);
                    *slot = value.clone();
                }
            }
            if side == "target" {
                let has = |amount: &str| !converted[side][amount].is_null();
                let type_ = match (has("averageUtilization"), has("averageValue")) {
                    (true, _) => "Utilization",
                    (false, true) => "AverageValue",
                    (false, false) => "Value",
                };
                converted[side]["type"] = type_.into();
            }
            new[*source] = converted;
        }
        new
    };
    metrics.map_or(&[][..], items).iter().map(convert).collect()
}

/// Converts metrics from v2 to v1.
fn metrics_to_v1<'a>(metrics: impl Iterator<Item = &'a Value>, side: &'static str) -> Value {
    let convert = |metric: &Value| {
        let mut old = json!({"type": metric["type"]});
        for (_, source) in SOURCES
            .iter()
            .filter(|(_, source)| !metric[*source].is_null())
        {
            let mut converted = Map::new();
            for (name, path) in field_mapping(source, side) {
                let value = path.iter().fold(&metric[*source], |at, name| &at[*name]);
                if !value.is_null() {
                    converted.insert(name, value.clone());
                }
            }
            old[*source] = converted.into();
        }
        old
    };
    metrics.map(convert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_only_fields_round_trip_through_annotations() {
        let metrics = json!([
            {"type": "Pods", "pods": {"metric": {"name": "hits", "selector": {"matchLabels": {"a": "b"}}},
                "target": {"type": "AverageValue", "averageValue": "5"}}},
            {"type": "Object", "object": {
                "describedObject": {"kind": "Service", "name": "web"}, "metric": {"name": "hits"},
                "target": {"type": "Value", "value": "100"}}},
            {"type": "Resource", "resource": {
                "name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}},
        ]);
        let object = json!({
            "metadata": {"name": "web", "annotations": {"mine": "kept"}},
            "spec": {"maxReplicas": 3, "metrics": metrics, "behavior": {"scaleUp": {"selectPolicy": "Min"}}},
            "status": {
                "desiredReplicas": 2,
                "currentMetrics": [{"type": "Resource", "resource": {
                    "name": "cpu", "current": {"averageUtilization": 20, "averageValue": "20m"}}}],
                "conditions": [{"type": "AbleToScale", "status": "True"}],
            },
        });

        let mut served = object.clone();
        HorizontalPodAutoscaler.to_served(&mut served);
        assert_eq!(served["spec"], json!({"maxReplicas": 3, CPU_TARGET: 50}));
        assert_eq!(
            served["status"],
            json!({"currentReplicas": 0, "desiredReplicas": 2, CPU_CURRENT: 20})
        );

        let others = served["metadata"]["annotations"][METRICS].as_str().unwrap();
        assert_eq!(
            serde_json::from_str::<Value>(others).unwrap()[0],
            json!({"type": "Pods", "pods": {
                "metricName": "hits", "selector": {"matchLabels": {"a": "b"}}, "targetAverageValue": "5"}})
        );
        HorizontalPodAutoscaler.to_stored(&mut served);
        assert_eq!(served, object);
    }

    #[test]
    fn cpu_utilization_needs_no_annotation() {
        let old = json!({"metadata": {"name": "web"}, "spec": {"maxReplicas": 3, CPU_TARGET: 50}});
        let mut object = old.clone();
        HorizontalPodAutoscaler.to_stored(&mut object);
        assert_eq!(object["spec"]["metrics"][0]["resource"]["name"], "cpu");
        HorizontalPodAutoscaler.to_served(&mut object);
        assert_eq!(object, old);
    }
}
