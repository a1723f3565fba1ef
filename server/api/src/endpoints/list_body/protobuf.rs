//! Encodes a large list as one protobuf message, for the Kubernetes protobuf encoding and for unary gRPC replies.
//!
//! These formats put the message's length before its content. The list is therefore encoded twice at the same revision:
//! first to measure it, and then to send it.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use serde_json::Value;
use trireme_model::status::Status;
use trireme_rules::protobuf;

use super::text::{JsonEncoder, Rendering};
use super::{ChunkEncoder, encode};
use crate::endpoints::streaming::Parts;
use crate::registry::verb::list::{Cursor, Listing};
use crate::request::respond::{self, BodyError, Shape};

/// The number of the `raw` field of `runtime.Unknown`, the envelope of the Kubernetes protobuf encoding.
const ENVELOPE_RAW: u8 = 2;
/// Length of the magic number `k8s\0`, which precedes the envelope.
const MAGIC_BYTES: usize = 4;
/// Field numbers of `trireme.v1.ListReply`.
const REPLY_RESOURCE_VERSION: u8 = 1;
const REPLY_CONTINUE: u8 = 2;
const REPLY_ITEMS: u8 = 3;
/// The number of the `json` field of `trireme.v1.Object`.
const OBJECT_JSON: u8 = 1;

/// Encodes a list in the Kubernetes protobuf encoding.
pub(super) async fn kubernetes_list(cursor: Cursor) -> Result<Parts, Status> {
    let list = Measured::of(cursor, KubernetesItems).await?;
    let empty = Envelope::of(&parse(&list.metadata)?)?;
    let length = empty.raw.len() + list.bytes;
    let head = [empty.head, field_header(ENVELOPE_RAW, length), empty.raw].concat();
    Ok(list.between(head, empty.tail))
}

/// Encodes a list as a gRPC message of type `trireme.v1.ListReply`.
pub(crate) async fn grpc_list(cursor: Cursor) -> Result<Parts, Status> {
    let list = Measured::of(cursor, GrpcItems).await?;
    let revision = list.metadata.revision.to_string();
    let token = &list.metadata.continue_token;
    let fields = [
        field(REPLY_RESOURCE_VERSION, revision.as_bytes()),
        field(REPLY_CONTINUE, token.as_bytes()),
    ];
    list.grpc_message(&fields.concat())
}

/// Encodes a list as a gRPC message of type `trireme.v1.Object` that holds a Table.
pub(crate) async fn grpc_table(cursor: Cursor, include: &str) -> Result<Parts, Status> {
    let rendering = Rendering::new(Shape::Table, false, include);
    let encoder = JsonEncoder::new(rendering, cursor.is_paginated(), false);
    let table = Measured::of(cursor, encoder).await?;
    let header = field_header(OBJECT_JSON, table.bytes);
    table.grpc_message(&header)
}

/// An encoded list whose length is known.
struct Measured {
    parts: Parts,
    bytes: usize,
    /// The list's final metadata, without any items.
    metadata: Listing,
}

impl Measured {
    async fn of(mut cursor: Cursor, mut encoder: impl ChunkEncoder) -> Result<Measured, Status> {
        let parts = encode(cursor.clone(), encoder.clone());
        let mut bytes = 0;
        loop {
            let chunk = cursor.next_chunk().await?;
            let metadata = chunk.without_items();
            let frames = encoder.encode_frames(chunk, cursor.is_done())?;
            bytes += frames.iter().map(Bytes::len).sum::<usize>();
            if cursor.is_done() {
                return Ok(Measured {
                    parts,
                    bytes,
                    metadata,
                });
            }
        }
    }

    /// Returns a length-prefixed gRPC message that consists of `head` and the list.
    fn grpc_message(self, head: &[u8]) -> Result<Parts, Status> {
        let length = u32::try_from(head.len() + self.bytes).map_err(|_| {
            let message = "the reply exceeds gRPC's message size limit of 4 GiB; list the objects with a limit";
            Status::new(413, "RequestEntityTooLarge", message, None)
        })?;
        let uncompressed = [0u8];
        let head = [&uncompressed[..], &length.to_be_bytes(), head].concat();
        Ok(self.between(head, Vec::new()))
    }

    /// Returns `head`, the list and `tail`. The stream fails if the list does not have the measured length, which can
    /// happen if a conversion webhook returns different results for the same object.
    fn between(self, head: Vec<u8>, tail: Vec<u8>) -> Parts {
        let list = stream::try_unfold((self.parts, self.bytes), |(mut parts, left)| async move {
            match parts.next().await.transpose()? {
                None if left == 0 => Ok(None),
                Some(part) if part.len() <= left => {
                    let left = left - part.len();
                    Ok(Some((part, (parts, left))))
                }
                _ => Err(BodyError::from(
                    "the size of a list changed between measuring and sending it; check that the conversion webhook \
                     of its CRD is deterministic",
                )),
            }
        });
        let part = |bytes: Vec<u8>| stream::iter([Ok(Bytes::from(bytes))]);
        part(head).chain(list).chain(part(tail)).boxed()
    }
}

/// Encodes objects as the `items` field of a `trireme.v1.ListReply`.
#[derive(Clone)]
struct GrpcItems;

impl ChunkEncoder for GrpcItems {
    fn encode(&mut self, chunk: &Listing, _: bool) -> Result<Vec<u8>, Status> {
        let mut items = Vec::new();
        for item in &chunk.items {
            let object = field(OBJECT_JSON, &item.to_json());
            items.extend(field_header(REPLY_ITEMS, object.len()));
            items.extend(object);
        }
        Ok(items)
    }
}

/// Encodes objects as the `items` field of a Kubernetes list message, such as `PodList`.
#[derive(Clone)]
struct KubernetesItems;

impl ChunkEncoder for KubernetesItems {
    fn encode(&mut self, chunk: &Listing, _: bool) -> Result<Vec<u8>, Status> {
        let mut list = parse(chunk)?;
        list["metadata"] = Value::Null;
        Ok(Envelope::of(&list)?.raw)
    }
}

fn parse(chunk: &Listing) -> Result<Value, Status> {
    serde_json::from_slice(&chunk.to_json()).map_err(|error| {
        Status::internal(format!("failed to parse a stored object as JSON: {error}"))
    })
}

/// An object in the Kubernetes protobuf encoding, split around the envelope's `raw` field, which holds the object.
struct Envelope {
    head: Vec<u8>,
    raw: Vec<u8>,
    tail: Vec<u8>,
}

impl Envelope {
    /// Encodes an object. Fails with 406 Not Acceptable if its kind has no protobuf encoding, like a custom resource.
    fn of(object: &Value) -> Result<Envelope, Status> {
        let encoded = protobuf::encode(object).ok();
        let envelope = encoded.and_then(|encoded| {
            let (_type_meta, rest) = split_field(encoded.get(MAGIC_BYTES..)?)?;
            let (raw, tail) = split_field(rest)?;
            Some(Envelope {
                head: encoded[..encoded.len() - rest.len()].to_vec(),
                raw: raw.to_vec(),
                tail: tail.to_vec(),
            })
        });
        envelope.ok_or_else(respond::not_acceptable)
    }
}

/// Encodes the tag and length of a length-delimited protobuf field. `number` must be less than 16.
fn field_header(number: u8, mut length: usize) -> Vec<u8> {
    let mut header = vec![number << 3 | 2];
    while length >= 0x80 {
        header.push(length as u8 | 0x80);
        length >>= 7;
    }
    header.push(length as u8);
    header
}

fn field(number: u8, content: &[u8]) -> Vec<u8> {
    [&field_header(number, content.len()), content].concat()
}

/// Splits off a length-delimited protobuf field with a one-byte tag. Returns its content and the bytes after it.
fn split_field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let after_tag = bytes.get(1..)?;
    let last = after_tag.iter().position(|byte| byte & 0x80 == 0)?;
    let (varint, rest) = after_tag.split_at(last + 1);
    let digits = varint.iter().rev().map(|byte| usize::from(byte & 0x7f));
    rest.split_at_checked(digits.fold(0, |length, digit| length << 7 | digit))
}
