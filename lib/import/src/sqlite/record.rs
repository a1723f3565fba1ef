//! SQLite's encodings of integers and rows.

use crate::error::Damage;

/// SQLite's own upper limit for the columns of a table.
const MAX_COLUMNS: usize = 32_767;

/// The unread part of a page or a row.
pub(super) struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    pub fn at(bytes: &'a [u8], offset: usize) -> Result<Cursor<'a>, Damage> {
        bytes
            .get(offset..)
            .map(Cursor)
            .ok_or(Damage::ElementOutOfBounds)
    }

    pub fn take(&mut self, length: usize) -> Result<&'a [u8], Damage> {
        self.0.split_off(..length).ok_or(Damage::ElementOutOfBounds)
    }

    /// Reads a big-endian integer of `length` bytes.
    pub fn integer(&mut self, length: usize) -> Result<u64, Damage> {
        let bytes = self.take(length)?.iter();
        Ok(bytes.fold(0, |value, byte| (value << 8) | u64::from(*byte)))
    }

    /// Reads a big-endian integer with seven bits in each byte, except that a ninth byte has eight.
    pub fn varint(&mut self) -> Result<u64, Damage> {
        let mut value = 0;
        for _ in 0..8 {
            let byte = self.integer(1)?;
            value = (value << 7) | (byte & 0x7f);
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Ok((value << 8) | self.integer(1)?)
    }
}

/// The value of one column of a row.
pub(crate) enum Column<'a> {
    Null,
    /// The bits of a number. The columns that an import reads are never negative or fractional.
    Number(u64),
    /// A text or a blob.
    Bytes(&'a [u8]),
}

impl Column<'_> {
    /// Returns the value of a number, and 0 for other types.
    pub fn integer(&self) -> u64 {
        match self {
            Column::Number(value) => *value,
            _ => 0,
        }
    }

    /// Returns the content of a text or a blob, and nothing for other types.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Column::Bytes(bytes) => bytes,
            _ => &[],
        }
    }
}

/// Decodes a row, which has a header with the serial type of each column, followed by the values.
pub(super) fn columns(row: &[u8]) -> Result<Vec<Column<'_>>, Damage> {
    let header_bytes = Cursor(row).varint()? as usize;
    let mut values = Cursor(row);
    let mut header = Cursor(values.take(header_bytes)?);
    let _header_bytes = header.varint()?;

    let mut columns = Vec::new();
    while !header.0.is_empty() && columns.len() < MAX_COLUMNS {
        columns.push(match header.varint()? as usize {
            0 => Column::Null,
            length @ 1..=4 => Column::Number(values.integer(length)?),
            5 => Column::Number(values.integer(6)?),
            6 | 7 => Column::Number(values.integer(8)?),
            8 => Column::Number(0),
            9 => Column::Number(1),
            10 | 11 => return Err(Damage::MalformedRevision),
            serial_type => Column::Bytes(values.take((serial_type - 12) / 2)?),
        });
    }
    Ok(columns)
}
