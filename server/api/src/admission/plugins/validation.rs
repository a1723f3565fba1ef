//! Runs the kind's own validation rules as a step of the admission chain.

use trireme_model::status::{FieldError, Status};
use trireme_rules::kinds::KindRules;
use trireme_rules::{resize, validate};

use crate::admission::BuiltinPlugin;
use crate::admission::review::{Operation, Review};

pub(super) struct Validation;

impl BuiltinPlugin for Validation {
    fn name(&self) -> &'static str {
        "Validation"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates() || review.operation() == Operation::Update
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let kind = &review.write.kind;
        let target = review.write.target;
        let new = &review.object;
        let (mut errors, warnings) = match (review.old, target.subresource_name()) {
            (None, _) => {
                let (mut errors, warnings) = validate::with_warnings(kind, new, None);
                let has_name_error = errors.iter().any(|error| error.field == "metadata.name");
                if target.name.is_empty() && !has_name_error {
                    errors.insert(
                        0,
                        FieldError::required("metadata.name", "name or generateName is required"),
                    );
                }
                (errors, warnings)
            }
            (Some(old), "" | "scale") => validate::with_warnings(kind, new, Some(old)),
            (Some(old), "status") => validate::status_with_warnings(kind, new, old),
            (Some(old), "ephemeralcontainers") => {
                let errors = validate::ephemeral_containers_update(new, old);
                (errors, Vec::new())
            }
            (Some(old), "approval") => (validate::approval_update(new, old), Vec::new()),
            (Some(old), "resize") => (resize::validate_resize(new, old), Vec::new()),
            _ => (Vec::new(), Vec::new()),
        };
        if target.kind != *kind && target.subresource_name().is_empty() {
            let rules = target.kind.rules();
            rules.validate_in_version(new, review.old, &mut errors);
        }

        if !errors.is_empty() {
            return Err(Status::invalid(&target.kind, &target.name, errors));
        }
        for warning in warnings {
            review.warn(warning);
        }
        Ok(())
    }
}
