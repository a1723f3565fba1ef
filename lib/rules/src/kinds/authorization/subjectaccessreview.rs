//! SubjectAccessReview: checks whether a given user may perform an action.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};

use super::selfsubjectaccessreview::check_attributes;
use crate::kinds::rules::Rules;

pub(in crate::kinds) struct SubjectAccessReview;

impl Rules for SubjectAccessReview {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        check_attributes(spec, errors);
        check_subject(spec, errors);
    }
}

/// Validates that the review specifies a user or a group.
pub(super) fn check_subject(spec: &Value, errors: &mut Errors) {
    if text(spec, "user").is_empty() && items(&spec["groups"]).is_empty() {
        errors.push(FieldError::invalid(
            "spec.user",
            "",
            "at least one of user or group must be specified",
        ));
    }
}
