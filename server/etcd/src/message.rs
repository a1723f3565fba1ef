//! Encoded protobuf messages, which the gRPC and JSON protocols exchange with the handlers.

use bytes::{BufMut, Bytes};
use futures_util::stream::LocalBoxStream;
use prost::Message;
use trireme_state::etcd::Error;

use crate::Result;
use crate::limits::Reservation;

/// The size of the compression flag and the length that precede each gRPC message.
pub const PREFIX_BYTES: usize = 5;
/// The value of the compression flag for a message that is not compressed.
pub const UNCOMPRESSED: u8 = 0;

/// The encoded messages of a call. Responses have the gRPC prefix, and requests do not.
pub type MessageStream = LocalBoxStream<'static, Result<Bytes>>;

/// A response message whose header has not been added yet.
pub struct RpcResponse {
    /// The store revision that the header will report.
    pub revision: i64,
    /// The encoded fields other than the header.
    pub body: Bytes,
    /// The memory that was reserved before the body was built. Only a large read has it.
    pub memory: Option<Reservation>,
}

impl RpcResponse {
    /// Encodes a message, whose own `header` field must be unset.
    pub fn new(revision: i64, message: impl Message) -> RpcResponse {
        RpcResponse::encoded(revision, message.encode_to_vec().into())
    }

    /// Returns a response whose fields are already encoded.
    pub fn encoded(revision: i64, body: Bytes) -> RpcResponse {
        RpcResponse {
            revision,
            body,
            memory: None,
        }
    }

    /// Returns a response that has no field other than its header.
    pub fn header_only(revision: i64) -> RpcResponse {
        RpcResponse::encoded(revision, Bytes::new())
    }

    /// Decodes the body as a message of type `M`.
    pub fn decode<M: Message + Default>(&self) -> Result<M> {
        decode(self.body.clone())
    }
}

/// Decodes a message that has no gRPC prefix.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M> {
    M::decode(message).map_err(|_| Error::MALFORMED)
}

/// Returns the gRPC frame of the message that consists of the fields of `header` and the encoded fields in `body`.
pub fn frame(header: &impl Message, body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(PREFIX_BYTES + header.encoded_len() + body.len());
    write_frame_start(header, body.len(), &mut frame);
    frame.put_slice(body);
    frame
}

/// Like [`frame`], but reuses the buffer of the body.
pub fn frame_in_place(header: &impl Message, mut body: Vec<u8>) -> Vec<u8> {
    let mut start = Vec::new();
    write_frame_start(header, body.len(), &mut start);
    body.reserve_exact(start.len());
    body.splice(..0, start);
    body
}

fn write_frame_start(header: &impl Message, body_bytes: usize, frame: &mut Vec<u8>) {
    frame.put_u8(UNCOMPRESSED);
    frame.put_u32((header.encoded_len() + body_bytes) as u32);
    header.encode_raw(frame);
}
