//! Type-checks the expressions of a ValidatingAdmissionPolicy against the kinds that the policy matches, and writes the
//! warnings to the policy's status. Kubernetes runs this check in a controller, whereas Trireme runs the check when the
//! policy is written.

use serde_json::json;
use trireme_model::kinds::VALIDATING_ADMISSION_POLICY;
use trireme_model::meta;
use trireme_model::status::Status;
use trireme_rules::admission::check_types;

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;

pub(in crate::admission) struct TypeChecking;

impl BuiltinPlugin for TypeChecking {
    fn name(&self) -> &'static str {
        "TypeChecking"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.writes_main_resource() && *review.kind() == *VALIDATING_ADMISSION_POLICY
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let warnings = check_types(&review.context().crds.kinds(), review.object());
        let generation = meta::generation(review.object());
        let checked = match warnings.is_empty() {
            true => json!({}),
            false => json!({ "expressionWarnings": warnings }),
        };
        let object = review.object_mut();
        if !object["status"].is_object() {
            object["status"] = json!({});
        }
        object["status"]["observedGeneration"] = generation.into();
        object["status"]["typeChecking"] = checked;
        Ok(())
    }
}
