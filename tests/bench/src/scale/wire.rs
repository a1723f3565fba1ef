//! Watch events in JSON and in Kubernetes' protobuf encoding, with the few fields that the benchmark reads.
//!
//! The field numbers are those of `generated.proto` in `k8s.io/api` and `k8s.io/apimachinery`.

use std::io::BufRead;

use anyhow::Context as _;
use prost::Message;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::release::client::JSON;

/// Precedes each object in the protobuf encoding.
const PROTOBUF_MAGIC: &[u8] = b"k8s\0";
/// Size of the big-endian length that precedes each event in the protobuf encoding.
const LENGTH_BYTES: usize = 4;

/// The encoding of responses.
#[derive(Clone, Copy)]
pub enum Encoding {
    Json,
    Protobuf,
}

impl Encoding {
    pub fn accept_header(self) -> &'static str {
        match self {
            Encoding::Json => JSON,
            Encoding::Protobuf => "application/vnd.kubernetes.protobuf,application/json",
        }
    }

    /// Returns the first event of a watch's body, or `None` if it is incomplete.
    pub fn first_event(self, body: &[u8]) -> Option<&[u8]> {
        match self {
            Encoding::Json => {
                let mut reader = body;
                let length = reader.skip_until(b'\n').ok()?;
                Some(&body[..length]).filter(|line| line.ends_with(b"\n"))
            }
            Encoding::Protobuf => {
                let length = u32::from_be_bytes(*body.first_chunk()?);
                body.get(..LENGTH_BYTES + length as usize)
            }
        }
    }

    /// Decodes an event that [`first_event`](Self::first_event) has returned.
    pub fn decode<T>(self, event: &[u8]) -> anyhow::Result<Event<T>>
    where
        T: DeserializeOwned + Message + Default,
    {
        match self {
            Encoding::Json => Ok(serde_json::from_slice(event)?),
            Encoding::Protobuf => decode_protobuf(event),
        }
    }
}

fn decode_protobuf<T: Message + Default>(event: &[u8]) -> anyhow::Result<Event<T>> {
    let message = event.get(LENGTH_BYTES..).unwrap_or_default();
    let event = WatchEvent::decode(message)?;
    if event.r#type == "ERROR" {
        // The object is a Status, whose fields do not match those of `T`.
        return Ok(Event {
            r#type: event.r#type,
            object: T::default(),
        });
    }

    let envelope = event.object.raw.strip_prefix(PROTOBUF_MAGIC);
    let envelope = envelope.context("a watch event has no protobuf object")?;
    Ok(Event {
        r#type: event.r#type,
        object: T::decode(&*Unknown::decode(envelope)?.raw)?,
    })
}

#[derive(Message)]
struct WatchEvent {
    #[prost(string, tag = "1")]
    r#type: String,
    #[prost(message, required, tag = "2")]
    object: RawExtension,
}

#[derive(Message)]
struct RawExtension {
    #[prost(bytes = "vec", tag = "1")]
    raw: Vec<u8>,
}

/// `runtime.Unknown`, the envelope of an object.
#[derive(Message)]
struct Unknown {
    #[prost(bytes = "vec", tag = "2")]
    raw: Vec<u8>,
}

#[derive(Deserialize)]
pub struct Event<T> {
    pub r#type: String,
    pub object: T,
}

/// An object of any kind.
#[derive(Deserialize, Message)]
#[serde(default)]
pub struct Object {
    #[prost(message, required, tag = "1")]
    pub metadata: Metadata,
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub namespace: String,
    #[prost(string, tag = "5")]
    pub uid: String,
    #[prost(string, tag = "6")]
    pub resource_version: String,
    #[prost(message, optional, tag = "9")]
    pub deletion_timestamp: Option<IgnoredTime>,
}

/// A timestamp of which only the presence matters.
#[derive(Deserialize, Message)]
#[serde(from = "IgnoredAny")]
pub struct IgnoredTime {}

impl From<IgnoredAny> for IgnoredTime {
    fn from(_: IgnoredAny) -> IgnoredTime {
        IgnoredTime {}
    }
}

#[derive(Deserialize, Message)]
#[serde(default)]
pub struct Pod {
    #[prost(message, required, tag = "1")]
    pub metadata: Metadata,
    #[prost(message, required, tag = "2")]
    pub spec: PodSpec,
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    // Kubernetes' bookmarks have null here.
    #[serde(deserialize_with = "empty_if_null")]
    #[prost(message, repeated, tag = "2")]
    pub containers: Vec<Container>,
    #[prost(message, repeated, tag = "20")]
    pub init_containers: Vec<Container>,
}

fn empty_if_null<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Container>, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub struct Container {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub image: String,
    #[prost(string, tag = "24")]
    pub restart_policy: String,
}
