//! HTTP/2 frame headers, constants and frame encoding (RFC 9113 §4 and §6).

/// The client connection preface.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Size of a frame header.
pub const HEAD_BYTES: usize = 9;
/// Maximum frame payload, in both directions. Every peer must support this size.
pub const MAX_PAYLOAD_BYTES: usize = 16 * 1024;
/// Maximum flow-control window (§6.9.1).
pub const MAX_WINDOW: i64 = (1 << 31) - 1;
/// Maximum stream ID.
pub const MAX_STREAM: u32 = (1 << 31) - 1;
/// Initial flow-control window, before any SETTINGS or WINDOW_UPDATE.
pub const DEFAULT_WINDOW: i64 = 65_535;

/// Frame types.
pub mod kind {
    pub const DATA: u8 = 0;
    pub const HEADERS: u8 = 1;
    pub const PRIORITY: u8 = 2;
    pub const RST_STREAM: u8 = 3;
    pub const SETTINGS: u8 = 4;
    pub const PUSH_PROMISE: u8 = 5;
    pub const PING: u8 = 6;
    pub const GOAWAY: u8 = 7;
    pub const WINDOW_UPDATE: u8 = 8;
    pub const CONTINUATION: u8 = 9;
}

/// Frame flags.
pub mod flag {
    pub const END_STREAM: u8 = 0x1;
    pub const ACK: u8 = 0x1;
    pub const END_HEADERS: u8 = 0x4;
    pub const PADDED: u8 = 0x8;
    pub const PRIORITY: u8 = 0x20;
}

/// SETTINGS parameter identifiers.
pub mod setting {
    pub const HEADER_TABLE_SIZE: u16 = 1;
    pub const ENABLE_PUSH: u16 = 2;
    pub const MAX_CONCURRENT_STREAMS: u16 = 3;
    pub const INITIAL_WINDOW_SIZE: u16 = 4;
    pub const MAX_FRAME_SIZE: u16 = 5;
    pub const MAX_HEADER_LIST_SIZE: u16 = 6;
    pub const ENABLE_CONNECT_PROTOCOL: u16 = 8;
}

/// Error code of a RST_STREAM or GOAWAY frame (§7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reason(pub u32);

impl Reason {
    pub const NO_ERROR: Self = Self(0);
    pub const PROTOCOL_ERROR: Self = Self(1);
    pub const INTERNAL_ERROR: Self = Self(2);
    pub const FLOW_CONTROL_ERROR: Self = Self(3);
    pub const STREAM_CLOSED: Self = Self(5);
    pub const FRAME_SIZE_ERROR: Self = Self(6);
    pub const REFUSED_STREAM: Self = Self(7);
    pub const CANCEL: Self = Self(8);
    pub const COMPRESSION_ERROR: Self = Self(9);
    pub const ENHANCE_YOUR_CALM: Self = Self(11);
}

/// Writes the name that RFC 9113 gives the error code.
impl std::fmt::Display for Reason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        const NAMES: [&str; 14] = [
            "NO_ERROR",
            "PROTOCOL_ERROR",
            "INTERNAL_ERROR",
            "FLOW_CONTROL_ERROR",
            "SETTINGS_TIMEOUT",
            "STREAM_CLOSED",
            "FRAME_SIZE_ERROR",
            "REFUSED_STREAM",
            "CANCEL",
            "COMPRESSION_ERROR",
            "CONNECT_ERROR",
            "ENHANCE_YOUR_CALM",
            "INADEQUATE_SECURITY",
            "HTTP_1_1_REQUIRED",
        ];
        match NAMES.get(self.0 as usize) {
            Some(name) => f.write_str(name),
            None => write!(f, "error code {}", self.0),
        }
    }
}

/// A frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// Payload length in bytes.
    pub length: usize,
    /// Frame type: a constant from [`kind`], or an unknown value.
    pub kind: u8,
    /// Bit set of [`flag`] constants.
    pub flags: u8,
    /// Stream ID, or 0 for the connection.
    pub stream: u32,
}

impl Head {
    /// Parses a frame header.
    #[must_use]
    pub fn read(bytes: &[u8; HEAD_BYTES]) -> Self {
        let [a, b, c, kind, flags, stream @ ..] = *bytes;
        Self {
            length: usize::from(a) << 16 | usize::from(b) << 8 | usize::from(c),
            kind,
            flags,
            // The top bit is reserved and ignored.
            stream: u32::from_be_bytes(stream) & MAX_STREAM,
        }
    }

    /// Returns true if `flag` is set.
    #[must_use]
    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

/// Capacity reserved for a header block. Most blocks fit, so the buffer grows only once.
const HEADER_BLOCK_CAPACITY: usize = 512;

/// Reserves the header of a HEADERS frame and returns its offset. The caller appends the header block and passes the
/// offset to [`finish_headers`].
#[must_use]
#[inline]
pub fn begin_headers(out: &mut Vec<u8>) -> usize {
    out.reserve(HEADER_BLOCK_CAPACITY);
    let at = out.len();
    out.extend_from_slice(&[0; HEAD_BYTES]);
    at
}

/// Writes a frame header.
pub fn put_head(out: &mut Vec<u8>, length: usize, kind: u8, flags: u8, stream: u32) {
    // Outgoing payloads never exceed `MAX_PAYLOAD_BYTES`, so the length fits in 24 bits.
    let [_, a, b, c] = u32::try_from(length).unwrap_or(0).to_be_bytes();
    let [d, e, f, g] = stream.to_be_bytes();
    out.extend_from_slice(&[a, b, c, kind, flags, d, e, f, g]);
}

/// Writes a SETTINGS frame.
pub fn put_settings(out: &mut Vec<u8>, settings: &[(u16, u32)]) {
    put_head(out, settings.len() * 6, kind::SETTINGS, 0, 0);
    for (name, value) in settings {
        out.extend_from_slice(&name.to_be_bytes());
        out.extend_from_slice(&value.to_be_bytes());
    }
}

/// Writes a RST_STREAM frame.
pub fn put_reset(out: &mut Vec<u8>, stream: u32, reason: Reason) {
    put_head(out, 4, kind::RST_STREAM, 0, stream);
    out.extend_from_slice(&reason.0.to_be_bytes());
}

/// Writes a WINDOW_UPDATE frame.
pub fn put_window_update(out: &mut Vec<u8>, stream: u32, bytes: u32) {
    put_head(out, 4, kind::WINDOW_UPDATE, 0, stream);
    out.extend_from_slice(&bytes.to_be_bytes());
}

/// Writes a PING frame or its acknowledgement.
pub fn put_ping(out: &mut Vec<u8>, payload: [u8; 8], ack: bool) {
    put_head(out, 8, kind::PING, if ack { flag::ACK } else { 0 }, 0);
    out.extend_from_slice(&payload);
}

/// Writes a GOAWAY frame.
pub fn put_goaway(out: &mut Vec<u8>, last: u32, reason: Reason) {
    put_head(out, 8, kind::GOAWAY, 0, 0);
    out.extend_from_slice(&last.to_be_bytes());
    out.extend_from_slice(&reason.0.to_be_bytes());
}

/// Completes the HEADERS frame reserved at offset `at`. A block that exceeds the frame size is split into CONTINUATION
/// frames.
pub fn finish_headers(out: &mut Vec<u8>, at: usize, stream: u32, end_stream: bool) {
    let end = if end_stream { flag::END_STREAM } else { 0 };
    let length = out.len() - at - HEAD_BYTES;
    if length <= MAX_PAYLOAD_BYTES {
        let [_, a, b, c] = u32::try_from(length).unwrap_or(0).to_be_bytes();
        let [d, e, f, g] = stream.to_be_bytes();
        let flags = flag::END_HEADERS | end;
        out[at..at + HEAD_BYTES].copy_from_slice(&[a, b, c, kind::HEADERS, flags, d, e, f, g]);
        return;
    }
    let block = out.split_off(at + HEAD_BYTES);
    out.truncate(at);
    let mut fragments = block.chunks(MAX_PAYLOAD_BYTES).peekable();
    let mut kind = kind::HEADERS;
    let mut flags = end;
    while let Some(fragment) = fragments.next() {
        if fragments.peek().is_none() {
            flags |= flag::END_HEADERS;
        }
        put_head(out, fragment.len(), kind, flags, stream);
        out.extend_from_slice(fragment);
        (kind, flags) = (kind::CONTINUATION, 0);
    }
}
