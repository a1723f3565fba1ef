//! What the signers of a cluster certify, and what is said of a request on its way there.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::kinds::Errors;
use crate::status::FieldError;
use crate::validate::{items, text};

/// Signs certificates by which people and programs log in.
pub const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// Signs certificates by which agents of nodes log in.
pub const KUBELET_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Signs certificates that agents of nodes show to others.
pub const KUBELET_SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";
/// Signed whatever was asked for, before requests named their signers.
pub const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";

/// What is decided of a request, through `approval` alone.
pub const DECISIONS: [&str; 2] = ["Approved", "Denied"];
/// The conditions that are either true or absent, and stay once they are there.
const LASTING: [&str; 3] = ["Approved", "Denied", "Failed"];

/// What a key can be certified for.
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

/// Whom the common names of nodes' certificates begin with, and the group of them all.
const NODE: &str = "system:node:";
const NODES: &str = "system:nodes";

/// What a request in X.509 asks to have certified of its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Asked {
    pub common_name: String,
    pub organizations: Vec<String>,
    /// How many there are of each other sort of name.
    pub dns_names: usize,
    pub ip_addresses: usize,
    pub email_addresses: usize,
    pub uris: usize,
}

/// What has been said of a CertificateSigningRequest.
pub fn conditions(request: &Value) -> &[Value] {
    items(&request["status"]["conditions"])
}

pub fn has_condition(request: &Value, condition: &str) -> bool {
    let all = conditions(request).iter();
    all.map(|it| text(it, "type")).any(|it| it == condition)
}

/// Faults of what is said of a request, whoever says it.
pub(crate) fn check_conditions(new: &Value, old: &Value, errors: &mut Errors) {
    let mut seen: BTreeSet<&str> = BTreeSet::new();
    for (index, condition) in conditions(new).iter().enumerate() {
        let path = format!("status.conditions[{index}]");
        let (kind, status) = (text(condition, "type"), text(condition, "status"));
        if kind.is_empty() {
            errors.push(FieldError::required(format!("{path}.type"), ""));
        }
        let allowed: &[&str] = match LASTING.contains(&kind) {
            true => &["True"],
            false => &["False", "True", "Unknown"],
        };
        if status.is_empty() {
            errors.push(FieldError::required(format!("{path}.status"), ""));
        } else if !allowed.contains(&status) {
            let path = format!("{path}.status");
            errors.push(FieldError::not_supported(path, status, allowed));
        }
        let mut others = DECISIONS.into_iter().filter(|other| *other != kind);
        if DECISIONS.contains(&kind) && others.any(|other| seen.contains(other)) {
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
    for condition in LASTING {
        if has_condition(old, condition) && !has_condition(new, condition) {
            errors.push(FieldError::forbidden(
                "status.conditions",
                format!("updates may not remove a condition of type {condition:?}"),
            ));
        }
    }
}

/// Whether this cluster signs for a signer's name itself.
pub fn is_own(signer: &str) -> bool {
    [CLIENT_SIGNER, KUBELET_CLIENT_SIGNER, KUBELET_SERVING_SIGNER].contains(&signer)
}

/// Why one of the cluster's own signers does not certify what is asked for, though it was approved.
pub fn refusal(signer: &str, asked: &Asked, usages: &[String]) -> Option<String> {
    match signer {
        CLIENT_SIGNER => client(usages),
        KUBELET_CLIENT_SIGNER => of_node(asked, usages, "client auth"),
        KUBELET_SERVING_SIGNER => of_node(asked, usages, "server auth"),
        _ => Some(format!("unrecognized signerName: {signer:?}")),
    }
}

fn client(usages: &[String]) -> Option<String> {
    const NEEDED: &str = "client auth";
    let allowed = [NEEDED, "digital signature", "key encipherment"];
    if let Some(other) = usages.iter().find(|it| !allowed.contains(&it.as_str())) {
        return Some(format!("invalid usage for client certificate: {other}"));
    }
    let needed = usages.iter().any(|it| it == NEEDED);
    (!needed).then(|| format!("missing required usage for client certificate: {NEEDED}"))
}

fn of_node(asked: &Asked, usages: &[String], usage: &str) -> Option<String> {
    let serves = usage == "server auth";
    let fault = if asked.organizations != [NODES] {
        "subject organization is not system:nodes"
    } else if serves && asked.dns_names + asked.ip_addresses == 0 {
        "DNS or IP subjectAltName is required"
    } else if !serves && asked.dns_names > 0 {
        "DNS subjectAltNames are not allowed"
    } else if asked.email_addresses > 0 {
        "Email subjectAltNames are not allowed"
    } else if !serves && asked.ip_addresses > 0 {
        "IP subjectAltNames are not allowed"
    } else if asked.uris > 0 {
        "URI subjectAltNames are not allowed"
    } else if !asked.common_name.starts_with(NODE) {
        "subject common name does not begin with system:node:"
    } else {
        let mut wanted = [usage, "digital signature", "key encipherment"];
        wanted.sort_unstable();
        let mut given: Vec<&str> = usages.iter().map(String::as_str).collect();
        given.sort_unstable();
        given.dedup();
        // Only keys of RSA encipher others.
        let least: Vec<&str> = wanted
            .into_iter()
            .filter(|it| *it != "key encipherment")
            .collect();
        if given == wanted || given == least {
            return None;
        }
        return Some(format!("usages did not match [{}]", wanted.join(" ")));
    };
    Some(fault.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn usages(of: &[&str]) -> Vec<String> {
        of.iter().map(|it| (*it).to_owned()).collect()
    }

    #[test]
    fn a_decision_is_made_once_and_for_all() {
        let said = |conditions: &[(&str, &str)]| {
            let all = conditions.iter();
            let all = all.map(|(kind, status)| json!({"type": kind, "status": status}));
            json!({"status": {"conditions": all.collect::<Vec<Value>>()}})
        };
        let judge = |new: &Value, old: &Value| {
            let mut errors = Errors::new();
            check_conditions(new, old, &mut errors);
            let fields = errors.into_iter().map(|error| error.field);
            fields.collect::<Vec<String>>()
        };
        let (pending, approved) = (said(&[]), said(&[("Approved", "True")]));
        assert_eq!(judge(&approved, &pending), [""; 0]);
        assert_eq!(judge(&pending, &approved), ["status.conditions"]);
        let both = said(&[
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
        assert_eq!(judge(&both, &pending), expected);
    }

    #[test]
    fn clients_get_certificates_to_log_in_by_and_no_others() {
        let eve = Asked::default();
        let refused = |of: &[&str]| refusal(CLIENT_SIGNER, &eve, &usages(of));
        assert_eq!(refused(&["client auth", "key encipherment"]), None);
        let server = refused(&["client auth", "server auth"]);
        assert_eq!(
            server.as_deref(),
            Some("invalid usage for client certificate: server auth")
        );
        assert!(refused(&["digital signature"]).is_some());
        assert!(refusal("example.com/x", &eve, &usages(&["client auth"])).is_some());
    }

    #[test]
    fn nodes_get_certificates_of_nodes() {
        let node = Asked {
            common_name: "system:node:a".to_owned(),
            organizations: vec!["system:nodes".to_owned()],
            ..Asked::default()
        };
        let client = usages(&["client auth", "digital signature"]);
        assert_eq!(refusal(KUBELET_CLIENT_SIGNER, &node, &client), None);
        let served = Asked {
            dns_names: 1,
            ..node.clone()
        };
        let server = usages(&["key encipherment", "server auth", "digital signature"]);
        assert_eq!(refusal(KUBELET_SERVING_SIGNER, &served, &server), None);
        for (signer, asked, usages) in [
            (KUBELET_CLIENT_SIGNER, &served, &client),
            (KUBELET_SERVING_SIGNER, &node, &server),
            (KUBELET_SERVING_SIGNER, &served, &client),
            (KUBELET_CLIENT_SIGNER, &Asked::default(), &client),
        ] {
            assert!(
                refusal(signer, asked, usages).is_some(),
                "{signer} {asked:?}"
            );
        }
        let wrong = refusal(KUBELET_CLIENT_SIGNER, &node, &server);
        let expected = "usages did not match [client auth digital signature key encipherment]";
        assert_eq!(wrong.as_deref(), Some(expected));
    }
}
