//! Requests for certificates: who has asked, who may decide and sign, and which certificate nobody gets so.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use trireme_identity::{Request, certificates};
use trireme_model::certificates::{CLIENT_SIGNER, conditions};
use trireme_model::kinds::CERTIFICATE_SIGNING_REQUEST;
use trireme_model::meta;
use trireme_model::status::{FieldError, Status};

use crate::admission::InnerStage;
use crate::admission::review::{Operation, Review};
use crate::request::attributes::Attributes;
use crate::request::clock;
use crate::request::identity::{Identity, MASTERS};

/// Writes into a request who has made it, and when something was said of it.
pub(super) struct Requests;

/// Only who may approve for a signer decides on requests to it.
pub(super) struct CertificateApproval;

/// Only who may sign for a signer writes a certificate into a request to it.
pub(super) struct CertificateSigning;

/// Nobody gets a certificate that opens everything.
pub(super) struct CertificateSubjectRestriction;

fn is_about(review: &Review<'_>, part: &str) -> bool {
    *review.kind() == *CERTIFICATE_SIGNING_REQUEST
        && review.operation() == Operation::Update
        && review.subresource() == part
}

fn is_created(review: &Review<'_>) -> bool {
    *review.kind() == *CERTIFICATE_SIGNING_REQUEST && review.creates()
}

impl InnerStage for Requests {
    fn name(&self) -> &'static str {
        "CertificateRequests"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        is_created(review) || is_about(review, "approval") || is_about(review, "status")
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let identity = review.write.identity;
        let now = meta::timestamp(clock::now());
        match review.old {
            None => sign(&mut review.object["spec"], identity),
            Some(old) => date(&mut review.object, old, &now),
        }
        Ok(())
    }
}

/// Whatever the client says of himself is overwritten.
fn sign(spec: &mut Value, identity: &Identity) {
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

/// Times that clients leave out are the server's.
fn date(request: &mut Value, old: &Value, now: &str) {
    let Some(new) = request["status"]["conditions"].as_array_mut() else {
        return;
    };
    for condition in new {
        if condition["lastUpdateTime"].is_null() {
            condition["lastUpdateTime"] = now.into();
        }
        if condition["lastTransitionTime"].is_null() {
            let same = |known: &&Value| {
                known["type"] == condition["type"] && known["status"] == condition["status"]
            };
            let known = conditions(old).iter().find(same);
            let since = known.and_then(|known| known["lastTransitionTime"].as_str());
            condition["lastTransitionTime"] = since.unwrap_or(now).into();
        }
    }
}

/// Refuses who may not do this for the signer that the stored request names.
fn check(review: &Review<'_>, verb: &str) -> Result<(), Status> {
    let signer = review.old.map(|old| &old["spec"]["signerName"]);
    let signer = signer.and_then(Value::as_str).unwrap_or_default();
    let domain = signer.split('/').next().unwrap_or_default();
    let all_of_domain = format!("{domain}/*");
    let may = |name: &str| {
        let attributes = Attributes {
            verb,
            group: "certificates.k8s.io",
            resource: "signers",
            name,
            ..Attributes::default()
        };
        let authorizer = &review.context().authorizer;
        authorizer.decide(review.identity(), &attributes).allowed
    };
    if may(signer) || may(&all_of_domain) {
        return Ok(());
    }
    let why = format!("user not permitted to {verb} requests with signerName {signer:?}");
    Err(Status::forbidden(review.kind(), review.name(), &why))
}

impl InnerStage for CertificateApproval {
    fn name(&self) -> &'static str {
        "CertificateApproval"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        is_about(review, "approval")
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        check(review, "approve")
    }
}

impl InnerStage for CertificateSigning {
    fn name(&self) -> &'static str {
        "CertificateSigning"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        is_about(review, "status")
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let certificate = |request: &Value| request["status"]["certificate"].clone();
        let old = review.old.map(certificate).unwrap_or_default();
        let new = certificate(&review.object);
        let is_said = review.old.map(conditions) == Some(conditions(&review.object));
        if new == old && is_said {
            return Ok(());
        }
        check(review, "sign")?;
        match faults(new.as_str().unwrap_or_default()) {
            Some(why) if new != old => {
                let fault = FieldError::invalid("status.certificate", "<certificate data>", why);
                Err(Status::invalid(review.kind(), review.name(), vec![fault]))
            }
            _ => Ok(()),
        }
    }
}

/// What is wrong with certificates in PEM, and that in base64.
fn faults(encoded: &str) -> Option<String> {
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

impl InnerStage for CertificateSubjectRestriction {
    fn name(&self) -> &'static str {
        "CertificateSubjectRestriction"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        is_created(review)
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let spec = &review.object["spec"];
        let pem = STANDARD.decode(spec["request"].as_str().unwrap_or_default());
        let pem = pem.unwrap_or_default();
        let request = Request::from_pem(&String::from_utf8_lossy(&pem)).map_err(|error| {
            let fault = FieldError::invalid("spec.request", "<request>", error.to_string());
            Status::invalid(review.kind(), review.name(), vec![fault])
        })?;
        let opens_all = request.organizations.iter().any(|it| it == MASTERS);
        if spec["signerName"] == CLIENT_SIGNER && opens_all {
            let why = format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed");
            return Err(Status::forbidden(review.kind(), review.name(), &why));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_says_who_has_made_it() {
        let mut spec =
            json!({"username": "admin", "uid": "1", "extra": {"a": ["b"]}, "usages": ["any"]});
        sign(&mut spec, &Identity::new("eve", ["red"]));
        let groups = ["red", "system:authenticated"];
        let expected = json!({"username": "eve", "groups": groups, "usages": ["any"]});
        assert_eq!(spec, expected);
    }

    #[test]
    fn conditions_get_the_times_that_they_lack() {
        let said = |condition: Value| json!({"status": {"conditions": [condition]}});
        let old = said(json!({"type": "Failed", "status": "True", "lastTransitionTime": "1"}));
        let mut new = said(json!({"type": "Failed", "status": "True", "lastUpdateTime": "2"}));
        date(&mut new, &old, "3");
        let condition = &new["status"]["conditions"][0];
        assert_eq!(condition["lastUpdateTime"], "2");
        assert_eq!(condition["lastTransitionTime"], "1");
        let mut first = said(json!({"type": "Approved", "status": "True"}));
        date(&mut first, &old, "3");
        let condition = &first["status"]["conditions"][0];
        assert_eq!(condition["lastUpdateTime"], "3");
        assert_eq!(condition["lastTransitionTime"], "3");
    }

    #[test]
    fn a_certificate_is_one() {
        assert_eq!(faults(""), None);
        assert!(faults(&STANDARD.encode("no certificate")).is_some());
    }
}
