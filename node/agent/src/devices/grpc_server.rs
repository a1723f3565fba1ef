//! Minimal gRPC server for the single method of device plugin registration.
//!
//! Plugins written in Go send the socket path as `:authority`. The kubelet accepts this. However, a path is not a valid
//! authority, so hyper rejects the request, as RFC 9113 requires. This server therefore skips the request headers
//! without decoding them. They are not needed, because there is only one method. The server implements only the few
//! other parts of HTTP/2 that a call requires.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The HTTP/2 client connection preface.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// Maximum payload size of an HTTP/2 frame. This is the protocol's default for `SETTINGS_MAX_FRAME_SIZE`.
const PAYLOAD_MAX_BYTES: usize = 16 * 1024;
/// Size limit of a request message. A registration request contains only a few short strings.
const MESSAGE_MAX_BYTES: usize = 16 * 1024;
/// Limit on concurrent streams per connection. Plugins make one call at a time.
const MAX_STREAMS: usize = 16;
/// Maximum number of characters in an error message, so that the response fits in one frame.
const MAX_ERROR_CHARS: usize = 2000;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 0x1;
const ACK: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;

const REFUSED_STREAM: u32 = 7;

/// The reason that a request body does not contain a usable gRPC message.
#[derive(Debug, thiserror::Error)]
enum MessageError {
    #[error("truncated gRPC message")]
    Truncated,
    #[error("compressed messages are not supported")]
    Compressed,
    #[error("the request contains no message")]
    Missing,
}

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

fn protocol_error(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Reads one frame. Returns `None` at the end of the connection.
async fn read(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Frame>> {
    let mut head = [0; FRAME_HEADER_BYTES];
    match io.read_exact(&mut head).await {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let [a, b, c, kind, flags, stream @ ..] = head;
    let length = u32::from_be_bytes([0, a, b, c]) as usize;
    if length > PAYLOAD_MAX_BYTES {
        return Err(protocol_error("frame exceeds the maximum frame size"));
    }
    let mut payload = vec![0; length];
    io.read_exact(&mut payload).await?;
    Ok(Some(Frame {
        kind,
        flags,
        // Clear the highest bit of the stream identifier, which HTTP/2 reserves.
        stream: u32::from_be_bytes(stream) & (u32::MAX >> 1),
        payload,
    }))
}

fn put(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    // The length fits in the frame header's 24 bits, because this server never writes a payload above the maximum
    // HTTP/2 frame size.
    let [_, a, b, c] = u32::try_from(payload.len()).unwrap_or(0).to_be_bytes();
    out.extend_from_slice(&[a, b, c, kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// Appends an HPACK string literal without Huffman coding (RFC 7541 §5.2).
fn put_string(out: &mut Vec<u8>, text: &str) {
    const PREFIX_MAX: usize = 127;
    let mut rest = text.len();
    if rest < PREFIX_MAX {
        out.push(rest as u8);
    } else {
        out.push(PREFIX_MAX as u8);
        rest -= PREFIX_MAX;
        while rest >= 128 {
            out.push((rest % 128) as u8 | 0x80);
            rest /= 128;
        }
        out.push(rest as u8);
    }
    out.extend_from_slice(text.as_bytes());
}

/// Appends a literal header field without indexing (RFC 7541 §6.2.2).
fn put_field(out: &mut Vec<u8>, name: &str, value: &str) {
    out.push(0);
    put_string(out, name);
    put_string(out, value);
}

/// Returns the header block that starts every response.
fn head() -> Vec<u8> {
    // 0x88 is the HPACK encoding of `:status: 200`, which is entry 8 of the static table.
    let mut head = vec![0x88];
    put_field(&mut head, "content-type", "application/grpc");
    head
}

/// Percent-encodes a string for the `grpc-message` header.
fn escaped(text: &str) -> String {
    let mut out = String::new();
    for byte in text
        .chars()
        .take(MAX_ERROR_CHARS)
        .collect::<String>()
        .bytes()
    {
        match byte {
            b'%' | ..b' ' | 0x7f.. => out.push_str(&format!("%{byte:02X}")),
            _ => out.push(char::from(byte)),
        }
    }
    out
}

/// Appends the frames of a gRPC response.
fn put_response(out: &mut Vec<u8>, stream: u32, result: Result<Vec<u8>, impl Display>) {
    /// The gRPC status `UNKNOWN`, which the kubelet returns for registration errors.
    const UNKNOWN: &str = "2";
    let last = END_HEADERS | END_STREAM;
    match result {
        Ok(message) => {
            put(out, HEADERS, END_HEADERS, stream, &head());
            let mut data = vec![0];
            data.extend_from_slice(&u32::try_from(message.len()).unwrap_or(0).to_be_bytes());
            data.extend_from_slice(&message);
            put(out, DATA, 0, stream, &data);
            let mut trailers = Vec::new();
            put_field(&mut trailers, "grpc-status", "0");
            put(out, HEADERS, last, stream, &trailers);
        }
        Err(error) => {
            let mut head = head();
            put_field(&mut head, "grpc-status", UNKNOWN);
            put_field(&mut head, "grpc-message", &escaped(&error.to_string()));
            put(out, HEADERS, last, stream, &head);
        }
    }
}

/// Extracts the gRPC message from a stream's data.
fn message(data: &[u8]) -> Result<Vec<u8>, MessageError> {
    match data {
        [0, a, b, c, d, rest @ ..] => {
            let length = u32::from_be_bytes([*a, *b, *c, *d]) as usize;
            let message = rest.get(..length);
            Ok(message.ok_or(MessageError::Truncated)?.to_vec())
        }
        [1, ..] => Err(MessageError::Compressed),
        _ => Err(MessageError::Missing),
    }
}

/// Serves calls sequentially until the client disconnects.
pub(super) async fn serve<Call, CallError>(
    io: &mut (impl AsyncRead + AsyncWrite + Unpin),
    call: impl Fn(Vec<u8>) -> Call,
) -> io::Result<()>
where
    Call: Future<Output = Result<Vec<u8>, CallError>>,
    CallError: Display,
{
    let mut preface = [0; PREFACE.len()];
    io.read_exact(&mut preface).await?;
    if preface != *PREFACE {
        return Err(protocol_error("invalid HTTP/2 connection preface"));
    }

    let mut out = Vec::new();
    put(&mut out, SETTINGS, 0, 0, &[]);
    io.write_all(&out).await?;
    // Maps the ID of each open HTTP/2 stream to the request bytes received on it so far.
    let mut calls: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
    while let Some(frame) = read(io).await? {
        out.clear();
        let stream = frame.stream;
        match frame.kind {
            SETTINGS if frame.flags & ACK == 0 => put(&mut out, SETTINGS, ACK, 0, &[]),
            PING if frame.flags & ACK == 0 => put(&mut out, PING, ACK, 0, &frame.payload),
            HEADERS if calls.len() >= MAX_STREAMS && !calls.contains_key(&stream) => {
                let reason = REFUSED_STREAM.to_be_bytes();
                put(&mut out, RST_STREAM, 0, stream, &reason);
            }
            HEADERS => {
                calls.entry(stream).or_default();
            }
            DATA => {
                let all = frame.payload.len();
                if let Some(data) = calls.get_mut(&stream) {
                    data.extend_from_slice(unpadded(&frame)?);
                    if data.len() > MESSAGE_MAX_BYTES {
                        return Err(protocol_error("gRPC message is too large"));
                    }
                }
                if all > 0 {
                    // Replenish the connection's flow-control window.
                    let increment = u32::try_from(all).unwrap_or(0).to_be_bytes();
                    put(&mut out, WINDOW_UPDATE, 0, 0, &increment);
                }
            }
            RST_STREAM => {
                calls.remove(&stream);
            }
            // Ignore `WINDOW_UPDATE`, `PRIORITY`, `CONTINUATION` and other frames.
            _ => {}
        }

        if matches!(frame.kind, HEADERS | DATA)
            && frame.flags & END_STREAM != 0
            && let Some(data) = calls.remove(&stream)
        {
            match message(&data) {
                Ok(message) => put_response(&mut out, stream, call(message).await),
                Err(error) => put_response(&mut out, stream, Err(error)),
            }
        }

        if !out.is_empty() {
            io.write_all(&out).await?;
        }
    }
    Ok(())
}

/// Returns the payload of a DATA frame without padding.
fn unpadded(frame: &Frame) -> io::Result<&[u8]> {
    let payload = &frame.payload;
    if frame.flags & PADDED == 0 {
        return Ok(payload);
    }
    let (fill, data) = payload
        .split_first()
        .ok_or_else(|| protocol_error("padded frame has no pad length"))?;
    let end = data.len().checked_sub(usize::from(*fill));
    let end = end.ok_or_else(|| protocol_error("padding exceeds the frame length"))?;
    Ok(&data[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Echoes the message, or fails if it is empty.
    async fn echo(message: Vec<u8>) -> Result<Vec<u8>, &'static str> {
        match message.is_empty() {
            true => Err("100 % nothing\n"),
            false => Ok(message),
        }
    }

    /// Encodes a call as a Go client does, with the socket path as `:authority`.
    fn call(message: &[u8]) -> Vec<u8> {
        let mut head = vec![0x83, 0x86];
        // 0x41 starts an HPACK literal header with incremental indexing. The header's name is `:authority`, entry 1 of
        // the static table.
        head.push(0x41);
        put_string(&mut head, "/var/lib/kubelet/device-plugins/kubelet.sock");
        let mut out = PREFACE.to_vec();
        put(&mut out, SETTINGS, 0, 0, &[]);
        put(&mut out, HEADERS, END_HEADERS, 1, &head);
        let mut data = vec![0, 0, 0, 0, message.len() as u8];
        data.extend_from_slice(message);
        put(&mut out, DATA, END_STREAM, 1, &data);
        out
    }

    /// Makes a call and returns the response frames on its stream.
    async fn response_frames(message: &[u8]) -> Vec<Frame> {
        let (mut client, mut server) = tokio::io::duplex(64 * 1024);
        let serving = tokio::spawn(async move { serve(&mut server, echo).await });
        client.write_all(&call(message)).await.unwrap();
        let mut frames = Vec::new();
        while let Some(frame) = read(&mut client).await.unwrap() {
            let is_last = frame.stream == 1 && frame.flags & END_STREAM != 0;
            if frame.stream == 1 {
                frames.push(frame);
            }
            if is_last {
                break;
            }
        }
        drop(client);
        serving.await.unwrap().unwrap();
        frames
    }

    #[tokio::test]
    async fn accepts_socket_path_as_authority() {
        let frames = response_frames(b"abc").await;
        let kinds: Vec<u8> = frames.iter().map(|frame| frame.kind).collect();
        assert_eq!(kinds, [HEADERS, DATA, HEADERS]);
        assert_eq!(frames[1].payload, b"\0\0\0\0\x03abc");
        assert_eq!(frames[2].payload, b"\0\x0bgrpc-status\x010");
    }

    #[tokio::test]
    async fn error_is_returned_in_grpc_message() {
        let frames = response_frames(b"").await;
        assert_eq!(frames.len(), 1);
        let head = String::from_utf8_lossy(&frames[0].payload).into_owned();
        assert!(
            head.ends_with("grpc-message\x12100 %25 nothing%0A"),
            "{head:?}"
        );
    }

    #[tokio::test]
    async fn invalid_input_closes_connection() {
        let long = [0xff, 0xff, 0xff, DATA, 0, 0, 0, 0, 1];
        for bytes in [
            b"GET / HTTP/1.1\r\nhost: x\r\n\r\n".to_vec(),
            [&PREFACE[..], &long].concat(),
        ] {
            let (mut client, mut server) = tokio::io::duplex(1024);
            client.write_all(&bytes).await.unwrap();
            let served = serve(&mut server, echo).await;
            assert_eq!(served.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn long_strings_use_multibyte_length() {
        let mut out = Vec::new();
        put_string(&mut out, &"x".repeat(1337));
        // HPACK encodes the length 1337 in three bytes. The first byte holds 127. The remainder, 1210 = 9 * 128 + 58,
        // follows in two bytes with the low 7 bits first.
        assert_eq!(out[..3], [127, 58 | 0x80, 9]);
        assert_eq!(out.len(), 3 + 1337);
    }
}
