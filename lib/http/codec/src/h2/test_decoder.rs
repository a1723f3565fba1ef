//! Test and fuzzing harness that feeds bytes to an HTTP/2 connection, without a socket or stream handlers.

use std::collections::BTreeMap;

use bytes::BytesMut;
use http::Method;

use super::connection::{Connection, ConnectionError, Options, Role};
use super::message::Request;
use crate::h1::Transport;

/// Everything observable about the connection after it has processed the input.
#[derive(Debug, PartialEq, Eq)]
pub struct Decoded {
    /// Received requests in order: stream ID, head and the END_STREAM flag.
    pub requests: Vec<(u32, Request, bool)>,
    /// `Debug` output of each stream's final state.
    pub streams: BTreeMap<u32, String>,
    /// All bytes that the connection sent to the peer.
    pub output: Vec<u8>,
    /// The connection error, if there was one.
    pub error: Option<ConnectionError>,
}

/// Feeds a client's bytes to a server connection, chunk by chunk.
pub fn decode_as_server<'a>(
    chunks: impl IntoIterator<Item = &'a [u8]>,
    options: Options,
) -> Decoded {
    read(Role::Server, &[], chunks, options)
}

/// Feeds a server's bytes, chunk by chunk, to a client connection that has sent `requests`.
pub fn decode_as_client<'a>(
    requests: &[Method],
    chunks: impl IntoIterator<Item = &'a [u8]>,
    options: Options,
) -> Decoded {
    read(Role::Client, requests, chunks, options)
}

fn read<'a>(
    role: Role,
    requests: &[Method],
    chunks: impl IntoIterator<Item = &'a [u8]>,
    options: Options,
) -> Decoded {
    let transport = Transport::new(Box::new(tokio::io::empty()), BytesMut::new());
    let mut connection = Connection::new(transport, role, options);
    for method in requests {
        let _ = connection.open(method.clone());
    }

    let mut new_requests = Vec::new();
    let mut output = std::mem::take(&mut connection.transport.output);
    let mut error = None;
    for chunk in chunks {
        connection.transport.input.extend_from_slice(chunk);
        error = connection.process_input().err();
        connection.take_requests(&mut new_requests);
        output.append(&mut connection.transport.output);
        if error.is_some() {
            break;
        }
    }

    Decoded {
        requests: new_requests
            .into_iter()
            .map(|one| (one.stream, one.request, one.ended))
            .collect(),
        streams: connection
            .streams
            .iter()
            .map(|(stream_id, stream)| (*stream_id, format!("{stream:?}")))
            .collect(),
        output,
        error,
    }
}
