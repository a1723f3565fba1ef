//! TokenReview: authenticates a token and returns its user.

use serde_json::Value;

use crate::kinds::row::{Row, review};
use crate::kinds::rules::{Errors, Rules};
use crate::status::FieldError;
use crate::validate::text;

pub static ROW: Row = review(
    "authentication.k8s.io",
    "io.k8s.api.authentication.v1",
    "TokenReview",
    "tokenreviews",
    "tokenreview",
    &TokenReview,
);

struct TokenReview;

impl Rules for TokenReview {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        if text(&object["spec"], "token").is_empty() {
            let detail = "token is required for TokenReview in authentication";
            errors.push(FieldError::required("spec.token", detail));
        }
    }
}
