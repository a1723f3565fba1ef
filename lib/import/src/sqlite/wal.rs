//! SQLite's write-ahead log (WAL), which has the pages that have not been copied into the database file yet.

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;

use super::record::Cursor;
use crate::error::{Damage, Error};

/// The magic number. Its lowest bit is set if checksums read their input as big-endian words.
const MAGIC: u64 = 0x377f_0682;
const HEADER_BYTES: usize = 32;
const HEADER_PAGE_SIZE_OFFSET: usize = 8;
const HEADER_SALT: Range<usize> = 16..24;
const HEADER_CHECKSUM: Range<usize> = 24..32;

const FRAME_HEADER_BYTES: usize = 24;
/// The size of the database, which is set only in the last frame of a transaction.
const FRAME_COMMIT_SIZE: Range<usize> = 4..8;
const FRAME_SALT: Range<usize> = 8..16;
const FRAME_CHECKSUM: Range<usize> = 16..24;

pub(super) struct Wal<R> {
    pub file: R,
    /// The offset in `file` of the latest committed version of each page.
    pub page_offsets: BTreeMap<u64, u64>,
}

impl<R: Read + Seek> Wal<R> {
    /// Indexes the committed transactions. Returns `None` if the log is empty.
    ///
    /// As in SQLite's recovery, the log ends at the first frame that is incomplete or invalid.
    pub fn open(mut file: R, page_bytes: usize) -> Result<Option<Wal<R>>, Error> {
        let length = file.seek(SeekFrom::End(0))?;
        if length == 0 {
            return Ok(None);
        }
        if length < HEADER_BYTES as u64 {
            return Err(Damage::InvalidWal.into());
        }
        let mut header = [0; HEADER_BYTES];
        file.rewind()?;
        file.read_exact(&mut header)?;
        let mut checksum = verify_header(&header, page_bytes)?;

        let mut page_offsets = BTreeMap::new();
        let mut uncommitted = Vec::new();
        let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes];
        let mut offset = HEADER_BYTES as u64;
        while offset + frame.len() as u64 <= length {
            file.read_exact(&mut frame)?;
            checksum.update(&frame[..FRAME_SALT.start]);
            checksum.update(&frame[FRAME_HEADER_BYTES..]);
            if frame[FRAME_SALT] != header[HEADER_SALT] || !checksum.matches(&frame[FRAME_CHECKSUM])
            {
                break;
            }

            let page_number = Cursor::at(&frame, 0)?.integer(4)?;
            uncommitted.push((page_number, offset + FRAME_HEADER_BYTES as u64));
            if frame[FRAME_COMMIT_SIZE] != [0; 4] {
                page_offsets.extend(uncommitted.drain(..));
            }
            offset += frame.len() as u64;
        }
        Ok(Some(Wal { file, page_offsets }))
    }
}

/// Verifies the log's header, and returns its checksum, which that of the first frame continues.
fn verify_header(header: &[u8], page_bytes: usize) -> Result<Checksum, Damage> {
    let magic = Cursor::at(header, 0)?.integer(4)?;
    let mut checksum = Checksum {
        is_big_endian: magic & 1 == 1,
        first: 0,
        second: 0,
    };
    checksum.update(&header[..HEADER_CHECKSUM.start]);

    let is_valid = magic & !1 == MAGIC
        && Cursor::at(header, HEADER_PAGE_SIZE_OFFSET)?.integer(4)? == page_bytes as u64
        && checksum.matches(&header[HEADER_CHECKSUM]);
    is_valid.then_some(checksum).ok_or(Damage::InvalidWal)
}

struct Checksum {
    is_big_endian: bool,
    first: u32,
    second: u32,
}

impl Checksum {
    fn update(&mut self, bytes: &[u8]) {
        let decode = if self.is_big_endian {
            u32::from_be_bytes
        } else {
            u32::from_le_bytes
        };
        let (words, _) = bytes.as_chunks::<4>();
        let (pairs, _) = words.as_chunks::<2>();
        for [even, odd] in pairs {
            self.first = self
                .first
                .wrapping_add(decode(*even))
                .wrapping_add(self.second);
            self.second = self
                .second
                .wrapping_add(decode(*odd))
                .wrapping_add(self.first);
        }
    }

    fn matches(&self, stored: &[u8]) -> bool {
        stored == [self.first.to_be_bytes(), self.second.to_be_bytes()].as_flattened()
    }
}
