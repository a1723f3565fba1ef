//! The Kubernetes protobuf encoding, which typed Go clients and parts of kubectl use.
//!
//! A body is the four bytes `k8s\0` followed by a `runtime.Unknown` message that holds the apiVersion, the kind and the
//! encoded object. Encoding and decoding are driven by the type table in [`trireme_model::schema::tree`].

mod decode;
mod encode;
mod error;
pub(crate) mod wire;

use serde_json::{Map, Value};
use trireme_model::kinds::Kinds;
use trireme_model::schema::tree::tree;

use error::CodecError;

/// Media type of the Kubernetes protobuf encoding.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

const MAGIC: &[u8; 4] = b"k8s\0";

/// Maximum message nesting depth. Only CRD schemas can reach this depth, because they may be nested as deeply as the
/// JSON parser allows.
const MAX_DEPTH: usize = 128;

/// The reason that an object cannot be decoded from or encoded as protobuf.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("provided data does not appear to be a protobuf message")]
    NotAnEnvelope,
    #[error("no kind {kind:?} is registered for version {api_version:?}")]
    UnknownKind { api_version: String, kind: String },
    #[error("{0}")]
    Malformed(String),
}

impl From<CodecError> for Error {
    fn from(error: CodecError) -> Error {
        Error::Malformed(error.to_string())
    }
}

/// Returns true if the bytes start with the protobuf envelope's magic number.
pub fn is_envelope(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

/// Decodes a Kubernetes protobuf body (`k8s\0` followed by `runtime.Unknown`) into a JSON object that includes
/// `apiVersion` and `kind`.
pub fn decode(bytes: &[u8]) -> Result<Value, Error> {
    decode_with_default(bytes, "", "")
}

/// Like [`decode`], with the `apiVersion` and the `kind` to assume where the envelope has none.
pub fn decode_with_default(bytes: &[u8], api_version: &str, kind: &str) -> Result<Value, Error> {
    let body = bytes.strip_prefix(MAGIC).ok_or(Error::NotAnEnvelope)?;
    let mut envelope = Envelope::read(body)?;
    if envelope.api_version.is_empty() {
        envelope.api_version = api_version.to_owned();
    }
    if envelope.kind.is_empty() {
        envelope.kind = kind.to_owned();
    }

    if envelope.content_type.starts_with("application/json") {
        return serde_json::from_slice(envelope.raw)
            .map_err(|error| Error::Malformed(error.to_string()));
    }
    let unknown = || Error::UnknownKind {
        api_version: envelope.api_version.clone(),
        kind: envelope.kind.clone(),
    };
    let mut object = match find(&envelope.api_version, &envelope.kind).ok_or_else(unknown)? {
        MessageType::Object(index) => decode::message(index, envelope.raw, MAX_DEPTH)?,
        MessageType::List(index) => decode::list(index, envelope.raw)?,
    };
    object.insert("apiVersion".to_owned(), envelope.api_version.into());
    object.insert("kind".to_owned(), envelope.kind.into());
    Ok(Value::Object(object))
}

/// Encodes an object or a list. Supports the same kinds as [`decode`].
pub fn encode(object: &Value) -> Result<Vec<u8>, Error> {
    let api_version = trireme_model::meta::api_version(object);
    let kind = trireme_model::meta::kind(object);
    let empty = Map::new();
    let map = object.as_object().unwrap_or(&empty);
    let raw = match find(api_version, kind) {
        Some(MessageType::Object(index)) => encode::message(index, map)?,
        Some(MessageType::List(index)) => encode::list(index, map)?,
        None => {
            return Err(Error::UnknownKind {
                api_version: api_version.to_owned(),
                kind: kind.to_owned(),
            });
        }
    };
    let mut meta = Vec::new();
    wire::put_bytes(&mut meta, 1, api_version.as_bytes());
    wire::put_bytes(&mut meta, 2, kind.as_bytes());
    let mut bytes = MAGIC.to_vec();
    wire::put_bytes(&mut bytes, 1, &meta);
    wire::put_bytes(&mut bytes, 2, &raw);
    wire::put_bytes(&mut bytes, 3, b"");
    wire::put_bytes(&mut bytes, 4, b"");
    Ok(bytes)
}

/// Encodes a watch event, prefixed with its four-byte length.
pub fn encode_event(event: &Value) -> Result<Vec<u8>, Error> {
    let mut object = Vec::new();
    let mut message = Vec::new();
    wire::put_bytes(&mut object, 1, &encode(&event["object"])?);
    wire::put_bytes(
        &mut message,
        1,
        event["type"].as_str().unwrap_or("").as_bytes(),
    );
    wire::put_bytes(&mut message, 2, &object);
    let length =
        u32::try_from(message.len()).map_err(|error| Error::Malformed(error.to_string()))?;
    Ok([length.to_be_bytes().as_slice(), message.as_slice()].concat())
}

enum MessageType {
    Object(usize),
    /// A list message, such as `PodList`. The value is the index of the item type in the table of built-in types.
    List(usize),
}

/// Looks up the message type for an apiVersion and kind.
fn find(api_version: &str, kind: &str) -> Option<MessageType> {
    // Only built-in kinds support protobuf.
    let kinds = Kinds::built_in();
    let find_kind = |kind: &str| {
        kinds
            .find_kind(api_version, kind)
            .filter(|row| !row.is_custom())
    };
    let definition = if let Some(row) = find_kind(kind) {
        row.openapi_name()
    } else if let Some(row) = kind.strip_suffix("List").and_then(find_kind) {
        return tree().index(&row.openapi_name()).map(MessageType::List);
    } else {
        match (api_version, kind) {
            ("policy/v1" | "policy/v1beta1", "Eviction") => {
                "io.k8s.api.policy.v1.Eviction".to_owned()
            }
            ("autoscaling/v1", "Scale") => "io.k8s.api.autoscaling.v1.Scale".to_owned(),
            ("authentication.k8s.io/v1", "TokenRequest") => {
                "io.k8s.api.authentication.v1.TokenRequest".to_owned()
            }
            // Every API group registers `Status` and the options kinds under its own version, so any `apiVersion` is
            // accepted for them.
            (
                _,
                "DeleteOptions" | "CreateOptions" | "UpdateOptions" | "PatchOptions" | "Status",
            ) => {
                format!("io.k8s.apimachinery.pkg.apis.meta.v1.{kind}")
            }
            _ => return None,
        }
    };
    tree().index(&definition).map(MessageType::Object)
}

/// The `runtime.Unknown` envelope around an encoded object.
struct Envelope<'a> {
    api_version: String,
    kind: String,
    raw: &'a [u8],
    content_type: String,
}

impl<'a> Envelope<'a> {
    fn read(bytes: &'a [u8]) -> Result<Envelope<'a>, CodecError> {
        let mut envelope = Envelope {
            api_version: String::new(),
            kind: String::new(),
            raw: &[],
            content_type: String::new(),
        };
        for field in wire::fields(bytes) {
            let (number, value) = field?;
            match number {
                1 => {
                    for field in wire::fields(value.bytes()?) {
                        match field? {
                            (1, value) => envelope.api_version = value.text()?,
                            (2, value) => envelope.kind = value.text()?,
                            _ => {}
                        }
                    }
                }
                2 => envelope.raw = value.bytes()?,
                4 => envelope.content_type = value.text()?,
                _ => {}
            }
        }
        Ok(envelope)
    }
}
