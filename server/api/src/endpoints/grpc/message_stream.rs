//! Encodes the messages of a streaming gRPC response.
//!
//! tonic keeps a buffer for each stream, which grows to the largest batch that the stream has ever sent. A server has several
//! mostly idle streams for each node. This body frees the memory of each batch once it has been sent.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream::{BoxStream, StreamExt};
use http::HeaderMap;
use http_body::{Body, Frame};
use prost::Message;
use tonic::Status;

/// Messages that are ready are sent together until they reach this size.
const MAX_BATCH_BYTES: usize = 32 << 10;
/// Each message follows a compression flag and its length.
const PREFIX_BYTES: usize = 5;

pub(super) struct MessageStream<M> {
    /// `None` once the stream has ended.
    messages: Option<BoxStream<'static, Result<M, Status>>>,
    /// The final status, until it has been sent.
    status: Option<Box<Status>>,
}

impl<M: Message> MessageStream<M> {
    pub fn new(messages: BoxStream<'static, Result<M, Status>>) -> MessageStream<M> {
        MessageStream {
            messages: Some(messages),
            status: None,
        }
    }

    /// Returns the encoded messages that are ready, if there are any.
    fn poll_batch(&mut self, context: &mut Context<'_>) -> Result<Bytes, Status> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while bytes < MAX_BATCH_BYTES
            && let Some(messages) = &mut self.messages
            && let Poll::Ready(next) = messages.poll_next_unpin(context)
        {
            match next.unwrap_or_else(|| Err(Status::ok(""))) {
                Ok(message) => {
                    bytes += PREFIX_BYTES + message.encoded_len();
                    batch.push(message);
                }
                Err(status) => {
                    self.messages = None;
                    self.status = Some(Box::new(status));
                }
            }
        }

        let mut buffer = BytesMut::with_capacity(bytes);
        for message in batch {
            let length = u32::try_from(message.encoded_len())
                .map_err(|_| Status::resource_exhausted("a message exceeds 4 GiB"))?;
            buffer.put_u8(0);
            buffer.put_u32(length);
            let encoded = message.encode(&mut buffer);
            encoded.map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(buffer.freeze())
    }
}

impl<M: Message> Body for MessageStream<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let batch = self.poll_batch(context)?;
        if !batch.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(batch))));
        }
        if self.messages.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(self.status.take().map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers)?;
            Ok(Frame::trailers(trailers))
        }))
    }
}
