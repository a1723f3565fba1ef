//! SelfSubjectRulesReview: lists the actions that the requesting user may perform in a namespace.

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::status::{Errors, FieldError};

use crate::kinds::rules::Rules;

pub(in crate::kinds) struct SelfSubjectRulesReview;

impl Rules for SelfSubjectRulesReview {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        if text(&object["spec"], "namespace").is_empty() {
            errors.push(FieldError::required("spec.namespace", ""));
        }
    }
}
