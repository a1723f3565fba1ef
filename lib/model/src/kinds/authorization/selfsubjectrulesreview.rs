//! SelfSubjectRulesReview: lists the actions that the requesting user may perform in a namespace.

use serde_json::Value;

use super::{GROUP, PACKAGE};
use crate::kinds::row::{Row, review};
use crate::kinds::rules::{Errors, Rules};
use crate::status::FieldError;
use crate::validate::text;

pub static ROW: Row = review(
    GROUP,
    PACKAGE,
    "SelfSubjectRulesReview",
    "selfsubjectrulesreviews",
    "selfsubjectrulesreview",
    &SelfSubjectRulesReview,
);

struct SelfSubjectRulesReview;

impl Rules for SelfSubjectRulesReview {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        if text(&object["spec"], "namespace").is_empty() {
            errors.push(FieldError::required("spec.namespace", ""));
        }
    }
}
