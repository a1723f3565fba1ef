//! HPACK header block decoder.

use std::collections::VecDeque;

use thiserror::Error;

use super::{Entry, Field, Name, STATIC_ENTRIES, huffman};

/// Maximum number of continuation octets in an integer. No valid length or index needs more.
const MAX_INTEGER_OCTETS: usize = 5;
/// Limits of the decoder's cache of recently parsed HPACK literal fields. The first constant is the number of literals
/// cached per header block. The second is the maximum encoded size of one cached literal. For comparison, an encoded
/// `date` header takes 24 bytes.
const MAX_CACHED_LITERALS: usize = 8;
const MAX_CACHED_LITERAL_BYTES: usize = 64;

/// The reason that a header block cannot be decoded. After such an error, the dynamic tables of the two peers are out
/// of sync, so the connection fails with COMPRESSION_ERROR.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum DecodeError {
    /// The block ends in the middle of a field.
    #[error("the header block ends in the middle of a field")]
    Truncated,
    /// An integer is too large.
    #[error("an HPACK integer is too large")]
    Integer,
    /// An index is outside both tables.
    #[error("an HPACK table index is out of range")]
    Index,
    /// A string is not valid Huffman code.
    #[error("a string has an invalid Huffman encoding")]
    Huffman,
    /// A table size update exceeds the limit or follows a field.
    #[error("an HPACK dynamic table size update exceeds the limit or appears after a header field")]
    TableSize,
}

/// HPACK decoder for one direction of a connection.
#[derive(Debug)]
pub struct Decoder {
    table: VecDeque<Entry>,
    bytes: usize,
    /// Current maximum table size, chosen by the peer.
    max_bytes: usize,
    /// The largest dynamic table size that this decoder allows the peer to choose.
    limit_bytes: usize,
    text: Vec<u8>,
    /// A cache of the first few literal fields of the previous header block. The cache saves parsing when a server
    /// repeats the same literals in every block, as some servers do.
    literals: Vec<Literal>,
}

/// A cached HPACK literal field: its encoded bytes and, once the same bytes have been received twice, the result of
/// parsing them.
#[derive(Debug, Default)]
struct Literal {
    octets: Vec<u8>,
    entry: Option<Entry>,
}

/// Decodes an integer with a prefix of `prefix` bits (RFC 7541 §5.1).
fn integer(block: &mut &[u8], prefix: u32) -> Result<usize, DecodeError> {
    let (first, mut rest) = block.split_first().ok_or(DecodeError::Truncated)?;
    let mask = (1_usize << prefix) - 1;
    let mut value = usize::from(*first) & mask;
    if value == mask {
        let mut shift = 0;
        for octet in 0.. {
            if octet >= MAX_INTEGER_OCTETS {
                return Err(DecodeError::Integer);
            }
            let (next, after) = rest.split_first().ok_or(DecodeError::Truncated)?;
            rest = after;
            value += usize::from(next & 0x7f) << shift;
            shift += 7;
            if next & 0x80 == 0 {
                break;
            }
        }
    }
    *block = rest;
    Ok(value)
}

/// Decodes a string. A Huffman-coded string is decoded into `out`, and a plain string is borrowed from the block.
fn string<'a, 'b: 'a>(block: &mut &'b [u8], out: &'a mut Vec<u8>) -> Result<&'a [u8], DecodeError> {
    let is_huffman = block.first().ok_or(DecodeError::Truncated)? & 0x80 != 0;
    let length = integer(block, 7)?;
    if length > block.len() {
        return Err(DecodeError::Truncated);
    }
    let (text, rest) = block.split_at(length);
    *block = rest;
    if !is_huffman {
        return Ok(text);
    }
    out.clear();
    huffman::decode(text, out).ok_or(DecodeError::Huffman)?;
    Ok(out)
}

impl Decoder {
    /// Creates a decoder whose dynamic table is limited to `limit_bytes`.
    #[must_use]
    pub fn new(limit_bytes: usize) -> Self {
        Self {
            table: VecDeque::new(),
            bytes: 0,
            max_bytes: limit_bytes,
            limit_bytes,
            text: Vec::new(),
            literals: Vec::new(),
        }
    }

    fn resize(&mut self, max_bytes: usize) {
        self.max_bytes = max_bytes;
        self.evict(max_bytes);
    }

    fn evict(&mut self, limit: usize) {
        while self.bytes > limit {
            let Some(oldest) = self.table.pop_back() else {
                break;
            };
            self.bytes -= oldest.bytes();
        }
    }

    fn insert(&mut self, entry: Entry) {
        let bytes = entry.bytes();
        if bytes > self.max_bytes {
            self.evict(0);
            return;
        }
        self.evict(self.max_bytes - bytes);
        self.bytes += bytes;
        self.table.push_front(entry);
    }

    fn entry(&self, index: usize) -> Result<&Entry, DecodeError> {
        let fixed = &STATIC_ENTRIES;
        match index.checked_sub(1).ok_or(DecodeError::Index)? {
            at if at < fixed.len() => Ok(&fixed[at]),
            at => self.table.get(at - fixed.len()).ok_or(DecodeError::Index),
        }
    }

    /// Decodes a complete block, calling the callback with each field and its size (name, value and overhead). Memory
    /// use is bounded by the block and the table, regardless of the decoded size.
    ///
    /// # Errors
    /// Fails if the block is invalid, which leaves the dynamic tables out of sync.
    pub fn decode(
        &mut self,
        block: &[u8],
        mut on_field: impl FnMut(Field, usize),
    ) -> Result<(), DecodeError> {
        let mut block = block;
        let mut fields = false;
        let mut literals = 0;
        while let Some(first) = block.first().copied() {
            if first & 0x80 != 0 {
                let index = integer(&mut block, 7)?;
                let entry = self.entry(index)?;
                on_field(entry.field.clone(), entry.bytes());
            } else if first & 0x40 != 0 {
                let entry = self.cached_literal(&mut block, 6, &mut literals)?;
                on_field(entry.field.clone(), entry.bytes());
                self.insert(entry);
            } else if first & 0x20 != 0 {
                let bytes = integer(&mut block, 5)?;
                if fields || bytes > self.limit_bytes {
                    return Err(DecodeError::TableSize);
                }
                self.resize(bytes);
                continue;
            } else {
                let never_indexed = first & 0x10 != 0;
                let mut entry = if never_indexed {
                    self.literal(&mut block, 4)?
                } else {
                    self.cached_literal(&mut block, 4, &mut literals)?
                };
                // A field that arrives with the never-indexed flag must be forwarded with the same flag (RFC 7541
                // §6.2.3).
                if never_indexed && let Field::Header(_, value) = &mut entry.field {
                    value.set_sensitive(true);
                }
                let bytes = entry.bytes();
                on_field(entry.field, bytes);
            }
            fields = true;
        }
        Ok(())
    }

    /// Decodes an HPACK literal field, reusing the parsed field if the previous header block had the same bytes at the
    /// same position. `position` is the number of literals already decoded in the current block.
    fn cached_literal(
        &mut self,
        block: &mut &[u8],
        prefix: u32,
        position: &mut usize,
    ) -> Result<Entry, DecodeError> {
        let start = *block;
        let at = *position;
        *position += 1;
        if let Some(Literal {
            octets,
            entry: Some(entry),
        }) = self.literals.get(at)
            && let Some(rest) = start.strip_prefix(&octets[..])
        {
            *block = rest;
            return Ok(entry.clone());
        }

        let entry = self.literal(block, prefix)?;
        let octets = &start[..start.len() - block.len()];
        // Do not cache a literal that takes its name from the dynamic table, because the same index may refer to a
        // different name next time.
        let cacheable = integer(&mut &*octets, prefix)? <= STATIC_ENTRIES.len();
        if at < MAX_CACHED_LITERALS && octets.len() <= MAX_CACHED_LITERAL_BYTES && cacheable {
            if self.literals.len() <= at {
                self.literals.resize_with(at + 1, Literal::default);
            }
            let last = &mut self.literals[at];
            last.entry = (last.octets == octets).then(|| entry.clone());
            octets.clone_into(&mut last.octets);
        }
        Ok(entry)
    }

    fn literal(&mut self, block: &mut &[u8], prefix: u32) -> Result<Entry, DecodeError> {
        let index = integer(block, prefix)?;
        let (name, name_bytes) = if index == 0 {
            let name = string(block, &mut self.text)?;
            (Name::read(name), name.len())
        } else {
            let entry = self.entry(index)?;
            (entry.field.name(), entry.name_bytes)
        };
        let value = string(block, &mut self.text)?;
        Ok(Entry {
            field: Field::read(&name, value),
            name_bytes,
            value_bytes: value.len(),
        })
    }

    /// Frees the scratch buffer that is needed only while decoding.
    pub fn release_buffers(&mut self) {
        self.text = Vec::new();
    }
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    fn fields(decoder: &mut Decoder, block: &[u8]) -> Result<Vec<Field>, DecodeError> {
        let mut all = Vec::new();
        decoder.decode(block, |field, _| all.push(field))?;
        Ok(all)
    }

    fn header(name: &'static str, value: &'static str) -> Field {
        Field::read(&Name::read(name.as_bytes()), value.as_bytes())
    }

    #[test]
    fn literal_cache_tracks_dynamic_table() {
        let mut decoder = Decoder::new(4096);
        let mut one = |block: &[u8]| fields(&mut decoder, block).unwrap().pop().unwrap();
        // Decode a literal field that takes the name `server` from the static table and is added to the dynamic table.
        // Then read it back by its index (`0xbe`).
        for value in ["a", "a", "a", "b", "a"] {
            assert_eq!(
                one(&[0x76, 1, value.as_bytes()[0]]),
                header("server", value)
            );
            assert_eq!(one(&[0xbe]), header("server", value));
        }
        // A literal that takes its name from the newest dynamic entry.
        for _ in 0..3 {
            assert_eq!(one(&[0x0f, 0x2f, 1, b'v']), header("server", "v"));
        }
        assert_eq!(one(&[0x7c, 1, b'w']), header("via", "w"));
        assert_eq!(one(&[0x0f, 0x2f, 1, b'v']), header("via", "v"));
    }

    /// RFC 7541, C.4: three requests on one connection, with Huffman coding.
    #[test]
    fn rfc_examples() {
        let mut decoder = Decoder::new(4096);
        let first = [
            0x82, 0x86, 0x84, 0x41, 0x8c, 0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab,
            0x90, 0xf4, 0xff,
        ];
        let common = [
            Field::Method(Method::GET),
            header(":scheme", "http"),
            header(":path", "/"),
            header(":authority", "www.example.com"),
        ];
        assert_eq!(
            fields(&mut decoder, &first).expect("the block should decode"),
            common
        );
        assert_eq!(decoder.bytes, 57);

        let second = [
            0x82, 0x86, 0x84, 0xbe, 0x58, 0x86, 0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf,
        ];
        let mut expected = common.to_vec();
        expected.push(header("cache-control", "no-cache"));
        assert_eq!(
            fields(&mut decoder, &second).expect("the block should decode"),
            expected
        );
        assert_eq!(decoder.bytes, 110);

        let third = [
            0x82, 0x87, 0x85, 0xbf, 0x40, 0x88, 0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xa9, 0x7d, 0x7f,
            0x89, 0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xb8, 0xe8, 0xb4, 0xbf,
        ];
        let expected = [
            Field::Method(Method::GET),
            header(":scheme", "https"),
            header(":path", "/index.html"),
            header(":authority", "www.example.com"),
            header("custom-key", "custom-value"),
        ];
        assert_eq!(
            fields(&mut decoder, &third).expect("the block should decode"),
            expected
        );
        assert_eq!(decoder.bytes, 164);
    }

    #[test]
    fn table_evicts_oldest_and_shrinks() {
        let mut decoder = Decoder::new(4096);
        let literal = |name: &str, value: &str| {
            let mut block = vec![0x40];
            for text in [name, value] {
                block.push(u8::try_from(text.len()).expect("the length should fit in a byte"));
                block.extend_from_slice(text.as_bytes());
            }
            block
        };
        for _ in 0..2 {
            fields(&mut decoder, &literal("a", "b")).expect("the block should decode");
        }
        assert_eq!(decoder.bytes, 68);
        // Shrink the table to the size of one entry.
        fields(&mut decoder, &[0x20 | 31, 3]).expect("the block should decode");
        assert_eq!((decoder.bytes, decoder.table.len()), (34, 1));
        // Inserting an entry that is larger than the table empties the table.
        fields(&mut decoder, &literal("a", "bc")).expect("the block should decode");
        assert_eq!((decoder.bytes, decoder.table.len()), (0, 0));
        assert_eq!(fields(&mut decoder, &[0x80 | 62]), Err(DecodeError::Index));
    }

    #[test]
    fn rejects_invalid_blocks() {
        let cases: [(&[u8], DecodeError); 8] = [
            (&[0x80], DecodeError::Index),
            (
                &[0xff, 0x80, 0x80, 0x80, 0x80, 0x80, 0x01],
                DecodeError::Integer,
            ),
            (&[0xbe], DecodeError::Index),
            (&[0x40, 0x03, b'a'], DecodeError::Truncated),
            (&[0x7f], DecodeError::Truncated),
            // Two invalid table size updates: one to 4097 bytes, which exceeds the limit, and one that follows a field.
            (&[0x3f, 0xe2, 0x1f], DecodeError::TableSize),
            (&[0x82, 0x20], DecodeError::TableSize),
            (&[0x40, 0x81, 0x00, 0x00], DecodeError::Huffman),
        ];
        for (block, error) in cases {
            assert_eq!(
                fields(&mut Decoder::new(4096), block),
                Err(error),
                "{block:x?}"
            );
        }
    }

    #[test]
    fn malformed_fields_keep_tables_in_sync() {
        let mut decoder = Decoder::new(4096);
        let mut block = vec![0x40, 1, b'X', 1, b'y', 0x40, 1, b'a', 2, b'b', b' '];
        let decoded = fields(&mut decoder, &block).expect("the block should decode");
        assert!(
            decoded
                .iter()
                .all(|field| matches!(field, Field::Malformed(_)))
        );
        assert_eq!(decoder.bytes, 34 + 35);
        // Decode a field with a valid value that takes its name from the newest dynamic table entry (index 62), whose
        // own value was malformed.
        block = vec![0x40 | 62, 1, b'v'];
        assert_eq!(
            fields(&mut decoder, &block).expect("the block should decode"),
            [header("a", "v")]
        );
    }

    #[test]
    fn never_indexed_field_is_marked_sensitive() {
        let block = [0x10, 1, b'a', 1, b'b', 0x00, 1, b'a', 1, b'b'];
        let decoded = fields(&mut Decoder::new(4096), &block).expect("the block should decode");
        let sensitive: Vec<bool> = decoded
            .iter()
            .map(|field| matches!(field, Field::Header(_, value) if value.is_sensitive()))
            .collect();
        assert_eq!(sensitive, [true, false]);
    }
}
