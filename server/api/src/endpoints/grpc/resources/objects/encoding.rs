//! Converts between JSON and Kubernetes' protobuf messages in a `google.protobuf.Any`.

use std::sync::LazyLock;

use bytes::Bytes;
use prost::Message;
use trireme_model::kinds::Kinds;
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_proto::v2::object::Content;
use trireme_proto::{v1, v2};
use trireme_rules::protobuf;

use crate::request::{body, offload};

const ENVELOPE_MAGIC: &[u8] = b"k8s\0";

/// Kubernetes' `runtime.Unknown`, in which [`protobuf`] wraps an object.
#[derive(Message)]
struct Envelope {
    #[prost(message, tag = "1")]
    type_meta: Option<TypeMeta>,
    #[prost(bytes, tag = "2")]
    raw: Vec<u8>,
}

#[derive(Clone, Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// The kinds that have a message, and its full name.
static MESSAGES: LazyLock<Vec<(TypeMeta, String)>> = LazyLock::new(|| {
    let entry = |api_version: &str, kind: &str, name: &str| {
        (
            TypeMeta {
                api_version: api_version.into(),
                kind: kind.into(),
            },
            name.replacen("io.k8s.", "k8s.io.", 1).replace('-', "_"),
        )
    };
    let of_subresources = [
        entry("autoscaling/v1", "Scale", "io.k8s.api.autoscaling.v1.Scale"),
        entry("policy/v1", "Eviction", "io.k8s.api.policy.v1.Eviction"),
        entry(
            "authentication.k8s.io/v1",
            "TokenRequest",
            "io.k8s.api.authentication.v1.TokenRequest",
        ),
        entry(
            "v1",
            "Status",
            "io.k8s.apimachinery.pkg.apis.meta.v1.Status",
        ),
    ];
    let kinds = Kinds::built_in();
    kinds
        .all()
        .iter()
        .filter(|kind| !kind.is_custom())
        .map(|kind| entry(&kind.api_version(), kind.kind(), &kind.openapi_name()))
        .chain(of_subresources)
        .collect()
});

pub fn type_url(api_version: &str, kind: &str) -> Option<String> {
    MESSAGES
        .iter()
        .find(|message| message.0.kind == kind && message.0.api_version == api_version)
        .map(|message| format!("type.googleapis.com/{}", message.1))
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("failed to encode an object: {error}"))
}

pub async fn parse(object: &v1::Object) -> Result<Value, Status> {
    offload::if_large(object.json.len()).await;
    meta::read_whole(&object.json).map_err(internal)
}

pub async fn encode(object: v1::Object, as_json: bool) -> Result<v2::Object, Status> {
    match as_json {
        true => Ok(v2::Object {
            content: Some(Content::Json(object.json)),
        }),
        false => encode_value(&parse(&object).await?, false),
    }
}

pub fn encode_value(object: &Value, as_json: bool) -> Result<v2::Object, Status> {
    let content = match type_url(meta::api_version(object), meta::kind(object)).filter(|_| !as_json)
    {
        None => Content::Json(object.to_string().into()),
        Some(type_url) => {
            let wrapped = protobuf::encode(object).map_err(internal)?;
            Content::Typed(prost_types::Any {
                type_url,
                value: Envelope::decode(&wrapped[ENVELOPE_MAGIC.len()..])
                    .map_err(internal)?
                    .raw,
            })
        }
    };
    Ok(v2::Object {
        content: Some(content),
    })
}

/// Returns an object, parsed and as JSON text.
pub async fn decode(object: Option<v2::Object>) -> Result<(Value, Bytes), Status> {
    match object
        .and_then(|object| object.content)
        .ok_or_else(|| Status::bad_request("object: Required value"))?
    {
        Content::Json(json) => {
            body::offload_if_expensive(&json).await;
            Ok((body::decode_json(&json)?.object, json))
        }
        Content::Typed(any) => {
            offload::if_large(any.value.len()).await;
            let name = any.type_url.rsplit('/').next().unwrap_or_default();
            let known = MESSAGES
                .iter()
                .find(|message| message.1 == name)
                .ok_or_else(|| {
                    Status::bad_request(format!(
                        "{name:?} is not the message of a built-in kind; send other kinds as JSON"
                    ))
                })?;
            let envelope = Envelope {
                type_meta: Some(known.0.clone()),
                raw: any.value,
            }
            .encode_to_vec();
            let object = protobuf::decode(&[ENVELOPE_MAGIC, &envelope].concat())
                .map_err(|error| Status::bad_request(format!("invalid {name}: {error}")))?;
            let json = object.to_string().into();
            Ok((object, json))
        }
    }
}
