//! LocalSubjectAccessReview: checks whether a given user may perform an action in one namespace.

use serde_json::Value;

use super::selfsubjectaccessreview::check_selectors;
use super::subjectaccessreview::check_subject;
use super::{GROUP, PACKAGE};
use crate::kinds::row::{Row, review};
use crate::kinds::rules::{Errors, Rules};
use crate::status::FieldError;
use crate::{meta, validate::text};

pub static ROW: Row = Row {
    namespaced: true,
    ..review(
        GROUP,
        PACKAGE,
        "LocalSubjectAccessReview",
        "localsubjectaccessreviews",
        "localsubjectaccessreview",
        &LocalSubjectAccessReview,
    )
};

struct LocalSubjectAccessReview;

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
