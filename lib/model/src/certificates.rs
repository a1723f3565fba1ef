//! CertificateSigningRequests: the built-in signers' requirements, and validation of status conditions.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::json::{items, text};
use crate::status::{Errors, FieldError};

/// The signer of client certificates for the API server.
pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// The signer of kubelet client certificates.
pub const KUBELET_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// The signer of kubelet serving certificates.
pub const KUBELET_SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
/// The legacy signer for requests that predate `signerName`. This signer placed no restrictions on certificates.
pub const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";

/// The conditions that can only be set through the `approval` subresource.
pub const APPROVAL_CONDITIONS: [&str; 2] = ["Approved", "Denied"];
/// The CertificateSigningRequest conditions that are permanent. Their status must be `True`, and an update cannot
/// remove them.
const PERMANENT_CONDITIONS: [&str; 3] = ["Approved", "Denied", "Failed"];

/// The valid values of `spec.usages`.
pub const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

/// A node's certificate has the common name `system:node:<name>` and the organization `system:nodes`.
const NODE_USER_PREFIX: &str = "system:node:";
const NODES_GROUP: &str = "system:nodes";

/// The subject and subject alternative names (SANs) requested in a PKCS #10 CSR.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestedNames {
    pub common_name: String,
    pub organizations: Vec<String>,
    /// Number of DNS names among the CSR's subject alternative names (SANs). The next three fields are the counts of
    /// the other SAN types.
    pub dns_names: usize,
    pub ip_addresses: usize,
    pub email_addresses: usize,
    pub uris: usize,
}

/// Returns the status conditions of a CertificateSigningRequest.
pub fn conditions(request: &Value) -> &[Value] {
    items(&request["status"]["conditions"])
}

pub fn has_condition(request: &Value, condition: &str) -> bool {
    let all = conditions(request).iter();
    all.map(|entry| text(entry, "type"))
        .any(|condition_type| condition_type == condition)
}

/// Validates the status conditions, for both the `status` and the `approval` subresource.
pub fn check_conditions(new: &Value, old: &Value, errors: &mut Errors) {
    let mut seen: BTreeSet<&str> = BTreeSet::new();
    for (index, condition) in conditions(new).iter().enumerate() {
        let path = format!("status.conditions[{index}]");
        let kind = text(condition, "type");
        let status = text(condition, "status");
        if kind.is_empty() {
            errors.push(FieldError::required(format!("{path}.type"), ""));
        }

        let allowed: &[&str] = match PERMANENT_CONDITIONS.contains(&kind) {
            true => &["True"],
            false => &["False", "True", "Unknown"],
        };
        if status.is_empty() {
            errors.push(FieldError::required(format!("{path}.status"), ""));
        } else if !allowed.contains(&status) {
            let path = format!("{path}.status");
            errors.push(FieldError::not_supported(path, status, allowed));
        }

        let mut others = APPROVAL_CONDITIONS
            .into_iter()
            .filter(|other| *other != kind);
        if APPROVAL_CONDITIONS.contains(&kind) && others.any(|other| seen.contains(other)) {
            errors.push(FieldError::invalid(
                format!("{path}.type"),
                kind,
                "Approved and Denied conditions are mutually exclusive",
            ));
        }

        if !seen.insert(kind) {
            errors.push(FieldError::duplicate(format!("{path}.type"), kind));
        }
    }

    for condition in PERMANENT_CONDITIONS {
        if has_condition(old, condition) && !has_condition(new, condition) {
            errors.push(FieldError::forbidden(
                "status.conditions",
                format!("updates may not remove a condition of type {condition:?}"),
            ));
        }
    }
}

/// Returns true if the signer is built into the cluster.
pub fn is_built_in_signer(signer: &str) -> bool {
    [CLIENT_SIGNER, KUBELET_CLIENT_SIGNER, KUBELET_SERVING_SIGNER].contains(&signer)
}

/// Returns the reason why a built-in signer rejects an approved request, or `None` if the signer can sign the request.
pub fn rejection_reason(
    signer: &str,
    requested: &RequestedNames,
    usages: &[String],
) -> Option<String> {
    match signer {
        CLIENT_SIGNER => check_client_usages(usages),
        KUBELET_CLIENT_SIGNER => check_kubelet_request(requested, usages, "client auth"),
        KUBELET_SERVING_SIGNER => check_kubelet_request(requested, usages, "server auth"),
        _ => Some(format!("unrecognized signerName: {signer:?}")),
    }
}

fn check_client_usages(usages: &[String]) -> Option<String> {
    const REQUIRED_USAGE: &str = "client auth";
    let allowed = [REQUIRED_USAGE, "digital signature", "key encipherment"];
    if let Some(other) = usages
        .iter()
        .find(|usage| !allowed.contains(&usage.as_str()))
    {
        return Some(format!("invalid usage for client certificate: {other}"));
    }
    let has_required = usages.iter().any(|usage| usage == REQUIRED_USAGE);
    (!has_required)
        .then(|| format!("missing required usage for client certificate: {REQUIRED_USAGE}"))
}

fn check_kubelet_request(
    requested: &RequestedNames,
    usages: &[String],
    usage: &str,
) -> Option<String> {
    let is_serving = usage == "server auth";
    let reason = if requested.organizations != [NODES_GROUP] {
        "subject organization is not system:nodes"
    } else if is_serving && requested.dns_names + requested.ip_addresses == 0 {
        "DNS or IP subjectAltName is required"
    } else if !is_serving && requested.dns_names > 0 {
        "DNS subjectAltNames are not allowed"
    } else if requested.email_addresses > 0 {
        "Email subjectAltNames are not allowed"
    } else if !is_serving && requested.ip_addresses > 0 {
        "IP subjectAltNames are not allowed"
    } else if requested.uris > 0 {
        "URI subjectAltNames are not allowed"
    } else if !requested.common_name.starts_with(NODE_USER_PREFIX) {
        "subject common name does not begin with system:node:"
    } else {
        let mut expected = [usage, "digital signature", "key encipherment"];
        expected.sort_unstable();
        let mut actual: Vec<&str> = usages.iter().map(String::as_str).collect();
        actual.sort_unstable();
        actual.dedup();
        // `key encipherment` is optional because it only applies to RSA keys.
        let without_encipherment: Vec<&str> = expected
            .into_iter()
            .filter(|usage| *usage != "key encipherment")
            .collect();
        if actual == expected || actual == without_encipherment {
            return None;
        }
        return Some(format!("usages did not match [{}]", expected.join(" ")));
    };
    Some(reason.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn usages(of: &[&str]) -> Vec<String> {
        of.iter().map(|usage| (*usage).to_owned()).collect()
    }

    #[test]
    fn approval_conditions_are_exclusive_and_permanent() {
        let with_conditions = |conditions: &[(&str, &str)]| {
            let all = conditions.iter();
            let all = all.map(|(kind, status)| json!({"type": kind, "status": status}));
            json!({"status": {"conditions": all.collect::<Vec<Value>>()}})
        };
        let validate = |new: &Value, old: &Value| {
            let mut errors = Errors::new();
            check_conditions(new, old, &mut errors);
            let fields = errors.into_iter().map(|error| error.field);
            fields.collect::<Vec<String>>()
        };
        let pending = with_conditions(&[]);
        let approved = with_conditions(&[("Approved", "True")]);
        assert_eq!(validate(&approved, &pending), [""; 0]);
        assert_eq!(validate(&pending, &approved), ["status.conditions"]);
        let both = with_conditions(&[
            ("Approved", "True"),
            ("Denied", "False"),
            ("Approved", "True"),
        ]);
        let expected = [
            "status.conditions[1].status",
            "status.conditions[1].type",
            "status.conditions[2].type",
            "status.conditions[2].type",
        ];
        assert_eq!(validate(&both, &pending), expected);
    }

    #[test]
    fn client_signer_only_allows_client_usages() {
        let eve = RequestedNames::default();
        let rejection = |of: &[&str]| rejection_reason(CLIENT_SIGNER, &eve, &usages(of));
        assert_eq!(rejection(&["client auth", "key encipherment"]), None);
        let server = rejection(&["client auth", "server auth"]);
        assert_eq!(
            server.as_deref(),
            Some("invalid usage for client certificate: server auth")
        );
        assert!(rejection(&["digital signature"]).is_some());
        assert!(rejection_reason("example.com/x", &eve, &usages(&["client auth"])).is_some());
    }

    #[test]
    fn kubelet_signers_require_node_certificates() {
        let node = RequestedNames {
            common_name: "system:node:a".to_owned(),
            organizations: vec!["system:nodes".to_owned()],
            ..RequestedNames::default()
        };
        let client = usages(&["client auth", "digital signature"]);
        assert_eq!(
            rejection_reason(KUBELET_CLIENT_SIGNER, &node, &client),
            None
        );

        let served = RequestedNames {
            dns_names: 1,
            ..node.clone()
        };
        let server = usages(&["key encipherment", "server auth", "digital signature"]);
        assert_eq!(
            rejection_reason(KUBELET_SERVING_SIGNER, &served, &server),
            None
        );
        for (signer, requested, usages) in [
            (KUBELET_CLIENT_SIGNER, &served, &client),
            (KUBELET_SERVING_SIGNER, &node, &server),
            (KUBELET_SERVING_SIGNER, &served, &client),
            (KUBELET_CLIENT_SIGNER, &RequestedNames::default(), &client),
        ] {
            assert!(
                rejection_reason(signer, requested, usages).is_some(),
                "{signer} {requested:?}"
            );
        }

        let rejection = rejection_reason(KUBELET_CLIENT_SIGNER, &node, &server);
        let expected = "usages did not match [client auth digital signature key encipherment]";
        assert_eq!(rejection.as_deref(), Some(expected));
    }
}
