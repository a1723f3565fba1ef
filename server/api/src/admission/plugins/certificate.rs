//! CertificateSigningRequest admission: records the requester, authorizes approval and signing, and restricts subjects.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use trireme_identity::{Csr, certificates};
use trireme_model::certificates::{CLIENT_SIGNER, conditions};
use trireme_model::kinds::CERTIFICATE_SIGNING_REQUEST;
use trireme_model::meta;
use trireme_model::status::{FieldError, Status};

use crate::admission::BuiltinPlugin;
use crate::admission::review::{Operation, Review};
use crate::request::attributes::Attributes;
use crate::request::clock;
use crate::request::identity::{Identity, MASTERS};

/// Sets the requester's identity on a new CSR, and the timestamps on its conditions.
pub(super) struct CertificateRequests;

/// Requires the `approve` permission on the signer to approve or deny a CSR.
pub(super) struct CertificateApproval;

/// Requires the `sign` permission on the signer to change a CSR's certificate or conditions through the `status`
/// subresource.
pub(super) struct CertificateSigning;

/// Rejects CSRs for client certificates in the `system:masters` group.
pub(super) struct CertificateSubjectRestriction;

fn updates_subresource(review: &Review<'_>, subresource: &str) -> bool {
    *review.kind() == *CERTIFICATE_SIGNING_REQUEST
        && review.operation() == Operation::Update
        && review.subresource() == subresource
}

fn creates_csr(review: &Review<'_>) -> bool {
    *review.kind() == *CERTIFICATE_SIGNING_REQUEST && review.creates()
}

impl BuiltinPlugin for CertificateRequests {
    fn name(&self) -> &'static str {
        "CertificateRequests"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        creates_csr(review)
            || updates_subresource(review, "approval")
            || updates_subresource(review, "status")
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let identity = review.write.identity;
        let now = meta::timestamp(clock::now());
        match review.old {
            None => set_requester(&mut review.object["spec"], identity),
            Some(old) => set_condition_times(&mut review.object, old, &now),
        }
        Ok(())
    }
}

/// Sets the requester fields from the authenticated identity, overwriting any values that the client sent.
fn set_requester(spec: &mut Value, identity: &Identity) {
    spec["username"] = identity.user.as_str().into();
    spec["groups"] = json!(identity.groups);
    let Some(spec) = spec.as_object_mut() else {
        return;
    };
    spec.remove("uid");
    spec.remove("extra");
    if !identity.uid.is_empty() {
        spec.insert("uid".to_owned(), identity.uid.as_str().into());
    }
    if !identity.extra.is_empty() {
        spec.insert("extra".to_owned(), json!(identity.extra));
    }
}

/// Fills in the condition timestamps that the client omitted.
fn set_condition_times(request: &mut Value, old: &Value, now: &str) {
    let Some(new) = request["status"]["conditions"].as_array_mut() else {
        return;
    };
    for condition in new {
        if condition["lastUpdateTime"].is_null() {
            condition["lastUpdateTime"] = now.into();
        }
        if condition["lastTransitionTime"].is_null() {
            let same = |previous: &&Value| {
                previous["type"] == condition["type"] && previous["status"] == condition["status"]
            };
            let previous = conditions(old).iter().find(same);
            let transition_time =
                previous.and_then(|previous| previous["lastTransitionTime"].as_str());
            condition["lastTransitionTime"] = transition_time.unwrap_or(now).into();
        }
    }
}

/// Rejects the request unless the user is authorized for `verb` on the signer of the stored CSR.
fn authorize_for_signer(review: &Review<'_>, verb: &str) -> Result<(), Status> {
    let signer = review.old.map(|old| &old["spec"]["signerName"]);
    let signer = signer.and_then(Value::as_str).unwrap_or_default();
    let domain = signer.split('/').next().unwrap_or_default();
    let wildcard = format!("{domain}/*");
    let is_allowed = |name: &str| {
        let attributes = Attributes {
            verb,
            group: "certificates.k8s.io",
            resource: "signers",
            name,
            ..Attributes::default()
        };
        review.is_authorized(&attributes)
    };
    if is_allowed(signer) || is_allowed(&wildcard) {
        return Ok(());
    }
    let message = format!("user not permitted to {verb} requests with signerName {signer:?}");
    Err(Status::forbidden(review.kind(), review.name(), &message))
}

impl BuiltinPlugin for CertificateApproval {
    fn name(&self) -> &'static str {
        "CertificateApproval"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        updates_subresource(review, "approval")
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        authorize_for_signer(review, "approve")
    }
}

impl BuiltinPlugin for CertificateSigning {
    fn name(&self) -> &'static str {
        "CertificateSigning"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        updates_subresource(review, "status")
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let certificate = |request: &Value| request["status"]["certificate"].clone();
        let old = review.old.map(certificate).unwrap_or_default();
        let new = certificate(&review.object);
        let conditions_unchanged = review.old.map(conditions) == Some(conditions(&review.object));
        if new == old && conditions_unchanged {
            return Ok(());
        }
        authorize_for_signer(review, "sign")?;
        match certificate_error(new.as_str().unwrap_or_default()) {
            Some(message) if new != old => {
                let field_error =
                    FieldError::invalid("status.certificate", "<certificate data>", message);
                Err(Status::invalid(
                    review.kind(),
                    review.name(),
                    vec![field_error],
                ))
            }
            _ => Ok(()),
        }
    }
}

/// Validates a base64-encoded PEM certificate chain and returns the error, if any.
fn certificate_error(encoded: &str) -> Option<String> {
    if encoded.is_empty() {
        return None;
    }
    let pem = STANDARD.decode(encoded).unwrap_or_default();
    match certificates(&String::from_utf8_lossy(&pem)) {
        Ok(all) if all.is_empty() => {
            Some("must contain at least one CERTIFICATE PEM block".to_owned())
        }
        Ok(_) => None,
        Err(error) => Some(error.to_string()),
    }
}

impl BuiltinPlugin for CertificateSubjectRestriction {
    fn name(&self) -> &'static str {
        "CertificateSubjectRestriction"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        creates_csr(review)
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let spec = &review.object["spec"];
        let pem = STANDARD.decode(spec["request"].as_str().unwrap_or_default());
        let pem = pem.unwrap_or_default();
        let request = Csr::from_pem(&String::from_utf8_lossy(&pem)).map_err(|error| {
            let field_error = FieldError::invalid("spec.request", "<request>", error.to_string());
            Status::invalid(review.kind(), review.name(), vec![field_error])
        })?;
        let is_masters = request
            .organizations
            .iter()
            .any(|organization| organization == MASTERS);
        if spec["signerName"] == CLIENT_SIGNER && is_masters {
            let message =
                format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed");
            return Err(Status::forbidden(review.kind(), review.name(), &message));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csr_records_requester() {
        let mut spec =
            json!({"username": "admin", "uid": "1", "extra": {"a": ["b"]}, "usages": ["any"]});
        set_requester(&mut spec, &Identity::new("eve", ["red"]));
        let groups = ["red", "system:authenticated"];
        let expected = json!({"username": "eve", "groups": groups, "usages": ["any"]});
        assert_eq!(spec, expected);
    }

    #[test]
    fn missing_condition_times_are_defaulted() {
        let with_condition = |condition: Value| json!({"status": {"conditions": [condition]}});
        let old =
            with_condition(json!({"type": "Failed", "status": "True", "lastTransitionTime": "1"}));
        let mut new =
            with_condition(json!({"type": "Failed", "status": "True", "lastUpdateTime": "2"}));
        set_condition_times(&mut new, &old, "3");
        let condition = &new["status"]["conditions"][0];
        assert_eq!(condition["lastUpdateTime"], "2");
        assert_eq!(condition["lastTransitionTime"], "1");
        let mut first = with_condition(json!({"type": "Approved", "status": "True"}));
        set_condition_times(&mut first, &old, "3");
        let condition = &first["status"]["conditions"][0];
        assert_eq!(condition["lastUpdateTime"], "3");
        assert_eq!(condition["lastTransitionTime"], "3");
    }

    #[test]
    fn certificate_must_be_valid_pem() {
        assert_eq!(certificate_error(""), None);
        assert!(certificate_error(&STANDARD.encode("no certificate")).is_some());
    }
}
