//! What stands in stores and goes between servers, as bytes.
//!
//! Stores live longer than programs, and servers of two releases form one cluster while it is upgraded. So the bytes are
//! ours, not what a library derives, and this is how they may change:
//!
//! - A form is closed once it was released: its parts are written one after the other, without names, and no part is
//!   ever added, taken away or moved. `tests/data/releases` holds what every release wrote; a test compares.
//! - What a later release adds to a record follows the closed form as protobuf fields. Who does not know them reads the
//!   closed form and leaves the rest.
//! - Who does not know a field does not pass it on either. Where that would matter (entries, the replicated state), it is
//!   written only from the [level](crate::level) on at which all members know it. The same goes for new variants.
//! - A message is the field `data` of a protobuf message; what is added to it are further fields of that.
//!
//! Numbers are written seven bits a byte, the lowest first, the eighth bit saying that more follow; text, bytes and lists
//! after their length; a variant after its number; what may be absent after 0 or 1.

mod log;
mod message;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;

/// The bytes are not what they should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("unexpected end of input")]
    Short,
    #[error("varint overflows 64 bits")]
    Number,
    #[error("unknown variant tag {0}")]
    Kind(u64),
    #[error("string is not valid UTF-8")]
    Text,
    #[error("membership lists a voter without an address")]
    Voter,
}

impl From<Malformed> for io::Error {
    fn from(malformed: Malformed) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, malformed)
    }
}

/// A value with a closed form.
pub trait Codec: Sized {
    /// At least as many bytes as [`put`](Self::put) writes, and not many more.
    fn size_hint(&self) -> usize;
    fn put(&self, out: &mut Vec<u8>);
    fn take(from: &mut &[u8]) -> Result<Self, Malformed>;
}

pub fn encode<T: Codec>(value: &T) -> Bytes {
    let mut out = Vec::with_capacity(value.size_hint());
    value.put(&mut out);
    out.into()
}

/// Reads the closed form, and leaves what a later release may have added.
pub fn decode<T: Codec>(mut bytes: &[u8]) -> Result<T, Malformed> {
    T::take(&mut bytes)
}

/// Most bytes of a number.
const MAX_VARINT_BYTES: usize = 10;

impl Codec for u64 {
    fn size_hint(&self) -> usize {
        MAX_VARINT_BYTES
    }

    fn put(&self, out: &mut Vec<u8>) {
        let mut left = *self;
        while left >= 0x80 {
            out.push(left as u8 | 0x80);
            left >>= 7;
        }
        out.push(left as u8);
    }

    fn take(from: &mut &[u8]) -> Result<u64, Malformed> {
        let mut number = 0;
        for at in 0..MAX_VARINT_BYTES {
            let (&byte, rest) = from.split_first().ok_or(Malformed::Short)?;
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
        Err(Malformed::Number)
    }
}

impl Codec for bool {
    fn size_hint(&self) -> usize {
        1
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn take(from: &mut &[u8]) -> Result<bool, Malformed> {
        match u64::take(from)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(Malformed::Kind(other)),
        }
    }
}

/// So many bytes as are announced.
fn take_slice<'a>(from: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let length = usize::try_from(u64::take(from)?).map_err(|_| Malformed::Short)?;
    let (slice, rest) = from.split_at_checked(length).ok_or(Malformed::Short)?;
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

    /// A copy: a slice would keep the whole message in memory for as long as the least of its values is needed.
    fn take(from: &mut &[u8]) -> Result<Bytes, Malformed> {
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

    fn take(from: &mut &[u8]) -> Result<String, Malformed> {
        let text = std::str::from_utf8(take_slice(from)?).map_err(|_| Malformed::Text)?;
        Ok(text.to_owned())
    }
}

impl Codec for () {
    fn size_hint(&self) -> usize {
        0
    }

    fn put(&self, _out: &mut Vec<u8>) {}

    fn take(_from: &mut &[u8]) -> Result<(), Malformed> {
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

    fn take(from: &mut &[u8]) -> Result<Option<T>, Malformed> {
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

    fn take(from: &mut &[u8]) -> Result<Result<T, E>, Malformed> {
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

    fn take(from: &mut &[u8]) -> Result<(T, U), Malformed> {
        Ok((T::take(from)?, U::take(from)?))
    }
}

/// A list's length, and then its items as they come.
fn take_list<T: Codec, L: FromIterator<T>>(from: &mut &[u8]) -> Result<L, Malformed> {
    let length = u64::take(from)?;
    // Nothing is taken on trust: a length that lies ends with the bytes.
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

    fn take(from: &mut &[u8]) -> Result<Vec<T>, Malformed> {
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

    fn take(from: &mut &[u8]) -> Result<BTreeSet<T>, Malformed> {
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

    fn take(from: &mut &[u8]) -> Result<BTreeMap<K, V>, Malformed> {
        take_list::<(K, V), _>(from)
    }
}

/// The closed form of a structure: these fields, in this order.
macro_rules! fields {
    ($type:ident { $($field:ident),* $(,)? }) => {
        impl $crate::codec::Codec for $type {
            fn size_hint(&self) -> usize {
                0 $(+ self.$field.size_hint())*
            }

            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(from: &mut &[u8]) -> Result<Self, $crate::codec::Malformed> {
                Ok($type { $($field: $crate::codec::Codec::take(from)?),* })
            }
        }
    };
}

/// The closed form of an enumeration: a variant's number, and then its fields.
macro_rules! variants {
    ($type:ident { $($number:literal: $variant:ident
        $({ $($field:ident),* })? $(( $($item:ident),* ))?),* $(,)? }) => {
        impl $crate::codec::Codec for $type {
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

            fn take(from: &mut &[u8]) -> Result<Self, $crate::codec::Malformed> {
                Ok(match u64::take(from)? {
                    $($number => {
                        $($(let $field = $crate::codec::Codec::take(from)?;)*)?
                        $($(let $item = $crate::codec::Codec::take(from)?;)*)?
                        $type::$variant $({ $($field),* })? $(( $($item),* ))?
                    })*
                    other => return Err($crate::codec::Malformed::Kind(other)),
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
        assert_eq!(decode::<u64>(&too_large), Err(Malformed::Number));
        too_large[MAX_VARINT_BYTES - 1] = 2;
        assert_eq!(decode::<u64>(&too_large), Err(Malformed::Number));
    }

    #[test]
    fn overstated_lengths_do_not_allocate() {
        let overstated = encode(&u64::MAX);
        assert_eq!(decode::<Bytes>(&overstated), Err(Malformed::Short));
        assert_eq!(decode::<Vec<u64>>(&overstated), Err(Malformed::Short));
        assert_eq!(
            decode::<BTreeMap<u64, bool>>(&overstated),
            Err(Malformed::Short)
        );
    }
}
