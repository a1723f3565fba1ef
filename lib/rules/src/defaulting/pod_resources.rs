//! Defaults of pod-level resources (KEP-2837).

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Map, Value, json};
use trireme_model::meta::map_mut;
use trireme_model::quota::{self, Amounts};
use trireme_model::typed::Typed;

const HUGE_PAGES_PREFIX: &str = "hugepages-";

/// Fills in the pod-level limits for huge pages, and the pod-level requests of a pod that has pod-level limits.
pub(super) fn apply(spec: &mut Map<String, Value>) {
    let Some(mut resources) = spec.get("resources").cloned() else {
        return;
    };
    let is_set = |list: &Value| list.as_object().is_some_and(|list| !list.is_empty());
    if !is_set(&resources["limits"]) && !is_set(&resources["requests"]) {
        return;
    }
    let (requested, limited) = container_totals(spec);

    for (name, amount) in limited {
        if name.starts_with(HUGE_PAGES_PREFIX) && resources["requests"][&name].is_null() {
            set_default(&mut resources, "limits", name, amount.to_string().into());
        }
    }
    if is_set(&resources["limits"]) {
        // The request is what the containers need, or else the limit.
        for (name, amount) in requested {
            if matches!(name.as_str(), "cpu" | "memory") {
                set_default(&mut resources, "requests", name, amount.to_string().into());
            }
        }
        let limits = resources["limits"].as_object().cloned().unwrap_or_default();
        for (name, amount) in limits {
            if matches!(name.as_str(), "cpu" | "memory") || name.starts_with(HUGE_PAGES_PREFIX) {
                set_default(&mut resources, "requests", name, amount);
            }
        }
    }
    spec.insert("resources".to_owned(), resources);
}

/// Removes the defaults from an updated pod that its stored version lacks. Release 0.2.0 and earlier set fewer of them, and
/// a pod's resources are immutable.
pub fn keep_stored(new: &mut Value, old: &Value) {
    let stored = &old["spec"]["resources"];
    if stored.is_null() || new["spec"]["resources"] == *stored {
        return;
    }
    let mut defaulted = old["spec"].clone();
    apply(map_mut(&mut defaulted));
    if defaulted["resources"] == new["spec"]["resources"] {
        new["spec"]["resources"] = stored.clone();
    }
}

/// Returns the most that the containers request at any one time, and the same for their limits.
pub(crate) fn container_totals(spec: &Map<String, Value>) -> (Amounts, Amounts) {
    let only_containers = json!({"metadata": {}, "spec": {
        "containers": spec.get("containers"),
        "initContainers": spec.get("initContainers"),
    }});
    // Validation rejects containers that cannot be decoded.
    let pod = Pod::read(only_containers).unwrap_or_default();
    (quota::requests(&pod), quota::limits(&pod))
}

fn set_default(resources: &mut Value, side: &str, name: String, amount: Value) {
    let list = map_mut(resources).entry(side).or_insert_with(|| json!({}));
    map_mut(list).entry(name).or_insert(amount);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(resources: &Value) -> Value {
        let requests = json!({"requests": {"memory": "32Mi"}});
        json!({"spec": {
            "resources": resources,
            "initContainers": [{"name": "sidecar", "restartPolicy": "Always", "resources": requests}],
            "containers": [{"name": "main", "resources": requests}],
        }})
    }

    fn defaulted(resources: &Value) -> Value {
        let mut pod = pod(resources);
        apply(map_mut(&mut pod["spec"]));
        pod
    }

    #[test]
    fn requests_include_sidecars_and_fall_back_to_the_limits() {
        let limits = json!({"cpu": "1", "memory": "1Gi", "hugepages-2Mi": "4Mi"});
        assert_eq!(
            defaulted(&json!({"limits": limits}))["spec"]["resources"]["requests"],
            json!({"cpu": "1", "memory": "64Mi", "hugepages-2Mi": "4Mi"})
        );
    }

    #[test]
    fn a_pod_without_limits_gets_no_requests() {
        for resources in [json!({}), json!({"requests": {"cpu": "1"}})] {
            assert_eq!(defaulted(&resources), pod(&resources));
        }
    }

    #[test]
    fn a_pod_of_an_earlier_release_can_still_be_updated() {
        let stored = json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}});
        let mut updated = defaulted(&stored);
        assert_ne!(updated, pod(&stored));
        keep_stored(&mut updated, &pod(&stored));
        assert_eq!(updated, pod(&stored));
    }
}
