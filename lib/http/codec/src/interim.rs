//! Interim responses, such as 103 (Early Hints), which precede the final response (RFC 9110 §15.2).

use std::rc::Rc;

use http::StatusCode;
use trireme_http_types::headers::Headers;

/// An interim response from an upstream. Status 100 is not reported in this way, because it belongs to the request
/// body; see [`crate::Body::send_continue`].
#[derive(Debug)]
pub struct InterimResponse {
    /// A 1xx status other than 100 and 101.
    pub status: StatusCode,
    /// Response headers.
    pub headers: Headers,
}

/// Sends interim responses to the client of one request. By default, it discards them.
#[derive(Default)]
pub struct InterimSender(Option<(Rc<dyn InterimWriter>, u32)>);

/// A server connection on which interim responses can be written.
pub(crate) trait InterimWriter {
    /// Queues a response. Only HTTP/2 uses `stream_id`.
    fn write_interim(&self, stream_id: u32, response: &InterimResponse);
}

impl InterimSender {
    pub(crate) fn new(connection: Rc<dyn InterimWriter>, stream_id: u32) -> InterimSender {
        InterimSender(Some((connection, stream_id)))
    }

    /// Queues an interim response. Call this only before the final response.
    pub fn send(&self, response: &InterimResponse) {
        if let Some((connection, stream_id)) = &self.0 {
            connection.write_interim(*stream_id, response);
        }
    }
}

impl std::fmt::Debug for InterimSender {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("InterimSender")
    }
}
