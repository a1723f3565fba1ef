//! The HPACK header block encoder. A field enters the dynamic table only on its second occurrence. Values that differ
//! in every message (lengths, request IDs) therefore do not evict reusable entries.

use std::collections::VecDeque;

use http::{HeaderName, HeaderValue, Method, StatusCode};

use super::{FIELD_OVERHEAD_BYTES, STATIC, TABLE_BYTES, huffman};

/// Size of the hash table that remembers header fields that have been sent only once. A field is added to the HPACK
/// dynamic table when it is sent a second time.
const SEEN_SLOTS: usize = 64;
/// Number of fields in a header block for which the encoder remembers the HPACK table position. The next block usually
/// has the same fields, so those positions are tried first.
const PREDICTED_FIELDS: usize = 32;
/// Maximum length of a value that is added to the dynamic table. Longer values are not indexed, because a few of them
/// would be enough to fill the table.
const MAX_INDEXED_BYTES: usize = 512;

#[derive(Debug)]
struct Row {
    name: Box<[u8]>,
    value: Box<[u8]>,
}

impl Row {
    fn bytes(&self) -> usize {
        self.name.len() + self.value.len() + FIELD_OVERHEAD_BYTES
    }
}

/// HPACK encoder for one direction of a connection.
#[derive(Debug)]
pub struct Encoder {
    /// Hash of each dynamic table row, newest first. The hashes are stored separately to keep lookups cache-friendly.
    hashes: VecDeque<u32>,
    rows: VecDeque<Row>,
    bytes: usize,
    max_bytes: usize,
    /// A dynamic table size change that must be signalled to the peer in the next header block. The pair holds the
    /// smallest size since the last block and the current size.
    resized: Option<(usize, usize)>,
    seen: [u32; SEEN_SLOTS],
    /// For each field of the previous header block, its position in the HPACK dynamic table. The encoder tries these
    /// positions first, because the next block usually has the same fields in the same order.
    order: [u8; PREDICTED_FIELDS],
    fields: usize,
}

/// Mixes bytes into a hash, eight at a time.
fn fold(hash: u64, octets: &[u8]) -> u64 {
    const FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;
    let mix = |hash: u64, word: u64| (hash.rotate_left(5) ^ word).wrapping_mul(FACTOR);
    let mut hash = hash;
    let mut rest = octets;
    while let Some((word, after)) = rest.split_first_chunk() {
        hash = mix(hash, u64::from_le_bytes(*word));
        rest = after;
    }
    let last = match octets.last_chunk() {
        // The last 8-byte word of the input overlaps bytes that were already hashed. Hashing those bytes twice is
        // cheaper than copying the remaining bytes into a separate word.
        Some(word) => u64::from_le_bytes(*word),
        None => rest
            .iter()
            .fold(0, |word, octet| (word << 8) | u64::from(*octet)),
    };
    mix(hash, last ^ ((octets.len() as u64) << 56))
}

fn hash(name: &[u8], value: &[u8]) -> u32 {
    // Use the upper half of the 64-bit hash, because that half depends on every input byte. The value 0 marks an empty
    // slot, so set the lowest bit to keep the result from being 0.
    ((fold(fold(0, name), value) >> 32) as u32) | 1
}

/// Encodes an integer with a prefix of `prefix` bits. `pattern` supplies the bits above the prefix.
#[inline]
fn put_integer(out: &mut Vec<u8>, pattern: u8, prefix: u32, value: usize) {
    let mask = (1_usize << prefix) - 1;
    if value < mask {
        out.push(pattern | (value & 0xff) as u8);
        return;
    }
    out.push(pattern | (mask & 0xff) as u8);
    let mut rest = value - mask;
    while rest >= 0x80 {
        out.push(0x80 | (rest & 0x7f) as u8);
        rest >>= 7;
    }
    out.push((rest & 0x7f) as u8);
}

fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    put_integer(out, 0, 7, text.len());
    out.extend_from_slice(text);
}

/// Encodes a string, with Huffman coding if that is shorter.
fn put_huffman(out: &mut Vec<u8>, text: &[u8]) {
    let coded = huffman::encoded_bytes(text);
    if coded >= text.len() {
        return put_string(out, text);
    }
    put_integer(out, 0x80, 7, coded);
    huffman::encode(text, out);
}

/// Returns the first static table index that has this name.
fn static_name(name: &[u8]) -> Option<usize> {
    let found = match name {
        b"accept-charset" => 15,
        b"accept-encoding" => 16,
        b"accept-language" => 17,
        b"accept-ranges" => 18,
        b"accept" => 19,
        b"access-control-allow-origin" => 20,
        b"age" => 21,
        b"allow" => 22,
        b"authorization" => 23,
        b"cache-control" => 24,
        b"content-disposition" => 25,
        b"content-encoding" => 26,
        b"content-language" => 27,
        b"content-length" => 28,
        b"content-location" => 29,
        b"content-range" => 30,
        b"content-type" => 31,
        b"cookie" => 32,
        b"date" => 33,
        b"etag" => 34,
        b"expect" => 35,
        b"expires" => 36,
        b"from" => 37,
        b"host" => 38,
        b"if-match" => 39,
        b"if-modified-since" => 40,
        b"if-none-match" => 41,
        b"if-range" => 42,
        b"if-unmodified-since" => 43,
        b"last-modified" => 44,
        b"link" => 45,
        b"location" => 46,
        b"max-forwards" => 47,
        b"proxy-authenticate" => 48,
        b"proxy-authorization" => 49,
        b"range" => 50,
        b"referer" => 51,
        b"refresh" => 52,
        b"retry-after" => 53,
        b"server" => 54,
        b"set-cookie" => 55,
        b"strict-transport-security" => 56,
        b"user-agent" => 58,
        b"vary" => 59,
        b"via" => 60,
        b"www-authenticate" => 61,
        _ => return None,
    };
    Some(found)
}

/// Returns true if a field must not be added to the dynamic table. This applies to long values and to short secrets. An
/// attacker could guess a short secret by observing how well guesses compress (RFC 7541 §7.1.3).
fn skip_indexing(name: &[u8], value: &[u8]) -> bool {
    const SECRET_BYTES: usize = 20;
    match name {
        b"authorization" | b"cookie" => value.len() < SECRET_BYTES,
        _ => value.len() > MAX_INDEXED_BYTES,
    }
}

impl Encoder {
    /// Creates an encoder with the default table size.
    #[must_use]
    pub fn new() -> Self {
        Self {
            hashes: VecDeque::new(),
            rows: VecDeque::new(),
            bytes: 0,
            max_bytes: TABLE_BYTES,
            resized: None,
            seen: [0; SEEN_SLOTS],
            order: [0; PREDICTED_FIELDS],
            fields: 0,
        }
    }

    /// Applies the peer's SETTINGS_HEADER_TABLE_SIZE, capped at the default size.
    pub fn set_max_table_size(&mut self, bytes: usize) {
        let bytes = bytes.min(TABLE_BYTES);
        if bytes == self.max_bytes && self.resized.is_none() {
            return;
        }
        let smallest = self
            .resized
            .map_or(bytes, |(smallest, _)| smallest.min(bytes));
        self.resized = Some((smallest, bytes));
        self.evict(bytes);
        self.max_bytes = bytes;
    }

    fn evict(&mut self, limit: usize) {
        while self.bytes > limit {
            self.hashes.pop_back();
            let Some(row) = self.rows.pop_back() else {
                break;
            };
            self.bytes -= row.bytes();
        }
    }

    /// Starts a block and emits any pending table size update.
    pub fn begin(&mut self, out: &mut Vec<u8>) {
        self.fields = 0;
        if let Some((smallest, last)) = self.resized.take() {
            if smallest < last {
                put_integer(out, 0x20, 5, smallest);
            }
            put_integer(out, 0x20, 5, last);
        }
    }

    /// Encodes the `:status` pseudo-header.
    pub fn status(&mut self, out: &mut Vec<u8>, status: StatusCode) {
        let index = match status.as_u16() {
            200 => 8,
            204 => 9,
            206 => 10,
            304 => 11,
            400 => 12,
            404 => 13,
            500 => 14,
            _ => return self.field(out, b":status", Some(8), status.as_str().as_bytes()),
        };
        put_integer(out, 0x80, 7, index);
    }

    /// Encodes the `:method` pseudo-header.
    pub fn method(&mut self, out: &mut Vec<u8>, method: &Method) {
        match *method {
            Method::GET => put_integer(out, 0x80, 7, 2),
            Method::POST => put_integer(out, 0x80, 7, 3),
            _ => self.field(out, b":method", Some(2), method.as_str().as_bytes()),
        }
    }

    /// Encodes the `:scheme` pseudo-header.
    pub fn scheme(&mut self, out: &mut Vec<u8>, https: bool) {
        put_integer(out, 0x80, 7, if https { 7 } else { 6 });
    }

    /// Encodes the `:authority` pseudo-header.
    pub fn authority(&mut self, out: &mut Vec<u8>, authority: &[u8]) {
        self.field(out, b":authority", Some(1), authority);
    }

    /// Encodes the `:path` pseudo-header.
    pub fn path(&mut self, out: &mut Vec<u8>, path: &[u8]) {
        if path == b"/" {
            put_integer(out, 0x80, 7, 4);
        } else {
            self.field(out, b":path", Some(4), path);
        }
    }

    /// Encodes a regular header.
    pub fn header(&mut self, out: &mut Vec<u8>, name: &HeaderName, value: &HeaderValue) {
        let name = name.as_str().as_bytes();
        if value.is_sensitive() {
            literal(out, 0x10, 4, name, static_name(name), value.as_bytes());
        } else {
            self.field(out, name, None, value.as_bytes());
        }
    }

    fn field(&mut self, out: &mut Vec<u8>, name: &[u8], name_index: Option<usize>, value: &[u8]) {
        let expected = &mut self.order[self.fields % PREDICTED_FIELDS];
        self.fields += 1;
        let is_match = |at: &usize| {
            let row = self.rows.get(*at);
            row.is_some_and(|row| *row.value == *value && *row.name == *name)
        };
        if let Some(at) = Some(usize::from(*expected)).filter(is_match) {
            return put_integer(out, 0x80, 7, STATIC.len() + 1 + at);
        }

        let hash = hash(name, value);
        let (front, back) = self.hashes.as_slices();
        let same = |other: &u32| *other == hash;
        let found = front
            .iter()
            .position(same)
            .or_else(|| Some(front.len() + back.iter().position(same)?))
            .filter(is_match);
        if let Some(at) = found {
            *expected = u8::try_from(at).unwrap_or(0);
            return put_integer(out, 0x80, 7, STATIC.len() + 1 + at);
        }

        let index = name_index.or_else(|| static_name(name));
        let slot = &mut self.seen[(hash >> 8) as usize % SEEN_SLOTS];
        let repeated = std::mem::replace(slot, hash) == hash;
        if !repeated || skip_indexing(name, value) {
            return literal(out, 0, 4, name, index, value);
        }

        match index {
            Some(index) => put_integer(out, 0x40, 6, index),
            None => {
                out.push(0x40);
                put_huffman(out, name);
            }
        }

        put_huffman(out, value);
        let row = Row {
            name: name.into(),
            value: value.into(),
        };
        let bytes = row.bytes();
        if bytes > self.max_bytes {
            return self.evict(0);
        }

        self.evict(self.max_bytes - bytes);
        self.bytes += bytes;
        self.rows.push_front(row);
        self.hashes.push_front(hash);
    }
}

/// Encodes a field as an HPACK literal that is not added to the dynamic table. The literal is not Huffman-coded. Fields
/// that are sent this way, such as request IDs, typically differ in every message and are mostly random. Huffman coding
/// would save few bytes and would take several times as much CPU time on both peers.
fn literal(
    out: &mut Vec<u8>,
    pattern: u8,
    prefix: u32,
    name: &[u8],
    index: Option<usize>,
    value: &[u8],
) {
    match index {
        Some(index) => put_integer(out, pattern, prefix, index),
        None => {
            out.push(pattern);
            put_string(out, name);
        }
    }
    put_string(out, value);
}

impl Default for Encoder {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Decoder, Field};
    use super::*;

    #[test]
    fn static_name_matches_static_table() {
        for (at, (name, _)) in STATIC.iter().enumerate() {
            if let Some(index) = static_name(name.as_bytes()) {
                assert_eq!(index, at + 1, "{name}");
            } else {
                assert!(
                    name.starts_with(':') || *name == "transfer-encoding",
                    "{name}"
                );
            }
        }
    }

    fn block(encoder: &mut Encoder, value: &str) -> Vec<u8> {
        let mut out = Vec::new();
        encoder.begin(&mut out);
        encoder.status(&mut out, StatusCode::OK);
        let value = HeaderValue::from_str(value).expect("the header value should be valid");
        encoder.header(&mut out, &HeaderName::from_static("x-name"), &value);
        out
    }

    #[test]
    fn only_repeated_fields_are_indexed() {
        let mut encoder = Encoder::new();
        let mut decoder = Decoder::new(TABLE_BYTES);
        let lengths: Vec<usize> = (0..3)
            .map(|_| block(&mut encoder, "the same").len())
            .collect();
        assert!(lengths[1] < lengths[0] && lengths[2] == 2, "{lengths:?}");
        for number in 0..100 {
            block(&mut encoder, &format!("another {number}"));
        }
        assert_eq!(encoder.rows.len(), 1);
        let mut encoder = Encoder::new();
        for bytes in [4096, 40, 100, 0, 4096] {
            encoder.set_max_table_size(bytes);
            for _ in 0..4 {
                let mut decoded = Vec::new();
                let block = block(&mut encoder, "the same");
                decoder
                    .decode(&block, |field, _| decoded.push(field))
                    .expect("the block should decode");
                let expected = Field::Header(
                    HeaderName::from_static("x-name"),
                    HeaderValue::from_static("the same"),
                );
                assert_eq!(decoded, [Field::Status(StatusCode::OK), expected]);
                assert!(encoder.bytes <= bytes);
            }
        }
    }

    #[test]
    fn secrets_stay_out_of_the_table() {
        let mut encoder = Encoder::new();
        let mut value = HeaderValue::from_static("a long enough secret, more than twenty");
        value.set_sensitive(true);
        let mut out = Vec::new();
        for _ in 0..3 {
            encoder.header(&mut out, &http::header::AUTHORIZATION, &value);
            encoder.header(
                &mut out,
                &http::header::COOKIE,
                &HeaderValue::from_static("short=1"),
            );
        }
        assert!(encoder.rows.is_empty());
        let mut sensitive = Vec::new();
        Decoder::new(TABLE_BYTES)
            .decode(&out, |field, _| {
                if let Field::Header(_, value) = field {
                    sensitive.push(value.is_sensitive());
                }
            })
            .expect("the block should decode");
        assert_eq!(sensitive, [true, false, true, false, true, false]);
    }
}
