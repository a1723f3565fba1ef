//! Reading and decoding responses.

use std::borrow::Cow;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use serde_json::Value;

use crate::error::Error;

/// The value of `max_bytes` that accepts a body of any size.
pub const NO_LIMIT: usize = usize::MAX;

/// Reads `body` to its end, and fails if it exceeds `max_bytes`.
pub async fn read_body(body: Incoming, max_bytes: usize) -> Result<Bytes, Error> {
    match Limited::new(body, max_bytes).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        // `Limited` returns either the error of the body or its own.
        Err(error) => match error.downcast::<hyper::Error>() {
            Ok(error) => Err(Error::Http(*error)),
            Err(_) => Err(Error::ResponseTooLarge),
        },
    }
}

/// A response whose body has been read completely.
pub struct BufferedResponse {
    pub status: StatusCode,
    pub body: Bytes,
}

impl BufferedResponse {
    /// Reads the body of `response`, and fails if it exceeds `max_bytes`.
    pub async fn read(response: Response<Incoming>, max_bytes: usize) -> Result<Self, Error> {
        let status = response.status();
        let body = read_body(response.into_body(), max_bytes).await?;
        Ok(BufferedResponse { status, body })
    }

    /// Returns the body as text, with invalid UTF-8 replaced.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.body)
    }

    /// Decodes the body. Returns null if the body is not JSON, as with a proxy's error page, whose status code is still
    /// meaningful.
    pub fn json_or_null(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Returns the message of the body, if the body is a Kubernetes `Status`.
    pub fn status_message(&self) -> Option<String> {
        self.json_or_null()["message"].as_str().map(str::to_owned)
    }
}
