//! The SubjectAccessReview that an authorization webhook receives and returns.

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::auth::authorize::Decision;
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::request::selectors::Selectors;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReviewVersion {
    V1,
    V1beta1,
}

/// Builds an object from the non-empty fields, like Kubernetes' `omitempty`.
fn omit_empty(fields: &[(&str, &str)]) -> Value {
    let filled = fields.iter().filter(|(_, value)| !value.is_empty());
    let filled = filled.map(|(name, value)| ((*name).to_owned(), Value::from(*value)));
    Value::Object(filled.collect())
}

/// Returns the `spec` of a v1 SubjectAccessReview.
pub(crate) fn spec(identity: &Identity, attributes: &Attributes<'_>) -> Value {
    let mut spec = omit_empty(&[("user", &identity.user), ("uid", &identity.uid)]);
    if !identity.groups.is_empty() {
        spec["groups"] = json!(identity.groups);
    }
    if !identity.extra.is_empty() {
        spec["extra"] = json!(identity.extra);
    }
    match attributes.path {
        Some(path) => {
            spec["nonResourceAttributes"] = omit_empty(&[("path", path), ("verb", attributes.verb)])
        }
        None => spec["resourceAttributes"] = resource_attributes(attributes),
    }
    spec
}

fn resource_attributes(attributes: &Attributes<'_>) -> Value {
    let version = match attributes.version {
        "" => "*",
        version => version,
    };
    let mut resource = omit_empty(&[
        ("namespace", attributes.namespace.unwrap_or_default()),
        ("verb", attributes.verb),
        ("group", attributes.group),
        ("version", version),
        ("resource", attributes.resource),
        ("subresource", attributes.subresource),
        ("name", attributes.name),
    ]);
    let Selectors { fields, labels } = match attributes.untyped_selectors {
        Some(selectors) => selectors.clone(),
        None => Selectors::of(attributes.field_selector, attributes.label_selector),
    };
    for (name, requirements) in [("fieldSelector", fields), ("labelSelector", labels)] {
        if !requirements.is_empty() {
            resource[name] = json!({ "requirements": requirements });
        }
    }
    resource
}

/// Returns the request body for the `spec` of a v1 SubjectAccessReview.
pub(super) fn request(version: ReviewVersion, spec: &Value) -> Value {
    let mut spec: Map<String, Value> = spec.as_object().cloned().unwrap_or_default();
    let api_version = match version {
        ReviewVersion::V1 => "authorization.k8s.io/v1",
        ReviewVersion::V1beta1 => {
            if let Some(groups) = spec.remove("groups") {
                spec.insert("group".to_owned(), groups);
            }
            "authorization.k8s.io/v1beta1"
        }
    };
    json!({
        "kind": "SubjectAccessReview",
        "apiVersion": api_version,
        "metadata": {},
        "spec": spec,
        "status": { "allowed": false },
    })
}

#[derive(Default, Deserialize)]
struct ReviewStatus {
    allowed: Option<bool>,
    denied: Option<bool>,
    reason: Option<String>,
}

/// Parses a webhook's response body.
pub(super) fn decision(body: &[u8]) -> Result<Decision, serde_json::Error> {
    let mut review: Map<String, Value> = serde_json::from_slice(body)?;
    if let Some(kind) = review.get("kind").and_then(Value::as_str)
        && !matches!(kind, "" | "SubjectAccessReview")
    {
        return Err(serde::de::Error::custom("it has another kind"));
    }
    // Require an object, because serde would also read the fields of a struct from an array.
    let status: Option<Map<String, Value>> =
        serde_json::from_value(review.remove("status").unwrap_or_default())?;
    let status: ReviewStatus = serde_json::from_value(status.unwrap_or_default().into())?;

    let allowed = status.allowed.unwrap_or_default();
    let denied = status.denied.unwrap_or_default();
    let contradiction = "webhook subject access review returned both allow and deny response";
    Ok(Decision {
        allowed: allowed && !denied,
        denied,
        reason: status.reason.unwrap_or_default(),
        error: (allowed && denied).then(|| contradiction.to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_of_another_kind_allows_nothing() {
        assert!(decision(br#"{"kind": "Pod", "status": {"allowed": true}}"#).is_err());
        assert!(
            decision(br#"{"status": {"allowed": true}}"#)
                .unwrap()
                .allowed
        );
    }
}
