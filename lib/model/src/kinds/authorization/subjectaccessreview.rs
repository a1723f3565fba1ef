//! SubjectAccessReview: checks whether a given user may perform an action.

use serde_json::Value;

use super::selfsubjectaccessreview::check_attributes;
use super::{GROUP, PACKAGE};
use crate::kinds::row::{Row, review};
use crate::kinds::rules::{Errors, Rules};
use crate::status::FieldError;
use crate::validate::{items, text};

pub static ROW: Row = review(
    GROUP,
    PACKAGE,
    "SubjectAccessReview",
    "subjectaccessreviews",
    "subjectaccessreview",
    &SubjectAccessReview,
);

struct SubjectAccessReview;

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
