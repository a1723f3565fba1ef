//! HTTP/1.1 body decoder.

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use super::chunk::{self, Chunked, Padding};

/// The reason that a body could not be read.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum BodyError {
    /// The chunked encoding is invalid.
    #[error("{0}")]
    Chunk(&'static str),
    /// The connection closed in the middle of the body.
    #[error("the connection closed before the body was complete")]
    Truncated,
    /// The connection failed.
    #[error("connection error: {0}")]
    Connection(std::io::ErrorKind),
    /// The stream was reset (HTTP/2).
    #[error("the stream was reset: {0}")]
    Reset(String),
    /// The body is longer or shorter than its `Content-Length`.
    #[error("the body length does not match Content-Length")]
    Length,
    /// The body of a gRPC-Web text request is not valid base64.
    #[error("the body is not valid base64")]
    Base64,
    /// The request that this body belongs to was cancelled.
    #[error("cancelled")]
    Cancelled,
}

/// The result of one decoding step.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// A chunk of the body.
    Data(Bytes),
    /// More bytes are needed.
    More,
    /// The body is complete.
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Length(u64),
    Chunked(Chunked, Padding),
    UntilClose,
    Done,
}

/// Decoder for one message body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decoder(Kind);

impl Decoder {
    /// Creates a decoder for a body of `length` bytes.
    #[must_use]
    #[inline]
    pub fn length(length: u64) -> Self {
        Self(if length == 0 {
            Kind::Done
        } else {
            Kind::Length(length)
        })
    }

    /// Creates a decoder for a chunked body.
    #[must_use]
    pub fn chunked() -> Self {
        Self(Kind::Chunked(Chunked::Size, Padding::Rejected))
    }

    /// Creates a decoder for the chunked body of a response, whose chunk sizes may be padded.
    pub(super) fn chunked_response() -> Self {
        Self(Kind::Chunked(Chunked::Size, Padding::Allowed))
    }

    /// Creates a decoder for a body that is delimited by connection close.
    #[must_use]
    pub fn until_close() -> Self {
        Self(Kind::UntilClose)
    }

    /// Returns true if the body is complete.
    #[must_use]
    #[inline]
    pub fn is_done(&self) -> bool {
        self.0 == Kind::Done
    }

    /// Returns true if the body is delimited by connection close.
    #[must_use]
    pub fn ends_with_connection(&self) -> bool {
        self.0 == Kind::UntilClose
    }

    /// Returns the number of bytes remaining, if known.
    #[must_use]
    #[inline]
    pub fn remaining(&self) -> Option<u64> {
        match self.0 {
            Kind::Length(left) => Some(left),
            Kind::Done => Some(0),
            Kind::Chunked(..) | Kind::UntilClose => None,
        }
    }

    /// Decodes the next chunk from `buffer`.
    ///
    /// # Errors
    /// Fails if the encoding is invalid. The connection must then be closed.
    pub fn step(&mut self, buffer: &mut BytesMut) -> Result<Step, BodyError> {
        match self.0 {
            Kind::Done => Ok(Step::End),
            Kind::Length(left) => {
                if buffer.is_empty() {
                    return Ok(Step::More);
                }
                let take = usize::try_from(left)
                    .unwrap_or(usize::MAX)
                    .min(buffer.len());
                let data = if take == buffer.len() {
                    std::mem::take(buffer).freeze()
                } else {
                    buffer.split_to(take).freeze()
                };
                let left = left - take as u64;
                self.0 = if left == 0 {
                    Kind::Done
                } else {
                    Kind::Length(left)
                };
                Ok(Step::Data(data))
            }
            Kind::Chunked(state, padding) => {
                let (next, step) = chunk::step(state, padding, buffer)?;
                self.0 = if step == Step::End {
                    Kind::Done
                } else {
                    Kind::Chunked(next, padding)
                };
                Ok(step)
            }
            Kind::UntilClose => {
                if buffer.is_empty() {
                    return Ok(Step::More);
                }
                Ok(Step::Data(std::mem::take(buffer).freeze()))
            }
        }
    }
}
