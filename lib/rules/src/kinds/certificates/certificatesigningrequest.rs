//! CertificateSigningRequest: a request for a certificate, its approval status, and the issued certificate.

use std::collections::BTreeSet;

use jiff::SignedDuration;
use serde_json::Value;
use trireme_model::certificates::{
    APPROVAL_CONDITIONS, LEGACY_SIGNER, USAGES, check_conditions, conditions, has_condition,
};
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use crate::kinds::rules::{Rules, age};
use crate::printing::cells::{or, string};
use crate::printing::{Column, human_duration};

/// The field path of the signer name.
const SIGNER: &str = "spec.signerName";
/// The minimum `expirationSeconds`: ten minutes, as in Kubernetes.
const MIN_EXPIRATION_SECONDS: i64 = 600;
/// Maximum length of a signer name, which has the form `<domain>/<namespace>.<name>`.
const MAX_SIGNER_BYTES: usize = name::SUBDOMAIN_MAX_BYTES * 2 + name::LABEL_MAX_BYTES + 2;

pub(in crate::kinds) struct CertificateSigningRequest;

impl Rules for CertificateSigningRequest {
    /// Discards any change to the spec of a CertificateSigningRequest, which is immutable.
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        new["spec"] = old["spec"].clone();
    }

    /// Restores the stored `Approved` and `Denied` conditions of a CertificateSigningRequest, because an update of the
    /// status subresource must not modify them.
    fn prepare_status(&self, new: &mut Value, old: &Value) {
        let is_decision =
            |condition: &Value| APPROVAL_CONDITIONS.contains(&text(condition, "type"));
        let Some(new) = new["status"]["conditions"].as_array_mut() else {
            return;
        };
        for condition in new.iter_mut().filter(|condition| is_decision(condition)) {
            let decision = condition["type"].clone();
            let mut stored = conditions(old).iter();
            if let Some(stored) = stored.find(|stored| stored["type"] == decision) {
                *condition = stored.clone();
            }
        }
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        name::path_segment(name)
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        let usages = items(&spec["usages"]);
        if usages.is_empty() {
            errors.push(FieldError::required("spec.usages", ""));
        }
        let mut seen = BTreeSet::new();
        for (index, usage) in usages.iter().enumerate() {
            let path = format!("spec.usages[{index}]");
            if !USAGES.contains(&usage.as_str().unwrap_or_default()) {
                errors.push(FieldError::not_supported(path, usage.clone(), &USAGES));
            } else if !seen.insert(usage.as_str()) {
                errors.push(FieldError::duplicate(path, usage.clone()));
            }
        }
        check_signer_name(text(spec, "signerName"), errors);
        if let Some(seconds) = spec["expirationSeconds"].as_i64()
            && seconds < MIN_EXPIRATION_SECONDS
        {
            errors.push(FieldError::invalid(
                "spec.expirationSeconds",
                seconds,
                "may not specify a duration less than 600 seconds (10 minutes)",
            ));
        }
    }

    fn validate_status(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_conditions(new, old, errors);
        for decision in APPROVAL_CONDITIONS {
            if has_condition(new, decision) && !has_condition(old, decision) {
                errors.push(FieldError::forbidden(
                    "status.conditions",
                    format!("updates may not add a condition of type {decision:?}"),
                ));
            }
        }
        let after = text(&new["status"], "certificate");
        let before = text(&old["status"], "certificate");
        if !before.is_empty() && after != before {
            errors.push(FieldError::forbidden(
                "status.certificate",
                "updates may not modify existing certificate content",
            ));
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::AGE,
            Column::text("SignerName", "The requested signer."),
            Column::text("Requestor", "The user that created the request."),
            Column::text(
                "RequestedDuration",
                "The requested lifetime of the certificate.",
            ),
            Column::text("Condition", "The approval and issuance status."),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let seconds = spec["expirationSeconds"].as_i64();
        let lifetime = seconds.map(|seconds| human_duration(SignedDuration::from_secs(seconds)));
        vec![
            meta::name(object).into(),
            age(object, now),
            or(string(spec, "signerName"), "<none>").into(),
            string(spec, "username").into(),
            lifetime.unwrap_or_else(|| "<none>".to_owned()).into(),
            state(object).into(),
        ]
    }
}

/// Returns the request's status as `kubectl get` shows it.
fn state(request: &Value) -> String {
    let mut state = match (
        has_condition(request, "Denied"),
        has_condition(request, "Approved"),
    ) {
        (true, _) => "Denied",
        (false, true) => "Approved",
        (false, false) => "Pending",
    }
    .to_owned();
    if has_condition(request, "Failed") {
        state.push_str(",Failed");
    }
    if !text(&request["status"], "certificate").is_empty() {
        state.push_str(",Issued");
    }
    state
}

/// Validates each dot-separated segment of `text`, a part of a signer name, with the function `problems`. Only the
/// errors of the first invalid segment are reported.
fn check_segments(text: &str, problems: fn(&str) -> Vec<String>, errors: &mut Errors) {
    let mut found = text.split('.').map(|part| (part, problems(part)));
    let Some((part, problems)) = found.find(|(_, problems)| !problems.is_empty()) else {
        return;
    };
    for problem in problems {
        let detail = format!("validating label {part:?}: {problem}");
        errors.push(FieldError::invalid(SIGNER, text, detail));
    }
}

/// Validates a signer name, which consists of a domain and a path.
fn check_signer_name(signer: &str, errors: &mut Errors) {
    if signer == LEGACY_SIGNER {
        errors.push(FieldError::invalid(
            SIGNER,
            signer,
            "the legacy signerName is not allowed via this API version",
        ));
        return;
    }

    if signer.is_empty() {
        errors.push(FieldError::required(SIGNER, ""));
        return;
    }
    let parts: Vec<&str> = signer.split('/').collect();
    let [domain, path] = parts.as_slice() else {
        errors.push(FieldError::invalid(
            SIGNER,
            signer,
            "must be a fully qualified domain and path of the form 'example.com/signer-name'",
        ));
        return;
    };
    check_segments(domain, name::label, errors);
    if !domain.contains('.') {
        let detail = "should be a domain with at least two segments separated by dots";
        errors.push(FieldError::invalid(SIGNER, *domain, detail));
    }

    check_segments(path, name::subdomain, errors);
    if signer.len() > MAX_SIGNER_BYTES {
        errors.push(FieldError::too_long(SIGNER, MAX_SIGNER_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fields(errors: &Errors) -> Vec<&str> {
        errors.iter().map(|error| error.field.as_str()).collect()
    }

    fn request() -> Value {
        json!({"metadata": {"name": "eve"}, "spec": {"signerName": "kubernetes.io/kube-apiserver-client",
            "usages": ["client auth"], "expirationSeconds": 86400, "username": "admin"}, "status": {}})
    }

    #[test]
    fn signer_name_and_usages_are_validated() {
        let mut errors = Errors::new();
        CertificateSigningRequest.validate(&request(), &mut errors);
        assert_eq!(errors, []);
        let mut invalid = request();
        invalid["spec"] = json!({"signerName": "unqualified", "expirationSeconds": 599,
            "usages": ["client auth", "client auth", "flying"]});
        CertificateSigningRequest.validate(&invalid, &mut errors);
        let paths = [
            "spec.usages[1]",
            "spec.usages[2]",
            "spec.signerName",
            "spec.expirationSeconds",
        ];
        assert_eq!(fields(&errors), paths);
        for name in [
            "",
            "a/b/c",
            "kubernetes.io/legacy-unknown",
            "local/x",
            "A.b/x",
        ] {
            let mut errors = Errors::new();
            check_signer_name(name, &mut errors);
            assert_eq!(fields(&errors), ["spec.signerName"], "{name}");
        }
    }

    #[test]
    fn status_update_cannot_approve() {
        let pending = request();
        let mut approved = request();
        approved["status"] = json!({"conditions": [{"type": "Approved", "status": "True"}]});
        let mut issued = approved.clone();
        issued["status"]["certificate"] = "YQ==".into();
        let validate = |new: &Value, old: &Value| {
            let mut errors = Errors::new();
            CertificateSigningRequest.validate_status(new, old, &mut errors);
            errors
        };
        assert_eq!(validate(&issued, &approved), []);
        assert_eq!(
            fields(&validate(&approved, &pending)),
            ["status.conditions"]
        );
        assert_eq!(
            fields(&validate(&approved, &issued)),
            ["status.certificate"]
        );
        assert_eq!(state(&issued), "Approved,Issued");
        assert_eq!(state(&pending), "Pending");
    }
}
