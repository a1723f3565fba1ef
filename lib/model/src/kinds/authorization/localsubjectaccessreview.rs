//! LocalSubjectAccessReview: may somebody else do this in this namespace?

use serde_json::Value;

use super::selfsubjectaccessreview::selectors;
use super::subjectaccessreview::somebody;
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
    fn check(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        somebody(spec, errors);
        selectors(spec, errors);
        let asked = text(&spec["resourceAttributes"], "namespace");
        if asked != meta::namespace(object) {
            let detail = "must match metadata.namespace";
            let field = "spec.resourceAttributes.namespace";
            errors.push(FieldError::invalid(field, asked, detail));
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
