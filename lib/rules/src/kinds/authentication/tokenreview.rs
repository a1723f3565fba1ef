//! TokenReview: authenticates a token and returns its user.

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::status::{Errors, FieldError};

use crate::kinds::rules::Rules;

pub(in crate::kinds) struct TokenReview;

impl Rules for TokenReview {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        if text(&object["spec"], "token").is_empty() {
            let detail = "token is required for TokenReview in authentication";
            errors.push(FieldError::required("spec.token", detail));
        }
    }
}
