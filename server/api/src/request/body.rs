//! Request bodies: JSON, YAML and Kubernetes' protobuf envelope.

use bytes::Bytes;
use http::{HeaderMap, Request, header};
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::status::Status;
use trireme_model::{Value, complexity, manifest, schema};
use trireme_rules::protobuf;

use crate::request::offload;
use crate::request::route::{self, RequestInfo};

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
pub(crate) fn decode_for_kind(kind: &Kind, request: &Request<Bytes>) -> Result<Decoded, Status> {
    let binary = protobuf::is_envelope(request.body()) || media_type(request.headers()) == PROTOBUF;
    if kind.is_from_crd() && binary {
        return Err(Status::unsupported_media_type(CUSTOM_RESOURCE_TYPES));
    }
    decode(request)
}

pub(crate) fn decode(request: &Request<Bytes>) -> Result<Decoded, Status> {
    let body = request.body();
    let media_type = media_type(request.headers());
    if protobuf::is_envelope(body) {
        return decode_protobuf(request);
    }
    match media_type.as_str() {
        "application/json" => decode_json(body),
        "application/yaml" => decode_yaml(body),
        PROTOBUF => decode_protobuf(request),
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

/// Decodes a protobuf body. Its envelope need not name the type that the endpoint takes, and Cilium's client does not.
fn decode_protobuf(request: &Request<Bytes>) -> Result<Decoded, Status> {
    let segments = route::segments(request.uri().path()).unwrap_or_default();
    let info = RequestInfo::parse(request, &segments);
    let kinds = Kinds::built_in();
    let resource = kinds.find(info.group, info.version, info.resource);
    let own_version = resource
        .map(|kind| kind.api_version().to_string())
        .unwrap_or_default();
    let (api_version, kind) = match (info.verb, info.subresource) {
        ("delete" | "deletecollection", _) => ("v1", "DeleteOptions"),
        (_, "binding") => ("v1", "Binding"),
        (_, "eviction") => ("policy/v1", "Eviction"),
        (_, "scale") => ("autoscaling/v1", "Scale"),
        (_, "token") => ("authentication.k8s.io/v1", "TokenRequest"),
        _ => (own_version.as_str(), resource.map_or("", Kind::kind)),
    };

    let object = protobuf::decode_with_default(request.body(), api_version, kind);
    let object = object.map_err(|error| Status::bad_request(error.to_string()))?;
    Decoded::new(object, Vec::new())
}
