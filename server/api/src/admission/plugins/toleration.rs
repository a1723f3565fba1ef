//! DefaultTolerationSeconds admission plugin: adds default tolerations for not-ready and unreachable nodes.

use serde_json::json;
use trireme_model::Value;
use trireme_model::kinds::POD;
use trireme_model::status::Status;

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;

/// How long a pod stays bound to a not-ready or unreachable node before the pod is evicted. Kubernetes uses 300 s.
/// Trireme uses 5 s, because it aims to have the pods of a lost node running elsewhere within 30 s. Detecting the loss
/// takes 10 s of that time, and the replacement pods also need time to start.
const DEFAULT_TOLERATION_SECONDS: i64 = 5;

const NOT_READY: &str = "node.kubernetes.io/not-ready";
const UNREACHABLE: &str = "node.kubernetes.io/unreachable";

pub(super) struct DefaultTolerationSeconds;

impl BuiltinPlugin for DefaultTolerationSeconds {
    fn name(&self) -> &'static str {
        "DefaultTolerationSeconds"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        // The plugin also runs when an update replaces the tolerations, so that clients need not repeat the default
        // tolerations in every update.
        let differs =
            |old: &Value| old["spec"]["tolerations"] != review.object()["spec"]["tolerations"];
        *review.kind() == *POD && review.writes_main_resource() && review.old().is_none_or(differs)
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        add_default_tolerations(&mut review.object);
        Ok(())
    }
}

fn add_default_tolerations(pod: &mut Value) {
    let Some(spec) = pod.get_mut("spec").and_then(Value::as_object_mut) else {
        return;
    };
    let list = spec.entry("tolerations").or_insert_with(|| json!([]));
    let Some(list) = list.as_array_mut() else {
        return;
    };
    for key in [NOT_READY, UNREACHABLE] {
        let tolerated = list.iter().any(|toleration| {
            let field = |name: &str| toleration.get(name).and_then(Value::as_str).unwrap_or("");
            let key_matches =
                field("key") == key || field("key").is_empty() && field("operator") == "Exists";
            key_matches && matches!(field("effect"), "" | "NoExecute")
        });
        if !tolerated {
            list.push(json!({
                "key": key,
                "operator": "Exists",
                "effect": "NoExecute",
                "tolerationSeconds": DEFAULT_TOLERATION_SECONDS,
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_tolerations_are_added_unless_present() {
        let mut pod = json!({"spec": {}});
        add_default_tolerations(&mut pod);
        let list = pod["spec"]["tolerations"].as_array().unwrap();
        assert_eq!(list.len(), 2);
        assert_eq!(list[0]["tolerationSeconds"], DEFAULT_TOLERATION_SECONDS);
        let own = json!([{"key": NOT_READY, "operator": "Exists", "effect": "NoExecute"}]);
        let mut pod = json!({"spec": {"tolerations": own}});
        add_default_tolerations(&mut pod);
        assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), 2);
        let mut pod = json!({"spec": {"tolerations": [{"operator": "Exists"}]}});
        add_default_tolerations(&mut pod);
        assert_eq!(pod["spec"]["tolerations"].as_array().unwrap().len(), 1);
    }
}
