//! Fuzz properties for the proxy's HTTP/2 server, HTTP/2 client and HPACK codec.

use http::Method;
use tokio::runtime::{Builder, Runtime};
use trireme_http_codec::h2::hpack::{
    Decoder, Encoder, FIELD_OVERHEAD_BYTES, Field, TABLE_BYTES, huffman_decode, huffman_encode,
};
use trireme_http_codec::h2::test_decoder::{Decoded, decode_as_client, decode_as_server};
use trireme_http_codec::h2::{ConnectionError, Limits, Options};

/// HTTP/2 settings for the fuzz tests. The limits are small, so that even short inputs can reach them.
const OPTIONS: Options = Options {
    max_streams: 4,
    stream_window: 100,
    connection_window: 65_535,
    connect_protocol: true,
    limits: Limits {
        bytes: 512,
        headers: 6,
        checks_authority: true,
    },
};
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;
const MAX_PAYLOAD_BYTES: usize = 16 * 1024;
const MAX_STREAM: u32 = (1 << 31) - 1;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
const ACK: u8 = 1;

struct Frame<'a> {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: &'a [u8],
}

fn word(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(bytes.try_into().expect("four bytes"))
}

/// Returns the complete frames at the start of `bytes`, and the remainder.
fn frames(bytes: &[u8]) -> (Vec<Frame<'_>>, &[u8]) {
    let mut all = Vec::new();
    let mut rest = bytes;
    while let Some((head, after)) = rest.split_first_chunk::<HEAD_BYTES>() {
        let length = (word(&head[..4]) >> 8) as usize;
        let Some((payload, after)) = after.split_at_checked(length) else {
            break;
        };
        all.push(Frame {
            kind: head[3],
            flags: head[4],
            stream: word(&head[5..]) & MAX_STREAM,
            payload,
        });
        rest = after;
    }
    (all, rest)
}

/// Runs `work` with Tokio's clock paused, so that the HTTP/2 connection's time-based rate limits behave
/// deterministically.
fn with_paused_clock<T>(work: impl FnOnce() -> T) -> T {
    thread_local! {
        static RUNTIME: Runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("failed to build a runtime");
    }
    RUNTIME.with(|runtime| runtime.block_on(async { work() }))
}

/// Checks that the input decodes to the same result when it is delivered whole, in two chunks, and in many chunks. The
/// first two bytes of the input determine where it is split.
fn decode_with_splits<'a>(
    bytes: &'a [u8],
    read: impl Fn(&[&'a [u8]]) -> Decoded,
) -> Option<Decoded> {
    let (cut, bytes) = bytes.split_first_chunk::<2>()?;
    let cut = usize::from(u16::from_be_bytes(*cut));
    let decoded = with_paused_clock(|| read(&[bytes]));
    let (begin, end) = bytes.split_at(cut.min(bytes.len()));
    assert_eq!(decoded, with_paused_clock(|| read(&[begin, end])));
    let chunks: Vec<&[u8]> = bytes.chunks(cut % 11 + 1).collect();
    assert_eq!(decoded, with_paused_clock(|| read(&chunks)));
    Some(decoded)
}

/// Checks the bytes that the proxy wrote on an HTTP/2 connection, and returns them as frames. All frames must be valid.
/// The last frame must be a GOAWAY if and only if a protocol error occurred.
fn check_output<'a>(decoded: &'a Decoded, preface: &[u8]) -> Vec<Frame<'a>> {
    let output = decoded
        .output
        .strip_prefix(preface)
        .expect("output must start with the preface");
    let (ours, rest) = frames(output);
    assert!(rest.is_empty(), "output ends with a partial frame");
    assert!((ours[0].kind, ours[0].flags) == (SETTINGS, 0));
    assert!(
        ours.iter()
            .all(|frame| frame.payload.len() <= MAX_PAYLOAD_BYTES)
    );
    let reasons: Vec<u32> = ours
        .iter()
        .filter(|frame| frame.kind == GOAWAY)
        .map(|frame| word(&frame.payload[4..]))
        .collect();
    match decoded.error {
        Some(ConnectionError::Protocol(reason, _)) => {
            assert_eq!(reasons, [reason.0]);
            assert_eq!(ours.last().map(|frame| frame.kind), Some(GOAWAY));
        }
        Some(other) => panic!("unexpected non-protocol error: {other}"),
        None => assert!(reasons.is_empty()),
    }
    ours
}

/// Checks the proxy's HTTP/2 frames (`ours`) against the frames that its peer sent (`theirs`). The proxy must have
/// processed every complete frame, and must acknowledge PING and SETTINGS frames in order. Its window updates must not
/// return more flow-control credit than the peer used.
fn check_acknowledgements(theirs: &[Frame<'_>], ours: &[Frame<'_>], broken: bool) {
    let pings = |all: &[Frame<'_>], ack: u8| -> Vec<Vec<u8>> {
        all.iter()
            .filter(|frame| frame.kind == PING && frame.flags & ACK == ack)
            .map(|frame| frame.payload.to_vec())
            .collect()
    };
    let sent = pings(theirs, 0);
    let acknowledged = pings(ours, ACK);
    assert!(sent.starts_with(&acknowledged));

    let settings = |all: &[Frame<'_>], ack: u8| {
        all.iter()
            .filter(|frame| frame.kind == SETTINGS && frame.flags & ACK == ack)
            .count()
    };
    let peer_settings = settings(theirs, 0);
    let settings_acks = settings(ours, ACK);
    assert!(settings_acks <= peer_settings);
    if !broken {
        assert_eq!(acknowledged.len(), sent.len());
        assert_eq!(settings_acks, peer_settings);
    }

    let used: usize = theirs
        .iter()
        .filter(|frame| frame.kind == DATA)
        .map(|frame| frame.payload.len())
        .sum();
    let returned: usize = ours
        .iter()
        .filter(|frame| frame.kind == WINDOW_UPDATE && frame.stream == 0)
        .map(|frame| word(frame.payload) as usize)
        .sum();
    assert!(
        returned <= used,
        "returned {returned} bytes of window, but only {used} were used"
    );
}

/// Feeds client frames to the server and checks that every accepted request is well-formed.
pub fn h2_server(bytes: &[u8]) {
    let Some(decoded) = decode_with_splits(bytes, |chunks| {
        decode_as_server(chunks.iter().copied(), OPTIONS)
    }) else {
        return;
    };
    let ours = check_output(&decoded, b"");
    if let Some(theirs) = bytes[2..].strip_prefix(PREFACE) {
        check_acknowledgements(&frames(theirs).0, &ours, decoded.error.is_some());
    } else {
        assert!(decoded.requests.is_empty());
    }

    let mut newest = 0;
    for (stream, request, ended) in &decoded.requests {
        assert!(stream % 2 == 1 && *stream > newest);
        newest = *stream;
        assert!(*ended || decoded.error.is_some() || decoded.streams.contains_key(stream));
        let path = request.path.as_str();
        assert!(path.starts_with('/') || (path == "*" && request.method == Method::OPTIONS));
        assert!(request.protocol.is_none() || request.method == Method::CONNECT);
        assert!(request.headers.len() <= OPTIONS.limits.headers);
        for name in ["host", "connection", "transfer-encoding", "upgrade"] {
            assert!(!request.headers.contains_key(name), "{name}");
        }
        let lengths: Vec<_> = request.headers.get_all("content-length").collect();
        assert!(lengths.len() <= 1);
        assert_eq!(lengths.len(), usize::from(request.length.is_some()));
    }

    // The proxy may have sent responses of its own. The HPACK header block of each such response must decode, and must
    // contain only a status.
    let mut decoder = Decoder::new(TABLE_BYTES);
    for frame in ours.iter().filter(|frame| frame.kind == HEADERS) {
        let mut fields = Vec::new();
        let read = decoder.decode(frame.payload, |field, _| fields.push(field));
        assert_eq!(read, Ok(()));
        assert!(matches!(fields[..], [Field::Status(_)]));
    }
    assert!(ours.iter().all(|frame| frame.kind != CONTINUATION));
}

/// Fuzzes the proxy's HTTP/2 client. The client first sends GET, HEAD, POST and CONNECT requests, and then receives
/// `bytes` as the server's frames.
pub fn h2_client(bytes: &[u8]) {
    let sent = [Method::GET, Method::HEAD, Method::POST, Method::CONNECT];
    let read = |chunks: &[&[u8]]| decode_as_client(&sent, chunks.iter().copied(), OPTIONS);
    let Some(decoded) = decode_with_splits(bytes, read) else {
        return;
    };
    let ours = check_output(&decoded, PREFACE);
    check_acknowledgements(&frames(&bytes[2..]).0, &ours, decoded.error.is_some());
    // A server cannot open streams, so the client must have received no requests. The client must still track the four
    // streams that it opened.
    assert!(decoded.requests.is_empty());
    assert!(decoded.streams.keys().copied().eq([1, 3, 5, 7]));
}

/// Splits the input into blocks, each prefixed with a one-byte length.
fn blocks(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let (length, after) = rest.split_first()?;
        let (block, after) = after.split_at(usize::from(*length).min(after.len()));
        rest = after;
        Some(block)
    })
}

/// Returns the entries of a decoder's dynamic table with their sizes, without modifying it.
fn table(decoder: &mut Decoder) -> Vec<(Field, usize)> {
    const STATIC: usize = 61;
    let mut all = Vec::new();
    for index in STATIC + 1.. {
        let block = match u8::try_from(index) {
            Ok(index @ ..127) => vec![0x80 | index],
            // Encode a larger HPACK table index in two bytes. That is always enough: each entry takes at least 32
            // bytes, so the dynamic table holds at most 128 entries.
            _ => vec![
                0xff,
                u8::try_from(index - 127).expect("the table has at most 128 entries"),
            ],
        };
        let decoded = decoder.decode(&block, |field, bytes| all.push((field, bytes)));
        if decoded.is_err() {
            return all;
        }
    }
    all
}

/// Encodes `fields` with the proxy's HPACK encoder, and skips any field that the encoder cannot represent. Returns the
/// header block and the list of fields that it contains.
fn encode(encoder: &mut Encoder, fields: &[Field]) -> (Vec<u8>, Vec<Field>) {
    let mut block = Vec::new();
    let mut written = Vec::new();
    encoder.begin(&mut block);
    for field in fields {
        match field {
            Field::Method(method) => encoder.method(&mut block, method),
            Field::Scheme(scheme) if scheme == "http" || scheme == "https" => {
                encoder.scheme(&mut block, scheme == "https");
            }
            Field::Authority(authority) => encoder.authority(&mut block, authority.as_bytes()),
            Field::Path(path) => encoder.path(&mut block, path.as_str().as_bytes()),
            Field::Status(status) => encoder.status(&mut block, *status),
            Field::Header(name, value) => encoder.header(&mut block, name, value),
            Field::Scheme(_) | Field::Protocol(_) | Field::Malformed(_) => continue,
        }
        written.push(field.clone());
    }
    (block, written)
}

fn is_sensitive(field: &Field) -> bool {
    matches!(field, Field::Header(_, value) if value.is_sensitive())
}

/// Decoded HPACK blocks survive a round trip through the encoder, sensitive fields stay sensitive, and the dynamic
/// table never exceeds the agreed size. The first byte sets the table size that the encoder's peer allows.
pub fn hpack(bytes: &[u8]) {
    let Some((allowed, bytes)) = bytes.split_first() else {
        return;
    };
    let allowed = usize::from(*allowed) * 20;
    let mut decoder = Decoder::new(TABLE_BYTES);
    let mut again = Decoder::new(allowed);
    let mut encoder = Encoder::new();
    encoder.set_max_table_size(allowed);
    for block in blocks(bytes) {
        let mut fields = Vec::new();
        let mut sizes = Vec::new();
        let read = decoder.decode(block, |field, size| {
            fields.push(field);
            sizes.push(size);
        });
        assert!(fields.len() <= block.len());
        assert!(sizes.iter().all(|size| *size >= FIELD_OVERHEAD_BYTES));

        let table_bytes: usize = table(&mut decoder).iter().map(|(_, size)| size).sum();
        assert!(
            table_bytes <= TABLE_BYTES,
            "the table holds {table_bytes} bytes"
        );

        // Encode the same fields twice, so that the second header block refers to entries that the first added to the
        // HPACK dynamic table.
        for _ in 0..2 {
            let (block, written) = encode(&mut encoder, &fields);
            let mut back = Vec::new();
            let reread = again.decode(&block, |field, _| back.push(field));
            assert_eq!(reread, Ok(()));
            assert_eq!(back, written);
            assert!(
                back.iter()
                    .map(is_sensitive)
                    .eq(written.iter().map(is_sensitive))
            );
            let table_bytes: usize = table(&mut again).iter().map(|(_, size)| size).sum();
            assert!(
                table_bytes <= allowed,
                "the table holds {table_bytes} bytes, above the limit of {allowed}"
            );
        }

        if read.is_err() {
            return;
        }
    }
}

/// Fuzzes the HPACK Huffman codec. If the input decodes, encoding the result must reproduce the input. The decoder must
/// reject a full byte of padding (RFC 7541 §5.2). Any input that is encoded must also decode back to itself.
pub fn huffman(bytes: &[u8]) {
    let mut text = Vec::new();
    let mut code = Vec::new();
    if huffman_decode(bytes, &mut text).is_some() {
        huffman_encode(&text, &mut code);
        assert_eq!(code, bytes);
        let more = [bytes, &[0xff]].concat();
        assert!(huffman_decode(&more, &mut Vec::new()).is_none());
    }
    code.clear();
    text.clear();
    huffman_encode(bytes, &mut code);
    assert!(code.len() <= bytes.len() * 4);
    assert_eq!(huffman_decode(&code, &mut text), Some(()));
    assert_eq!(text, bytes);
}
