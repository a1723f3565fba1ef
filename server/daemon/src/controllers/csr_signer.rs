//! Signs approved CertificateSigningRequests with the cluster CA. The CSR signing controller only plans a `SignCsr`
//! action, and this module turns that action into a status update.

use std::string::FromUtf8Error;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use trireme_controllers::{Action, Plan};
use trireme_identity::{AuthorityError, CertificateAuthority, Csr, CsrError};
use trireme_model::certificates::{RequestedNames, rejection_reason};
use trireme_model::kinds;

/// The reason that a request is not signed. The message goes into the request's `Failed` condition.
#[derive(Debug, thiserror::Error)]
enum SignError {
    #[error(transparent)]
    NotBase64(#[from] base64::DecodeError),
    #[error(transparent)]
    NotUtf8(#[from] FromUtf8Error),
    #[error(transparent)]
    InvalidCsr(#[from] CsrError),
    /// The signer does not allow the requested names or usages.
    #[error("{reason}")]
    NotAllowed { reason: String },
    #[error(transparent)]
    Signing(#[from] AuthorityError),
}

/// Replaces each `SignCsr` action in `plan` with a status update that contains the certificate or the failure.
pub(crate) fn sign_requests(ca: &CertificateAuthority, plan: &mut Plan) {
    for intent in &mut plan.intents {
        let Action::SignCsr { request } = &mut intent.action else {
            continue;
        };
        let mut object = request.take();
        match certificate(ca, &object["spec"]) {
            Ok(pem) => object["status"]["certificate"] = STANDARD.encode(pem).into(),
            Err(error) => fail(&mut object, &error.to_string()),
        }
        intent.action = Action::UpdateStatus {
            kind: kinds::CERTIFICATE_SIGNING_REQUEST.clone(),
            object,
        };
    }
}

/// Returns the certificate for the spec of a CertificateSigningRequest, in PEM.
fn certificate(ca: &CertificateAuthority, spec: &Value) -> Result<String, SignError> {
    let encoded = spec["request"].as_str().unwrap_or_default();
    let pem = String::from_utf8(STANDARD.decode(encoded)?)?;
    let request = Csr::from_pem(&pem)?;

    let requested = RequestedNames {
        common_name: request.common_name.clone(),
        organizations: request.organizations.clone(),
        dns_names: request.dns_names.len(),
        ip_addresses: request.ip_addresses.len(),
        email_addresses: request.email_addresses.len(),
        uris: request.uris.len(),
    };
    let usages = spec["usages"].as_array().into_iter().flatten();
    let usages = usages.filter_map(|usage| usage.as_str().map(str::to_owned));
    let usages: Vec<String> = usages.collect();
    let signer = spec["signerName"].as_str().unwrap_or_default();
    if let Some(reason) = rejection_reason(signer, &requested, &usages) {
        return Err(SignError::NotAllowed { reason });
    }

    let lifetime = spec["expirationSeconds"].as_u64().map(Duration::from_secs);
    Ok(ca.sign_csr(&request, &usages, lifetime)?)
}

/// Adds a `Failed` condition with the reason to a CertificateSigningRequest.
fn fail(request: &mut Value, reason: &str) {
    let failed = json!({
        "type": "Failed",
        "status": "True",
        "reason": "SignerValidationFailure",
        "message": reason,
    });
    match request["status"]["conditions"].as_array_mut() {
        Some(conditions) => conditions.push(failed),
        None => request["status"]["conditions"] = json!([failed]),
    }
}

#[cfg(test)]
mod tests {
    use trireme_identity::{certificate_request, certificates};

    use super::*;

    /// Returns the status of a CSR with this usage after signing.
    fn status(usage: &str) -> Value {
        let ca = CertificateAuthority::generate("trireme-cluster").unwrap();
        let (_key, pem) = certificate_request().unwrap();
        let request = json!({"metadata": {"name": "eve"}, "spec": {
            "request": STANDARD.encode(pem), "signerName": "kubernetes.io/kube-apiserver-client",
            "usages": [usage]}, "status": {"conditions": [{"type": "Approved", "status": "True"}]}});
        let mut plan = Plan::default();
        plan.intents.push(trireme_controllers::Intent {
            controller: "test",
            reason: String::new(),
            action: Action::SignCsr { request },
            wave: 0,
            event: None,
            absent: Vec::new(),
            failure_event: None,
        });
        sign_requests(&ca, &mut plan);
        match plan.intents.remove(0).action {
            Action::UpdateStatus { object, .. } => object["status"].clone(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn request_gets_a_certificate_or_a_failed_condition() {
        let signed = status("client auth");
        let pem = STANDARD.decode(signed["certificate"].as_str().unwrap());
        let pem = String::from_utf8(pem.unwrap()).unwrap();
        assert_eq!(certificates(&pem).unwrap().len(), 1);
        let rejected = status("server auth");
        assert!(rejected["certificate"].is_null());
        assert_eq!(rejected["conditions"][0]["type"], "Approved");
        assert_eq!(
            rejected["conditions"][1]["message"],
            "invalid usage for client certificate: server auth"
        );
    }
}
