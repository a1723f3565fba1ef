//! The approval of CRDs in the API groups that are reserved for Kubernetes (KEP-2337).

use serde_json::Value;

use crate::json::text;
use crate::meta;

/// The approval annotation that a CRD must have if its API group is under `k8s.io` or `kubernetes.io`.
pub const APPROVAL_ANNOTATION: &str = "api-approved.kubernetes.io";

/// Returns true if the group is reserved for Kubernetes (`k8s.io` or `kubernetes.io`).
pub fn is_protected_group(group: &str) -> bool {
    ["k8s.io", "kubernetes.io"].iter().any(|domain| {
        let before = group.strip_suffix(domain);
        before.is_some_and(|before| before.is_empty() || before.ends_with('.'))
    })
}

/// Returns the status, reason and message of the CRD condition that reports on the `api-approved.kubernetes.io`
/// annotation. Returns `None` if the CRD's group is not under `k8s.io` or `kubernetes.io`.
pub fn definition_approval(object: &Value) -> Option<(&'static str, &'static str, String)> {
    if !is_protected_group(text(&object["spec"], "group")) {
        return None;
    }
    let input = meta::annotation(object, APPROVAL_ANNOTATION).unwrap_or("");
    let url = trireme_formats::uri::parse_request_uri(input);
    let requirement =
        "protected groups must have approval annotation \"api-approved.kubernetes.io\"";
    let reference = "see https://github.com/kubernetes/enhancements/pull/1111";
    Some(if input.is_empty() {
        (
            "False",
            "MissingAnnotation",
            format!("{requirement}, {reference}"),
        )
    } else if input.starts_with("unapproved") {
        let message = format!("not approved: {input:?}");
        ("False", "UnapprovedAnnotation", message)
    } else if url.is_ok_and(|url| !url.host.is_empty() && !url.scheme.is_empty()) {
        ("True", "ApprovedAnnotation", format!("approved in {input}"))
    } else {
        let message = format!(
            "{requirement} with either a URL or a reason starting with \"unapproved\", {reference}"
        );
        ("False", "InvalidAnnotation", message)
    })
}
