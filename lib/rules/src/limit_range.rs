//! LimitRange enforcement, as in the LimitRanger admission plugin: applies default requests and limits, and checks the
//! constraints.

use std::collections::BTreeMap;

pub use k8s_openapi::api::core::v1::LimitRange as Range;
use k8s_openapi::api::core::v1::{Container, LimitRangeItem, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Raw;
use serde_json::{Result, Value, json};
use trireme_model::json::text;
use trireme_model::kinds::{self, Kind};
use trireme_model::quantity::Quantity;
use trireme_model::quota::{Amounts, limits, read, requests, spec_only};
use trireme_model::typed::Typed;

/// The pod annotation that lists the requests and limits that were set from a LimitRange's defaults.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";

/// Returns the LimitRange violations of a pod or PersistentVolumeClaim. Other kinds have none.
pub fn violations(kind: &Kind, object: &Value, range: &Range) -> Result<Vec<String>> {
    let items = range.spec.as_ref().map(|spec| spec.limits.as_slice());
    let items = items.unwrap_or_default().iter();
    if kind == kinds::POD {
        let pod = Pod::read(object.clone())?;
        Ok(items.flat_map(|item| check_pod(item, &pod)).collect())
    } else if kind == kinds::PERSISTENT_VOLUME_CLAIM {
        let claim = PersistentVolumeClaim::read(object.clone())?;
        Ok(items.flat_map(|item| check_claim(item, &claim)).collect())
    } else {
        Ok(Vec::new())
    }
}

/// Applies a LimitRange's defaults to each container and records them in an annotation. Idempotent.
pub fn apply_defaults(pod: &mut Value, range: &Range) {
    let items = range.spec.as_ref().map(|spec| spec.limits.as_slice());
    let mut defaults = items
        .unwrap_or_default()
        .iter()
        .filter(|item| item.type_ == "Container");

    // A LimitRange has at most one item of each type.
    let Some(item) = defaults.next() else { return };
    let mut message = Vec::new();
    for (list, noun) in [
        ("containers", "container"),
        ("initContainers", "init container"),
    ] {
        let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let name = text(container, "name").to_owned();
            for (field, field_noun, amounts) in [
                ("requests", "request", &item.default_request),
                ("limits", "limit", &item.default),
            ] {
                let defaulted = set_missing(container, field, amounts.as_ref());
                if !defaulted.is_empty() {
                    let defaulted = defaulted.join(", ");
                    message.push(format!("{defaulted} {field_noun} for {noun} {name}"));
                }
            }
        }
    }

    if !message.is_empty() {
        let message = format!("LimitRanger plugin set: {}", message.join("; "));
        pod["metadata"]["annotations"][ANNOTATION] = message.into();
    }
}

/// Copies each default in `amounts` that the container lacks into its `requests` or `limits`, as selected by `field`.
/// Returns the names of the resources that were added.
fn set_missing<'a>(
    container: &mut Value,
    field: &str,
    amounts: Option<&'a BTreeMap<String, Raw>>,
) -> Vec<&'a str> {
    let mut defaulted = Vec::new();
    for (resource, amount) in amounts.into_iter().flatten() {
        let actual = &container["resources"][field];
        if actual.get(resource).is_none() {
            container["resources"][field][resource.as_str()] = json!(amount.0);
            defaulted.push(resource.as_str());
        }
    }
    defaulted
}

fn check_pod(item: &LimitRangeItem, pod: &Pod) -> Vec<String> {
    match item.type_.as_str() {
        "Pod" => {
            // A LimitRange constrains what the user asks for, so the status and the overhead do not count.
            let mut desired = spec_only(pod);
            if let Some(spec) = &mut desired.spec {
                spec.overhead = None;
            }
            check(item, &requests(&desired), &limits(&desired))
        }
        "Container" => {
            let spec = pod.spec.as_ref();
            let containers = spec.into_iter().flat_map(|spec| {
                let first = spec.init_containers.iter().flatten();
                spec.containers.iter().chain(first)
            });
            let check_one = |container: &Container| {
                let actual = container.resources.clone().unwrap_or_default();
                check(
                    item,
                    &read(actual.requests.as_ref()),
                    &read(actual.limits.as_ref()),
                )
            };
            containers.flat_map(check_one).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns a PersistentVolumeClaim's violations of one LimitRange item. Only the claim's requests are checked, because
/// a claim has no limits.
fn check_claim(item: &LimitRangeItem, claim: &PersistentVolumeClaim) -> Vec<String> {
    if item.type_ != "PersistentVolumeClaim" {
        return Vec::new();
    }
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requested = read(resources.and_then(|resources| resources.requests.as_ref()));
    let min = read(item.min.as_ref());
    let min = min.iter().filter_map(|(name, min)| {
        check_minimum(&item.type_, name, *min, &requested, &Amounts::new())
    });
    let max = read(item.max.as_ref());
    let max = max.iter().filter_map(|(name, max)| {
        let message = format!("maximum {name} usage per {} is {max}", item.type_);
        match requested.get(name) {
            None => Some(format!("{message}.  No request is specified")),
            Some(requested) if requested > max => {
                Some(format!("{message}, but request is {requested}"))
            }
            Some(_) => None,
        }
    });
    min.chain(max).collect()
}

/// Returns all violations of one LimitRange item, with the same messages as Kubernetes.
fn check(item: &LimitRangeItem, requests: &Amounts, limits: &Amounts) -> Vec<String> {
    let mut errors = Vec::new();
    for (name, min) in read(item.min.as_ref()) {
        errors.extend(check_minimum(&item.type_, &name, min, requests, limits));
    }
    for (name, max) in read(item.max.as_ref()) {
        let message = format!("maximum {name} usage per {} is {max}", item.type_);
        let exceeding =
            |amounts: &Amounts| amounts.get(&name).copied().filter(|amount| *amount > max);
        errors.extend(if !limits.contains_key(&name) {
            Some(format!("{message}.  No limit is specified"))
        } else if let Some(limit) = exceeding(limits) {
            Some(format!("{message}, but limit is {limit}"))
        } else {
            exceeding(requests).map(|request| format!("{message}, but request is {request}"))
        });
    }

    for (name, ratio) in read(item.max_limit_request_ratio.as_ref()) {
        let message = format!(
            "{name} max limit to request ratio per {} is {ratio}",
            item.type_
        );
        let non_zero = |amounts: &Amounts| {
            amounts
                .get(&name)
                .copied()
                .filter(|amount| !amount.is_zero())
        };
        errors.extend(match (non_zero(requests), non_zero(limits)) {
            (None, _) => Some(format!(
                "{message}, but no request is specified or request is 0"
            )),
            (_, None) => Some(format!(
                "{message}, but no limit is specified or limit is 0"
            )),
            (Some(request), Some(limit)) => excess_ratio(ratio, request, limit)
                .map(|actual| format!("{message}, but provided ratio is {actual:.6}")),
        });
    }
    errors
}

fn check_minimum(
    type_: &str,
    name: &str,
    min: Quantity,
    requests: &Amounts,
    limits: &Amounts,
) -> Option<String> {
    let message = format!("minimum {name} usage per {type_} is {min}");
    let Some(request) = requests.get(name) else {
        return Some(format!("{message}.  No request is specified"));
    };
    if *request < min {
        return Some(format!("{message}, but request is {request}"));
    }
    let limit = limits.get(name).filter(|limit| **limit < min)?;
    Some(format!("{message}, but limit is {limit}"))
}

/// Returns the limit-to-request ratio if it exceeds `ratio`.
fn excess_ratio(ratio: Quantity, request: Quantity, limit: Quantity) -> Option<f64> {
    // Compare the limit with `ratio * request` instead of dividing the limit by the request, which would round.
    let allowed = ratio.milli().saturating_mul(request.nanos());
    #[allow(
        clippy::cast_precision_loss,
        reason = "the message prints only six decimal places"
    )]
    let actual = limit.nanos() as f64 / request.nanos() as f64;
    (limit.nanos().saturating_mul(1000) > allowed).then_some(actual)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(item: Value) -> Range {
        Range::read(json!({"spec": {"limits": [item]}})).unwrap()
    }

    fn violations(item: Value, pod: &Value) -> Vec<String> {
        let pod = Pod::read(pod.clone()).unwrap();
        let items = range(item).spec.unwrap().limits;
        check_pod(&items[0], &pod)
    }

    fn pod(requests: Value, limits: Value) -> Value {
        json!({"metadata": {"name": "p"}, "spec": {"containers": [
            {"name": "a", "resources": {"requests": requests, "limits": limits}}]}})
    }

    #[test]
    fn missing_resources_are_defaulted() {
        let range = range(
            json!({"type": "Container", "default": {"cpu": "1", "memory": "1Gi"}, "defaultRequest": {"cpu": "500m"}}),
        );
        let mut pod = pod(json!({}), json!({"memory": "2Gi"}));
        apply_defaults(&mut pod, &range);
        let container = &pod["spec"]["containers"][0];
        assert_eq!(
            container["resources"],
            json!({"requests": {"cpu": "500m"}, "limits": {"cpu": "1", "memory": "2Gi"}})
        );
        assert_eq!(
            pod["metadata"]["annotations"][ANNOTATION],
            "LimitRanger plugin set: cpu request for container a; cpu limit for container a"
        );
        let once = pod.clone();
        apply_defaults(&mut pod, &range);
        assert_eq!(pod, once);
    }

    #[test]
    fn missing_init_containers_stay_missing() {
        let range = range(json!({"type": "Container", "default": {"cpu": "1"}}));
        let mut pod = pod(json!({}), json!({}));
        apply_defaults(&mut pod, &range);
        assert_eq!(pod["spec"].get("initContainers"), None);
    }

    #[test]
    fn out_of_range_quantities_are_reported() {
        let item = json!({"type": "Container", "min": {"cpu": "200m"}, "max": {"cpu": "1"}, "maxLimitRequestRatio": {"cpu": "2"}});
        let valid = pod(json!({"cpu": "500m"}), json!({"cpu": "1"}));
        assert_eq!(violations(item.clone(), &valid), [""; 0]);
        let invalid = pod(json!({"cpu": "100m"}), json!({"cpu": "1500m"}));
        assert_eq!(
            violations(item.clone(), &invalid),
            [
                "minimum cpu usage per Container is 200m, but request is 100m",
                "maximum cpu usage per Container is 1, but limit is 1500m",
                "cpu max limit to request ratio per Container is 2, but provided ratio is 15.000000",
            ]
        );
        let unset = pod(json!({}), json!({}));
        assert_eq!(violations(item, &unset).len(), 3);
    }

    #[test]
    fn pod_limits_apply_to_the_container_total() {
        let item = json!({"type": "Pod", "max": {"memory": "3Gi"}});
        let mut pod = pod(json!({}), json!({"memory": "2Gi"}));
        assert_eq!(violations(item.clone(), &pod), [""; 0]);
        let second = pod["spec"]["containers"][0].clone();
        pod["spec"]["containers"]
            .as_array_mut()
            .unwrap()
            .push(second);
        assert_eq!(
            violations(item, &pod),
            ["maximum memory usage per Pod is 3Gi, but limit is 4Gi"]
        );
    }

    #[test]
    fn claim_storage_request_must_be_in_range() {
        let items = range(
            json!({"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}}),
        );
        let items = items.spec.unwrap().limits;
        let errors = |storage: &str| {
            let claim = json!({"spec": {"resources": {"requests": {"storage": storage}}}});
            check_claim(&items[0], &PersistentVolumeClaim::read(claim).unwrap())
        };
        assert_eq!(errors("1Gi"), [""; 0]);
        assert_eq!(
            (errors("1Mi"), errors("5Gi")),
            (
                vec![
                    "minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 1Mi"
                        .to_owned()
                ],
                vec![
                    "maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 5Gi"
                        .to_owned()
                ]
            )
        );
    }

    #[test]
    fn pod_minimum_ignores_status_and_overhead() {
        let item = json!({"type": "Pod", "min": {"cpu": "500m"}});
        let mut pod = pod(json!({"cpu": "100m"}), json!({}));
        pod["spec"]["overhead"] = json!({"cpu": "1"});
        pod["status"] =
            json!({"containerStatuses": [{"name": "a", "allocatedResources": {"cpu": "1"}}]});
        assert_eq!(
            violations(item, &pod),
            ["minimum cpu usage per Pod is 500m, but request is 100m"]
        );
    }
}
