//! Protobuf's wire format: tags, varints, length-delimited fields.

use prost::encoding::{decode_varint, encode_varint};

use super::error::CodecError;

/// The undecoded wire value of one field.
#[derive(Debug, Clone, Copy)]
pub enum Raw<'a> {
    Varint(u64),
    Fixed64(u64),
    Bytes(&'a [u8]),
    /// A fixed32 value. No API type has a fixed32 field, so the value is skipped and not stored.
    Fixed32,
}

impl<'a> Raw<'a> {
    /// Returns the name of the wire type, for error messages. The value is left out because it can be as long as the
    /// request.
    pub fn wire_type(self) -> &'static str {
        match self {
            Raw::Varint(_) => "varint",
            Raw::Fixed64(_) => "fixed64",
            Raw::Bytes(_) => "length-delimited",
            Raw::Fixed32 => "fixed32",
        }
    }

    pub fn bytes(self) -> Result<&'a [u8], CodecError> {
        match self {
            Raw::Bytes(bytes) => Ok(bytes),
            other => Err(CodecError::NotBytes {
                wire_type: other.wire_type(),
            }),
        }
    }

    pub fn text(self) -> Result<String, CodecError> {
        Ok(std::str::from_utf8(self.bytes()?)?.to_owned())
    }

    pub fn varint(self) -> Result<u64, CodecError> {
        match self {
            Raw::Varint(value) => Ok(value),
            other => Err(CodecError::NotANumber {
                wire_type: other.wire_type(),
            }),
        }
    }
}

/// Iterates over the fields of a message; stops after the first error.
pub fn fields(bytes: &[u8]) -> Fields<'_> {
    Fields { rest: bytes }
}

pub struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u32, Raw<'a>), CodecError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let field = self.read();
        if field.is_err() {
            self.rest = &[];
        }
        Some(field)
    }
}

impl<'a> Fields<'a> {
    fn read(&mut self) -> Result<(u32, Raw<'a>), CodecError> {
        let tag = self.varint()?;
        let number = u32::try_from(tag >> 3)
            .ok()
            .filter(|number| *number > 0)
            .ok_or(CodecError::IllegalTag)?;
        let value = match tag & 7 {
            0 => Raw::Varint(self.varint()?),
            1 => Raw::Fixed64(u64::from_le_bytes(self.array()?)),
            2 => {
                let length = self.varint()?;
                let length = usize::try_from(length).map_err(|_| CodecError::UnexpectedEof)?;
                Raw::Bytes(self.take(length)?)
            }
            5 => {
                self.take(4)?;
                Raw::Fixed32
            }
            other => return Err(CodecError::IllegalWireType(other)),
        };
        Ok((number, value))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], CodecError> {
        let (bytes, rest) = self
            .rest
            .split_at_checked(length)
            .ok_or(CodecError::UnexpectedEof)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn array<const LENGTH: usize>(&mut self) -> Result<[u8; LENGTH], CodecError> {
        let bytes = self.take(LENGTH)?;
        bytes.try_into().map_err(|_| CodecError::UnexpectedEof)
    }

    fn varint(&mut self) -> Result<u64, CodecError> {
        take_varint(&mut self.rest)
    }
}

/// Decodes the varint at the start of `bytes`, and advances `bytes` past it.
pub fn take_varint(bytes: &mut &[u8]) -> Result<u64, CodecError> {
    decode_varint(bytes).map_err(|_| CodecError::InvalidVarint)
}

pub fn put_number(out: &mut Vec<u8>, number: u32, value: i64) {
    encode_varint(u64::from(number) << 3, out);
    // Negative numbers take ten bytes, as int32 and int64 do in protobuf.
    encode_varint(value as u64, out);
}

pub fn put_double(out: &mut Vec<u8>, number: u32, value: f64) {
    encode_varint(u64::from(number) << 3 | 1, out);
    out.extend_from_slice(&value.to_le_bytes());
}

pub fn put_bytes(out: &mut Vec<u8>, number: u32, bytes: &[u8]) {
    encode_varint(u64::from(number) << 3 | 2, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}
