//! Requests with a JSON body.

use bytes::Bytes;
use http::Request;
use http::header::CONTENT_TYPE;
use http::request::Builder;
use http_body_util::Full;
use serde_json::Value;

use crate::error::Error;

/// Serializes `value` as a request body. Without a value, the body is empty.
pub fn json_body(value: Option<&Value>) -> Full<Bytes> {
    let text = value.map(Value::to_string).unwrap_or_default();
    Full::new(Bytes::from(text))
}

/// Completes `request` with a `Content-Type` header and the [`json_body`] of `value`.
pub fn json_request(
    request: Builder,
    content_type: &str,
    value: Option<&Value>,
) -> Result<Request<Full<Bytes>>, Error> {
    let request = request.header(CONTENT_TYPE, content_type);
    Ok(request.body(json_body(value))?)
}
