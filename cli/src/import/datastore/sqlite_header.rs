//! Detects the damage that SQLite ignores, after <https://www.sqlite.org/fileformat2.html>.
//!
//! SQLite fills an incomplete last page with zeros, and treats a write-ahead log (WAL) with an invalid header as empty.
//! An import would then succeed with wrong or outdated objects.

use std::fs::File;
use std::os::unix::fs::FileExt;

use trireme_import::{Damage, Error};

/// The first bytes of an SQLite database.
pub const MAGIC: &[u8] = b"SQLite format 3\0";
const PAGE_SIZE_OFFSET: u64 = 16;
const MIN_PAGE_BYTES: u32 = 512;

/// The first word of a WAL. Its lowest bit is set if checksums read their input as big-endian words.
const WAL_MAGIC: u32 = 0x377f_0682;
const WAL_HEADER_BYTES: usize = 32;
/// Each page in a WAL follows a header of this size.
const FRAME_HEADER_BYTES: u64 = 24;

/// Verifies that `database` consists of whole pages, and that `wal` is empty or has a valid header for those pages.
pub fn verify(database: &File, wal: Option<&File>) -> Result<(), Error> {
    let database_bytes = database.metadata()?.len();
    if database_bytes < u64::from(MIN_PAGE_BYTES) {
        return Err(Damage::Truncated.into());
    }
    let page_bytes = read_page_size(database)?;
    if !database_bytes.is_multiple_of(u64::from(page_bytes)) {
        return Err(Damage::Truncated.into());
    }

    match wal {
        Some(wal) => verify_wal(wal, page_bytes),
        None => Ok(()),
    }
}

/// Returns true if `wal` ends within a page, as after an interrupted copy or a power loss.
pub fn is_wal_cut_short(database: &File, wal: &File) -> Result<bool, Error> {
    let frame_bytes = FRAME_HEADER_BYTES + u64::from(read_page_size(database)?);
    let wal_bytes = wal.metadata()?.len();
    let body_bytes = wal_bytes.saturating_sub(WAL_HEADER_BYTES as u64);
    Ok(!body_bytes.is_multiple_of(frame_bytes))
}

fn read_page_size(database: &File) -> Result<u32, Error> {
    let mut field = [0; 2];
    database.read_exact_at(&mut field, PAGE_SIZE_OFFSET)?;
    let page_bytes = match u16::from_be_bytes(field) {
        // The largest size does not fit into the field.
        1 => 1 << 16,
        size => u32::from(size),
    };
    if page_bytes < MIN_PAGE_BYTES || !page_bytes.is_power_of_two() {
        return Err(Damage::InvalidHeader.into());
    }
    Ok(page_bytes)
}

fn verify_wal(wal: &File, page_bytes: u32) -> Result<(), Error> {
    let wal_bytes = wal.metadata()?.len();
    if wal_bytes == 0 {
        return Ok(());
    }
    if wal_bytes < WAL_HEADER_BYTES as u64 {
        return Err(Damage::InvalidWal.into());
    }

    let mut header = [[0; 4]; WAL_HEADER_BYTES / 4];
    wal.read_exact_at(header.as_flattened_mut(), 0)?;
    let words = header.map(u32::from_be_bytes);
    let [magic, _version, wal_page_bytes, ..] = words;
    let [mut covered @ .., first_sum, second_sum] = words;
    if magic == WAL_MAGIC {
        covered = covered.map(u32::swap_bytes);
    }

    let is_valid = magic & !1 == WAL_MAGIC
        && wal_page_bytes == page_bytes
        && wal_checksum(&covered) == [first_sum, second_sum];
    match is_valid {
        true => Ok(()),
        false => Err(Damage::InvalidWal.into()),
    }
}

fn wal_checksum(words: &[u32]) -> [u32; 2] {
    let mut first_sum = 0_u32;
    let mut second_sum = 0_u32;
    let (pairs, _) = words.as_chunks::<2>();
    for [even, odd] in pairs {
        first_sum = first_sum.wrapping_add(*even).wrapping_add(second_sum);
        second_sum = second_sum.wrapping_add(*odd).wrapping_add(first_sum);
    }
    [first_sum, second_sum]
}
