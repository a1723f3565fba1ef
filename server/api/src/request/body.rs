//! Request bodies: JSON, YAML and Kubernetes' protobuf envelope.

use bytes::Bytes;
use http::{HeaderMap, header};
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_model::{Value, complexity, manifest, schema};
use trireme_rules::protobuf;

use crate::request::offload;

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const ACCEPTED: &[&str] = &["application/json", "application/yaml", PROTOBUF];

/// The media types accepted for custom resources, which have no protobuf encoding.
const CUSTOM_RESOURCE_TYPES: &[&str] = &["application/json", "application/yaml"];

/// A decoded body that has not been checked against its kind's schema yet.
pub(crate) struct Decoded {
    pub object: Value,
    /// Problems found during parsing, such as duplicate keys. Strict field validation reports them.
    pub duplicates: Vec<String>,
}

impl Decoded {
    fn new(object: Value, duplicates: Vec<String>) -> Result<Decoded, Status> {
        complexity::check(&object)?;
        Ok(Decoded { object, duplicates })
    }
}

/// Moves the request off the runtime if the body is large, or may contain YAML aliases that expand to a large object.
pub(crate) async fn offload_if_expensive(body: &[u8]) {
    let may_have_aliases =
        || !protobuf::is_envelope(body) && body.contains(&b'*') && body.contains(&b'&');
    if body.len() >= offload::MIN_BYTES || may_have_aliases() {
        offload::leave_runtime().await;
    }
}

/// Returns the lower-case media type without parameters. Defaults to JSON.
pub(crate) fn media_type(headers: &HeaderMap) -> String {
    let text = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("");
    let text = text
        .split(';')
        .next()
        .unwrap_or("")
        .trim()
        .to_ascii_lowercase();
    if text.is_empty() {
        "application/json".to_owned()
    } else {
        text
    }
}

/// Decodes the body of a write, accepting only the media types that the kind supports.
pub(crate) fn decode_for_kind(
    kind: &Kind,
    headers: &HeaderMap,
    body: &Bytes,
) -> Result<Decoded, Status> {
    let binary = protobuf::is_envelope(body) || media_type(headers) == PROTOBUF;
    if kind.is_from_crd() && binary {
        return Err(Status::unsupported_media_type(CUSTOM_RESOURCE_TYPES));
    }
    decode(headers, body)
}

pub(crate) fn decode(headers: &HeaderMap, body: &Bytes) -> Result<Decoded, Status> {
    let media_type = media_type(headers);
    if protobuf::is_envelope(body) {
        return decode_protobuf(body);
    }
    match media_type.as_str() {
        "application/json" => decode_json(body),
        "application/yaml" => decode_yaml(body),
        PROTOBUF => decode_protobuf(body),
        _ => Err(Status::unsupported_media_type(ACCEPTED)),
    }
}

pub(crate) fn decode_json(body: &[u8]) -> Result<Decoded, Status> {
    let (object, duplicates) = schema::parse_json(body)?;
    Decoded::new(object, duplicates)
}

pub(crate) fn decode_yaml(body: &[u8]) -> Result<Decoded, Status> {
    let document = manifest::parse_body(body)?;
    Decoded::new(document.value, document.duplicates)
}

fn decode_protobuf(body: &[u8]) -> Result<Decoded, Status> {
    let object = protobuf::decode(body).map_err(|error| Status::bad_request(error.to_string()))?;
    Decoded::new(object, Vec::new())
}
