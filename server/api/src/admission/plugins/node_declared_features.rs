//! NodeDeclaredFeatureValidator admission plugin (KEP-5328): rejects an in-place resize that needs a feature that the
//! pod's node lacks.

use trireme_model::Value;
use trireme_model::json::{items, text};
use trireme_model::kinds::{NODE, POD};
use trireme_model::status::Status;

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;

pub(super) struct NodeDeclaredFeatureValidator;

impl BuiltinPlugin for NodeDeclaredFeatureValidator {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatureValidator"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.resizes()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let Some(old) = review.old() else {
            return Ok(());
        };
        let spec = &review.object()["spec"];
        let node_name = text(spec, "nodeName");
        let required = required_features(spec, &old["spec"]);
        if node_name.is_empty() || required.is_empty() {
            return Ok(());
        }
        let store = &review.context().store;
        let Some(node) = store.read_value(&NODE.key("", node_name))? else {
            // PodResizeValidator rejects this request.
            return Ok(());
        };

        let declared = items(&node["status"]["declaredFeatures"]);
        let missing: Vec<&str> = required
            .into_iter()
            .filter(|feature| !declared.contains(&Value::from(*feature)))
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        // Nodes of earlier releases declare no features, whichever they support.
        if declared.is_empty() {
            let warning = format!(
                "pod update requires features {}, but node {node_name:?} declares no features; upgrade the node",
                missing.join(", ")
            );
            review.warn(warning);
            return Ok(());
        }
        let message = format!(
            "pod update requires features {} which are not available on node {node_name:?}",
            missing.join(", ")
        );
        Err(Status::forbidden(POD, review.name(), &message))
    }
}

/// Returns the features that a node needs to apply the change between two pod specs.
fn required_features(new: &Value, old: &Value) -> Vec<&'static str> {
    let mut features = Vec::new();
    if new["resources"] != old["resources"] {
        features.push("InPlacePodLevelResourcesVerticalScaling");
    }
    let resizes_init_container = items(&new["initContainers"])
        .iter()
        .zip(items(&old["initContainers"]))
        .any(|(new, old)| old["restartPolicy"] != "Always" && new["resources"] != old["resources"]);
    if resizes_init_container {
        features.push("InPlacePodVerticalScalingInitContainers");
    }
    features
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn init_container_needs_a_feature_unless_it_is_a_sidecar() {
        let spec = |policy: Option<&str>, cpu: &str| {
            let resources = json!({"requests": {"cpu": cpu}});
            json!({"initContainers": [{"restartPolicy": policy, "resources": resources}]})
        };
        assert_eq!(
            required_features(&spec(None, "2"), &spec(None, "1")),
            ["InPlacePodVerticalScalingInitContainers"]
        );
        let sidecar = Some("Always");
        assert!(required_features(&spec(sidecar, "2"), &spec(sidecar, "1")).is_empty());
    }
}
