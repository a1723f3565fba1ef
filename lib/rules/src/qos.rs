//! Pod quality of service (QoS) classes.

use serde_json::Value;
use trireme_model::quantity::Quantity;

/// Returns a pod's QoS class. The class is derived from the pod-level CPU and memory resources if they are set, and
/// otherwise from the resources of all containers.
pub fn quality_of_service(pod: &Value) -> &'static str {
    let mut any = false;
    let mut guaranteed = true;
    let spec = &pod["spec"];
    let pod_resources = &spec["resources"];
    let all: Vec<&Value> =
        match pod_resources["limits"].is_null() && pod_resources["requests"].is_null() {
            true => ["containers", "initContainers"]
                .into_iter()
                .filter_map(|list| spec[list].as_array())
                .flatten()
                .map(|container| &container["resources"])
                .collect(),
            false => vec![pod_resources],
        };
    for resources in all {
        for resource in ["cpu", "memory"] {
            let amount =
                |side: &str| quantity(&resources[side][resource]).filter(|amount| *amount > 0);
            let limit = amount("limits");
            let request = amount("requests");
            any |= limit.is_some() || request.is_some();
            // An absent request defaults to the limit, but a request of zero does not.
            let is_defaulted = resources["requests"][resource].is_null();
            guaranteed &= limit.is_some() && (is_defaulted || request == limit);
        }
    }

    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

/// Parses a quantity from a string or number, in milli-units.
fn quantity(value: &Value) -> Option<i128> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => return None,
    };
    Quantity::parse(&text).ok().map(|quantity| quantity.milli())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn quality_of_service_follows_requests_and_limits() {
        let pod = |resources: Value| json!({"spec": {"containers": [{"resources": resources}]}});
        let both = json!({"cpu": "1", "memory": "1Gi"});
        assert_eq!(quality_of_service(&pod(json!({}))), "BestEffort");
        assert_eq!(
            quality_of_service(&pod(json!({"limits": both, "requests": both}))),
            "Guaranteed"
        );
        assert_eq!(
            quality_of_service(&pod(json!({"limits": both, "requests": {"cpu": "500m"}}))),
            "Burstable"
        );
        assert_eq!(
            quality_of_service(&pod(json!({"requests": {"cpu": "1"}}))),
            "Burstable"
        );
        // Pod-level resources override those of the containers.
        let mut pod_level = pod(json!({"requests": {"cpu": "1"}}));
        pod_level["spec"]["resources"] = json!({"limits": both, "requests": both});
        assert_eq!(quality_of_service(&pod_level), "Guaranteed");
    }

    #[test]
    fn request_of_zero_is_burstable() {
        let resources = json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "0"}});
        let pod = json!({"spec": {"containers": [{"resources": resources}]}});
        assert_eq!(quality_of_service(&pod), "Burstable");
    }
}
