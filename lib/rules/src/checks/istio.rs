//! Validation of Istio kinds, with the same messages as Istio and a field path for each error.
//!
//! Validation has two steps. First, [`rules`] checks the constraints that each type's schema declares: enums,
//! durations, required fields and mutually exclusive fields. If the object satisfies these constraints, it is decoded,
//! and the kind-specific checks collect errors and warnings in one pass. The checks are based on
//! `pkg/config/validation` of Istio 1.2x.

pub(crate) mod authorization_policy;
pub(crate) mod destination_rule;
pub(crate) mod envoy_filter;
pub(crate) mod gateway;
pub(crate) mod gateway_api;
pub(crate) mod gateway_route;
mod header;
mod host;
mod http_route;
mod load_balancer;
pub(crate) mod peer_authentication;
pub(crate) mod request_authentication;
mod rules;
pub(crate) mod service_entry;
pub(crate) mod sidecar;
mod support;
pub(crate) mod telemetry;
mod tls;
mod traffic_policy;
mod unreachable;
pub(crate) mod v1alpha1_security;
pub(crate) mod virtual_service;

use serde_json::Value;
use trireme_model::istio::Object;
use trireme_model::status::FieldError;
use trireme_model::typed::Typed;

/// The errors and warnings of one validation.
#[derive(Default)]
pub(crate) struct Report {
    pub errors: Vec<FieldError>,
    pub warnings: Vec<String>,
}

impl Report {
    fn invalid(
        &mut self,
        path: impl Into<String>,
        value: impl Into<Value>,
        detail: impl Into<String>,
    ) {
        self.errors.push(FieldError::invalid(path, value, detail));
    }

    fn required(&mut self, path: impl Into<String>, detail: impl Into<String>) {
        self.errors.push(FieldError::required(path, detail));
    }

    /// Records a forbidden field or combination of fields.
    fn forbidden(&mut self, path: impl Into<String>, detail: impl Into<String>) {
        self.errors.push(FieldError::forbidden(path, detail));
    }

    /// If `result` is an error, records it as an "Invalid value" error for `value` at the field `path`.
    fn check(
        &mut self,
        path: &str,
        value: impl Into<Value>,
        result: Result<(), impl std::fmt::Display>,
    ) {
        if let Err(detail) = result {
            self.invalid(path, value, detail.to_string());
        }
    }

    fn warn(&mut self, path: &str, detail: impl std::fmt::Display) {
        self.warnings.push(format!("{path}: {detail}"));
    }
}

/// Validates an Istio object whose type has the OpenAPI name `definition`. First checks the constraints that the type's
/// schema declares, and that the mesh supports the fields. Then decodes the object and calls `check` on it.
///
/// An object that satisfies the constraints should always decode. If decoding fails anyway, the failure is reported as
/// a validation error.
pub(crate) fn read<S: Default>(
    definition: &str,
    object: &Value,
    check: impl FnOnce(&Object<S>, &mut Report),
) -> Report
where
    Object<S>: Typed,
{
    let mut report = Report::default();
    rules::check(definition, object, &mut report);
    let is_well_formed = report.errors.is_empty();
    // A stored object may have such errors. They must not hide the new errors of an update.
    support::check(definition, object, &mut report);
    if !is_well_formed {
        return report;
    }
    match Object::<S>::read(object.clone()) {
        Ok(object) => check(&object, &mut report),
        Err(error) => report.errors.push(FieldError::type_invalid(
            "spec",
            Value::Null,
            error.to_string(),
        )),
    }
    report
}

fn item_path(path: &str, field: &str, index: usize) -> String {
    format!("{path}.{field}[{index}]")
}
