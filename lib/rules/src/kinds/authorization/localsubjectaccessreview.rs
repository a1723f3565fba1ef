//! LocalSubjectAccessReview: checks whether a given user may perform an action in one namespace.

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};

use super::selfsubjectaccessreview::check_selectors;
use super::subjectaccessreview::check_subject;
use crate::kinds::rules::Rules;

pub(in crate::kinds) struct LocalSubjectAccessReview;

impl Rules for LocalSubjectAccessReview {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        check_subject(spec, errors);
        check_selectors(spec, errors);
        let requested = text(&spec["resourceAttributes"], "namespace");
        if requested != meta::namespace(object) {
            let detail = "must match metadata.namespace";
            let field = "spec.resourceAttributes.namespace";
            errors.push(FieldError::invalid(field, requested, detail));
        }
        if !spec["nonResourceAttributes"].is_null() {
            let path = spec["nonResourceAttributes"].clone();
            let detail = "disallowed on this kind of request";
            errors.push(FieldError::invalid(
                "spec.nonResourceAttributes",
                path,
                detail,
            ));
        }
    }
}
