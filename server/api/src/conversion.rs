//! Custom resource conversion between the storage version and the requested version, including conversion webhooks.
//!
//! Built-in kinds do not use this module: they have one storage version, and `trireme_rules::kinds` converts them.
//! Changing a CRD does not rewrite its stored objects, so each object is pruned and defaulted against the current
//! schema when it is read. The object is then converted to the requested version, by webhook if the CRD specifies a
//! conversion webhook.

use serde_json::json;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::schema::KindSchema;

use crate::egress::{Egress, webhook};
use crate::request::offload;
use crate::storage::document::Document;
use crate::storage::store::Stored;

/// Maximum number of objects per ConversionReview. Matches kubectl's default page size.
const MAX_BATCH_SIZE: usize = 500;
const REVIEW: &str = "ConversionReview";
/// The only metadata fields that a conversion webhook may change.
const MUTABLE_METADATA: [&str; 2] = ["labels", "annotations"];

/// The reason that a conversion webhook did not convert a batch. The message continues "conversion webhook for KIND".
#[derive(Debug, thiserror::Error)]
enum ConversionError {
    #[error("failed: no supported conversion review versions")]
    NoSupportedVersion,
    #[error("failed: {0}")]
    Call(#[from] webhook::CallError),
    #[error("failed: {0}")]
    Response(#[from] ResponseError),
    #[error("returned {count} objects, expected {expected}")]
    WrongCount { count: usize, expected: usize },
    #[error("returned invalid converted object at index {index}: {error}")]
    InvalidObject { index: usize, error: InvalidObject },
}

/// The reason that a ConversionReview is not a successful response to the request.
#[derive(Debug, thiserror::Error)]
enum ResponseError {
    #[error(
        "expected webhook response of apiextensions.k8s.io/v1, Kind={REVIEW}, got {api_version}, Kind={kind}"
    )]
    WrongType { api_version: String, kind: String },
    #[error("no response provided")]
    Absent,
    #[error("expected response.uid={expected:?}, got {actual:?}")]
    WrongUid { expected: String, actual: String },
    #[error("response.result.status was '{status}', not 'Success'")]
    UnexplainedFailure { status: String },
    #[error("{message}")]
    Failure { message: String },
}

/// The reason that an object from a conversion webhook is rejected.
#[derive(Debug, thiserror::Error)]
enum InvalidObject {
    #[error("invalid groupVersion (expected {expected}, received {actual})")]
    WrongVersion { expected: String, actual: String },
    #[error("must have the same {field}: {before} != {after}")]
    ChangedIdentity {
        field: &'static str,
        before: String,
        after: String,
    },
    #[error("metadata.{field} must be a map of strings")]
    InvalidMetadata { field: &'static str },
}

/// Returns true if `kind` is a custom resource whose stored objects must be decoded and converted before they are
/// served.
pub(crate) fn is_needed(kind: &Kind) -> bool {
    kind.is_from_crd() && !kind.serves_stored_form()
}

/// Converts one stored object to the version of `kind`.
pub(crate) async fn document(
    egress: &Egress,
    kind: &Kind,
    stored: Stored,
) -> Result<Document, Status> {
    if !is_needed(kind) {
        return Document::of(kind, stored);
    }
    let mut converted = values(egress, kind, &[stored]).await?;
    Ok(Document::Value(converted.pop().unwrap_or_default()))
}

/// Converts stored objects to the version of `kind`, preserving their order.
pub(crate) async fn values(
    egress: &Egress,
    kind: &Kind,
    stored: &[Stored],
) -> Result<Vec<Value>, Status> {
    offload::if_large(stored.iter().map(|one| one.raw.len()).sum()).await;
    let mut objects = Vec::with_capacity(stored.len());
    for one in stored {
        let mut object = one.value()?;
        if let Some(object_version) = kind.in_version(meta::api_version(&object)) {
            object_version.apply_schema(&mut object);
        }
        objects.push(object);
    }
    convert(egress, kind, &mut objects).await?;
    Ok(objects)
}

/// Converts an object of `kind` to the storage version.
pub(crate) async fn to_storage_version(
    egress: &Egress,
    kind: &Kind,
    object: Value,
) -> Result<Value, Status> {
    let stored = kind.stored();
    if !kind.is_from_crd() || stored == *kind {
        return Ok(object);
    }
    let mut objects = [object];
    convert(egress, &stored, &mut objects).await?;
    let [object] = objects;
    Ok(object)
}

/// Round-trips an object through the storage version, which drops the fields that would not be persisted.
pub(crate) async fn round_trip(
    egress: &Egress,
    kind: &Kind,
    object: Value,
) -> Result<Value, Status> {
    if !is_needed(kind) {
        return Ok(object);
    }
    let mut object = to_storage_version(egress, kind, object).await?;
    kind.stored().apply_schema(&mut object);
    convert(egress, kind, std::slice::from_mut(&mut object)).await?;
    Ok(object)
}

/// Returns true if an object is stored in a version other than the current storage version.
pub(crate) fn is_outdated(kind: &Kind, stored: &Stored) -> bool {
    let object = stored.value();
    object.is_ok_and(|object| meta::api_version(&object) != kind.stored().api_version())
}

/// Converts custom resources in place to the version of `kind`.
pub(crate) async fn convert(
    egress: &Egress,
    kind: &Kind,
    objects: &mut [Value],
) -> Result<(), Status> {
    let desired_version = kind.api_version();
    let mut others: Vec<&mut Value> = objects
        .iter_mut()
        .filter(|object| meta::api_version(object) != desired_version)
        .collect();
    if let Some(webhook) = kind.conversion_webhook() {
        for batch in others.chunks_mut(MAX_BATCH_SIZE) {
            let from = meta::api_version(batch[0]).to_owned();
            call_webhook(egress, webhook, &desired_version, batch)
                .await
                .map_err(|error| {
                    let message = format!(
                        "conversion webhook for {from}, Kind={} {error}",
                        kind.kind()
                    );
                    Status::new(500, "", message, None)
                })?;
        }
    }
    for object in others {
        kind.convert_from_other_version(object);
    }
    Ok(())
}

/// Converts one batch of custom resources to `desired_version` by calling the CRD's conversion webhook.
async fn call_webhook(
    egress: &Egress,
    webhook: &Value,
    desired_version: &str,
    objects: &mut [&mut Value],
) -> Result<(), ConversionError> {
    let versions = webhook["conversionReviewVersions"].as_array();
    let version = versions
        .into_iter()
        .flatten()
        .find_map(|version| {
            version
                .as_str()
                .filter(|name| matches!(*name, "v1" | "v1beta1"))
        })
        .ok_or(ConversionError::NoSupportedVersion)?;
    let uid = crate::request::uid::generate();
    let body = json!({
        "apiVersion": format!("apiextensions.k8s.io/{version}"),
        "kind": REVIEW,
        "request": {"uid": uid, "desiredAPIVersion": desired_version, "objects": objects},
    });
    let mut review = webhook::call(egress, &webhook["clientConfig"], &body).await?;
    let converted = parse_response(&mut review, version, &uid)?;
    let count = converted.len();
    let expected = objects.len();
    if count != expected {
        return Err(ConversionError::WrongCount { count, expected });
    }

    for (index, (object, new)) in objects.iter_mut().zip(converted).enumerate() {
        let new = validate_converted(object, new, desired_version)
            .map_err(|error| ConversionError::InvalidObject { index, error })?;
        **object = new;
    }
    Ok(())
}

/// Validates a ConversionReview response against the request and returns the converted objects.
fn parse_response(
    review: &mut Value,
    version: &str,
    uid: &str,
) -> Result<Vec<Value>, ResponseError> {
    let object_version = meta::api_version(review);
    let kind = meta::kind(review);
    // v1beta1 webhooks may omit `apiVersion`, `kind` and `uid`.
    let strict = version == "v1";
    if strict && (object_version != "apiextensions.k8s.io/v1" || kind != REVIEW) {
        return Err(ResponseError::WrongType {
            api_version: object_version.to_owned(),
            kind: kind.to_owned(),
        });
    }

    let response = review
        .get_mut("response")
        .filter(|response| response.is_object());
    let response = response.ok_or(ResponseError::Absent)?;
    let actual_uid = response["uid"].as_str().unwrap_or("");
    if strict && actual_uid != uid {
        return Err(ResponseError::WrongUid {
            expected: uid.to_owned(),
            actual: actual_uid.to_owned(),
        });
    }

    let text = |field: &str| response["result"][field].as_str().unwrap_or("");
    match (text("status"), text("message")) {
        ("Success", _) => {}
        (status, "") => {
            return Err(ResponseError::UnexplainedFailure {
                status: status.to_owned(),
            });
        }
        (_, message) => {
            return Err(ResponseError::Failure {
                message: message.to_owned(),
            });
        }
    }

    match response["convertedObjects"].take() {
        Value::Array(objects) => Ok(objects),
        _ => Ok(Vec::new()),
    }
}

/// Checks that the webhook did not change the identity of a converted object, and restores the original value of all
/// metadata except labels and annotations.
fn validate_converted(
    old: &Value,
    mut new: Value,
    desired_version: &str,
) -> Result<Value, InvalidObject> {
    let version = meta::api_version(&new);
    if version != desired_version {
        return Err(InvalidObject::WrongVersion {
            expected: desired_version.to_owned(),
            actual: version.to_owned(),
        });
    }

    for (field_name, before, after) in [
        ("kind", meta::kind(old), meta::kind(&new)),
        ("name", meta::name(old), meta::name(&new)),
        ("namespace", meta::namespace(old), meta::namespace(&new)),
        ("UID", meta::uid(old), meta::uid(&new)),
    ] {
        if before != after {
            return Err(InvalidObject::ChangedIdentity {
                field: field_name,
                before: before.to_owned(),
                after: after.to_owned(),
            });
        }
    }

    let mut metadata = old["metadata"].clone();
    for field in MUTABLE_METADATA {
        let entries = meta::metadata_mut(&mut new).remove(field);
        let map = meta::map_mut(&mut metadata);
        match entries {
            None | Some(Value::Null) => {
                map.remove(field);
            }
            Some(Value::Object(entries)) if entries.values().all(Value::is_string) => {
                map.insert(field.to_owned(), Value::Object(entries));
            }
            _ => return Err(InvalidObject::InvalidMetadata { field }),
        }
    }
    new["metadata"] = metadata;
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conversion_review(response: Value) -> Value {
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "ConversionReview", "response": response})
    }

    #[test]
    fn response_must_match_request() {
        let objects = json!([{"kind": "Tab"}]);
        let valid =
            json!({"uid": "u", "result": {"status": "Success"}, "convertedObjects": objects});
        assert_eq!(
            parse_response(&mut conversion_review(valid.clone()), "v1", "u")
                .unwrap()
                .len(),
            1
        );
        let other = parse_response(&mut conversion_review(valid.clone()), "v1", "x")
            .unwrap_err()
            .to_string();
        assert_eq!(other, "expected response.uid=\"x\", got \"u\"");
        let old =
            json!({"response": {"result": {"status": "Success"}, "convertedObjects": objects}});
        assert_eq!(
            parse_response(&mut old.clone(), "v1beta1", "x")
                .unwrap()
                .len(),
            1
        );
        assert!(parse_response(&mut old.clone(), "v1", "x").is_err());
        let failure = json!({"uid": "u", "result": {"status": "Failure", "message": "no"}});
        assert_eq!(
            parse_response(&mut conversion_review(failure), "v1", "u")
                .unwrap_err()
                .to_string(),
            "no"
        );
    }

    #[test]
    fn conversion_preserves_object_identity() {
        let old = json!({"apiVersion": "e/v1", "kind": "Tab", "metadata": {"name": "a", "uid": "u", "generation": 3,
            "labels": {"x": "y"}}, "spec": {"one": 1}});
        let new = |change: fn(&mut Value)| {
            let mut new = json!({"apiVersion": "e/v2", "kind": "Tab", "metadata": {"name": "a", "uid": "u",
                "generation": 9, "annotations": {"was": "v1"}}, "spec": {"two": 1}});
            change(&mut new);
            validate_converted(&old, new, "e/v2")
        };
        let taken = new(|_| {}).unwrap();
        assert_eq!(taken["spec"], json!({"two": 1}));
        assert_eq!(
            taken["metadata"],
            json!({"name": "a", "uid": "u", "generation": 3, "annotations": {"was": "v1"}})
        );
        assert_eq!(
            new(|object| object["metadata"]["name"] = json!("b"))
                .unwrap_err()
                .to_string(),
            "must have the same name: a != b"
        );
        assert!(new(|object| object["apiVersion"] = json!("e/v3")).is_err());
        assert!(new(|object| object["metadata"]["labels"] = json!({"a": 1})).is_err());
    }
}
