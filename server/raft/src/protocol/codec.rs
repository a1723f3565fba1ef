//! Binary encoding of the records in the store and of the messages between servers.
//!
//! A store outlives the binary that wrote it, and servers of two releases form one cluster during an upgrade. The
//! encoding is therefore written by hand rather than derived by a library, and it evolves by these rules:
//!
//! - An encoding is frozen once it is released. Its fields are positional, and no field is ever added, removed or
//!   reordered. `tests/data/releases` contains the bytes that each release wrote, and a test compares against them.
//! - A later release extends a record by appending protobuf fields after the frozen part. An older release decodes the
//!   frozen part and ignores the rest.
//! - An older release does not preserve unknown fields. In log entries and the replicated state, no field may be lost,
//!   so a new field is written only once the [cluster version](trireme_state::cluster_version) guarantees that all
//!   members support the field. The same applies to new variants.
//! - A message is carried in the `data` field of a protobuf envelope, and is extended by adding fields to that
//!   envelope.
//!
//! Integers are LEB128 varints. Strings, byte strings and lists are prefixed with their length, an enum variant with
//! its tag, and an optional value with 0 or 1.

mod log;
mod message;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;

/// Error returned when bytes cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("unexpected end of input")]
    Short,
    #[error("varint overflows 64 bits")]
    Number,
    #[error("unknown variant tag {0}")]
    Kind(u64),
    #[error("string is not valid UTF-8")]
    Text,
    #[error("the Raft membership lists a voter that has no address")]
    Voter,
}

impl From<DecodeError> for io::Error {
    fn from(malformed: DecodeError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, malformed)
    }
}

/// A type with a hand-written binary encoding for the Raft store and for messages between servers. Once released, the
/// encoding of a type must never change.
pub trait Codec: Sized {
    /// Returns a close upper bound on the number of bytes that [`put`](Self::put) writes.
    fn size_hint(&self) -> usize;
    fn put(&self, out: &mut Vec<u8>);
    fn take(from: &mut &[u8]) -> Result<Self, DecodeError>;
}

pub fn encode<T: Codec>(value: &T) -> Bytes {
    let mut out = Vec::with_capacity(value.size_hint());
    value.put(&mut out);
    out.into()
}

/// Decodes a value from the start of `bytes`. Trailing bytes are ignored, because a later release may have appended
/// fields to the encoding.
pub fn decode<T: Codec>(mut bytes: &[u8]) -> Result<T, DecodeError> {
    T::take(&mut bytes)
}

/// Maximum length of a varint in bytes.
const MAX_VARINT_BYTES: usize = 10;

impl Codec for u64 {
    fn size_hint(&self) -> usize {
        MAX_VARINT_BYTES
    }

    fn put(&self, out: &mut Vec<u8>) {
        let mut remaining = *self;
        while remaining >= 0x80 {
            out.push(remaining as u8 | 0x80);
            remaining >>= 7;
        }
        out.push(remaining as u8);
    }

    fn take(from: &mut &[u8]) -> Result<u64, DecodeError> {
        let mut number = 0;
        for at in 0..MAX_VARINT_BYTES {
            let (&byte, rest) = from.split_first().ok_or(DecodeError::Short)?;
            *from = rest;
            let bits = u64::from(byte & 0x7F);
            if at == MAX_VARINT_BYTES - 1 && byte > 1 {
                break;
            }
            number |= bits << (7 * at);
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(DecodeError::Number)
    }
}

impl Codec for bool {
    fn size_hint(&self) -> usize {
        1
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn take(from: &mut &[u8]) -> Result<bool, DecodeError> {
        match u64::take(from)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(DecodeError::Kind(other)),
        }
    }
}

/// Reads a length-prefixed byte slice.
fn take_slice<'a>(from: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let length = usize::try_from(u64::take(from)?).map_err(|_| DecodeError::Short)?;
    let (slice, rest) = from.split_at_checked(length).ok_or(DecodeError::Short)?;
    *from = rest;
    Ok(slice)
}

fn put_slice(slice: &[u8], out: &mut Vec<u8>) {
    (slice.len() as u64).put(out);
    out.extend_from_slice(slice);
}

impl Codec for Bytes {
    fn size_hint(&self) -> usize {
        MAX_VARINT_BYTES + self.len()
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_slice(self, out);
    }

    /// Decodes a byte string by copying it. A slice that shared the input buffer would keep the whole message in memory
    /// for as long as the value is in use.
    fn take(from: &mut &[u8]) -> Result<Bytes, DecodeError> {
        take_slice(from).map(Bytes::copy_from_slice)
    }
}

impl Codec for String {
    fn size_hint(&self) -> usize {
        MAX_VARINT_BYTES + self.len()
    }

    fn put(&self, out: &mut Vec<u8>) {
        put_slice(self.as_bytes(), out);
    }

    fn take(from: &mut &[u8]) -> Result<String, DecodeError> {
        let text = std::str::from_utf8(take_slice(from)?).map_err(|_| DecodeError::Text)?;
        Ok(text.to_owned())
    }
}

impl Codec for () {
    fn size_hint(&self) -> usize {
        0
    }

    fn put(&self, _out: &mut Vec<u8>) {}

    fn take(_from: &mut &[u8]) -> Result<(), DecodeError> {
        Ok(())
    }
}

impl<T: Codec> Codec for Option<T> {
    fn size_hint(&self) -> usize {
        1 + self.as_ref().map_or(0, T::size_hint)
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn take(from: &mut &[u8]) -> Result<Option<T>, DecodeError> {
        bool::take(from)?.then(|| T::take(from)).transpose()
    }
}

impl<T: Codec, E: Codec> Codec for Result<T, E> {
    fn size_hint(&self) -> usize {
        1 + match self {
            Ok(value) => value.size_hint(),
            Err(error) => error.size_hint(),
        }
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.is_err().put(out);
        match self {
            Ok(value) => value.put(out),
            Err(error) => error.put(out),
        }
    }

    fn take(from: &mut &[u8]) -> Result<Result<T, E>, DecodeError> {
        Ok(match bool::take(from)? {
            false => Ok(T::take(from)?),
            true => Err(E::take(from)?),
        })
    }
}

impl<T: Codec, U: Codec> Codec for (T, U) {
    fn size_hint(&self) -> usize {
        self.0.size_hint() + self.1.size_hint()
    }

    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(from: &mut &[u8]) -> Result<(T, U), DecodeError> {
        Ok((T::take(from)?, U::take(from)?))
    }
}

/// Reads a length-prefixed list.
fn take_list<T: Codec, L: FromIterator<T>>(from: &mut &[u8]) -> Result<L, DecodeError> {
    let length = u64::take(from)?;
    // The length is untrusted, so do not preallocate. If the length is too large, decoding fails when it reaches the
    // end of the input.
    (0..length).map(|_| T::take(from)).collect()
}

impl<T: Codec> Codec for Vec<T> {
    fn size_hint(&self) -> usize {
        MAX_VARINT_BYTES + self.iter().map(T::size_hint).sum::<usize>()
    }

    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(from: &mut &[u8]) -> Result<Vec<T>, DecodeError> {
        take_list(from)
    }
}

impl<T: Codec + Ord> Codec for BTreeSet<T> {
    fn size_hint(&self) -> usize {
        MAX_VARINT_BYTES + self.iter().map(T::size_hint).sum::<usize>()
    }

    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(from: &mut &[u8]) -> Result<BTreeSet<T>, DecodeError> {
        take_list(from)
    }
}

impl<K: Codec + Ord, V: Codec> Codec for BTreeMap<K, V> {
    fn size_hint(&self) -> usize {
        MAX_VARINT_BYTES
            + self
                .iter()
                .map(|(k, v)| k.size_hint() + v.size_hint())
                .sum::<usize>()
    }

    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        for (key, value) in self {
            key.put(out);
            value.put(out);
        }
    }

    fn take(from: &mut &[u8]) -> Result<BTreeMap<K, V>, DecodeError> {
        take_list::<(K, V), _>(from)
    }
}

/// Implements the encoding of a struct as the listed fields, in order.
macro_rules! fields {
    ($type:ident { $($field:ident),* $(,)? }) => {
        impl $crate::protocol::codec::Codec for $type {
            fn size_hint(&self) -> usize {
                0 $(+ self.$field.size_hint())*
            }

            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(from: &mut &[u8]) -> Result<Self, $crate::protocol::codec::DecodeError> {
                Ok($type { $($field: $crate::protocol::codec::Codec::take(from)?),* })
            }
        }
    };
}

/// Implements the encoding of an enum as the variant's tag followed by its fields.
macro_rules! variants {
    ($type:ident { $($number:literal: $variant:ident
        $({ $($field:ident),* })? $(( $($item:ident),* ))?),* $(,)? }) => {
        impl $crate::protocol::codec::Codec for $type {
            fn size_hint(&self) -> usize {
                1 + match self {
                    $($type::$variant $({ $($field),* })? $(( $($item),* ))? => {
                        0 $($(+ $field.size_hint())*)? $($(+ $item.size_hint())*)?
                    })*
                }
            }

            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $($type::$variant $({ $($field),* })? $(( $($item),* ))? => {
                        out.push($number);
                        $($($field.put(out);)*)? $($($item.put(out);)*)?
                    })*
                }
            }

            fn take(from: &mut &[u8]) -> Result<Self, $crate::protocol::codec::DecodeError> {
                Ok(match u64::take(from)? {
                    $($number => {
                        $($(let $field = $crate::protocol::codec::Codec::take(from)?;)*)?
                        $($(let $item = $crate::protocol::codec::Codec::take(from)?;)*)?
                        $type::$variant $({ $($field),* })? $(( $($item),* ))?
                    })*
                    other => return Err($crate::protocol::codec::DecodeError::Kind(other)),
                })
            }
        }
    };
}

pub(crate) use {fields, variants};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_are_minimal_and_round_trip() {
        for (number, encoded) in [
            (0, &[0][..]),
            (0x7F, &[0x7F]),
            (0x80, &[0x80, 1]),
            (300, &[0xAC, 2]),
            (u64::MAX, &[255, 255, 255, 255, 255, 255, 255, 255, 255, 1]),
        ] {
            assert_eq!(encode(&number), encoded);
            assert_eq!(decode(encoded), Ok(number));
        }
        let mut too_large = [0xFF; MAX_VARINT_BYTES];
        assert_eq!(decode::<u64>(&too_large), Err(DecodeError::Number));
        too_large[MAX_VARINT_BYTES - 1] = 2;
        assert_eq!(decode::<u64>(&too_large), Err(DecodeError::Number));
    }

    #[test]
    fn overstated_lengths_do_not_allocate() {
        let overstated = encode(&u64::MAX);
        assert_eq!(decode::<Bytes>(&overstated), Err(DecodeError::Short));
        assert_eq!(decode::<Vec<u64>>(&overstated), Err(DecodeError::Short));
        assert_eq!(
            decode::<BTreeMap<u64, bool>>(&overstated),
            Err(DecodeError::Short)
        );
    }
}
