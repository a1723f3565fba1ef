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
const FRAME_HEADER_BYTES: usize = 24;

/// The fields of a WAL header that are needed to verify its frames.
struct WalHeader {
    read_word: fn([u8; 4]) -> u32,
    /// Frames with another salt are left from before the last checkpoint.
    salt: [u32; 2],
    checksum: [u32; 2],
}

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
        Some(wal) => read_wal_header(wal, page_bytes).map(drop),
        None => Ok(()),
    }
}

/// Returns true if `wal` has no transaction, or if SQLite would ignore some of its frames. That is the result of an
/// interrupted copy, but an intact WAL can look the same, for example after a power loss.
pub fn may_wal_be_incomplete(database: &File, wal: &File) -> Result<bool, Error> {
    let page_bytes = read_page_size(database)?;
    let Some(header) = read_wal_header(wal, page_bytes)? else {
        return Ok(true);
    };
    let wal_bytes = wal.metadata()?.len();
    let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes as usize];
    if !(wal_bytes - WAL_HEADER_BYTES as u64).is_multiple_of(frame.len() as u64) {
        return Ok(true);
    }

    let mut checksum = header.checksum;
    let mut ends_with_commit = false;
    for offset in (WAL_HEADER_BYTES as u64..wal_bytes).step_by(frame.len()) {
        wal.read_exact_at(&mut frame, offset)?;
        let (frame_header, page) = frame.split_at(FRAME_HEADER_BYTES);
        let [
            page_number,
            pages_after_commit,
            salt @ ..,
            first_sum,
            second_sum,
        ] = big_endian_words::<6>(frame_header);
        if page_number == 0 {
            return Ok(true);
        }
        if salt != header.salt {
            continue;
        }

        for covered in [&frame_header[..8], page] {
            checksum = extend_checksum(checksum, covered, header.read_word);
        }
        if checksum != [first_sum, second_sum] {
            return Ok(true);
        }
        ends_with_commit = pages_after_commit != 0;
    }
    Ok(!ends_with_commit)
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

/// Returns `None` if the WAL is empty.
fn read_wal_header(wal: &File, page_bytes: u32) -> Result<Option<WalHeader>, Error> {
    let wal_bytes = wal.metadata()?.len();
    if wal_bytes == 0 {
        return Ok(None);
    }
    if wal_bytes < WAL_HEADER_BYTES as u64 {
        return Err(Damage::InvalidWal.into());
    }

    let mut bytes = [0; WAL_HEADER_BYTES];
    wal.read_exact_at(&mut bytes, 0)?;
    let [
        magic,
        _version,
        wal_page_bytes,
        _sequence,
        salt @ ..,
        first_sum,
        second_sum,
    ] = big_endian_words::<8>(&bytes);
    let header = WalHeader {
        read_word: match magic {
            WAL_MAGIC => u32::from_le_bytes,
            _ => u32::from_be_bytes,
        },
        salt,
        checksum: [first_sum, second_sum],
    };

    let covered = &bytes[..WAL_HEADER_BYTES - size_of_val(&header.checksum)];
    let is_valid = magic & !1 == WAL_MAGIC
        && wal_page_bytes == page_bytes
        && extend_checksum([0, 0], covered, header.read_word) == header.checksum;
    match is_valid {
        true => Ok(Some(header)),
        false => Err(Damage::InvalidWal.into()),
    }
}

fn big_endian_words<const COUNT: usize>(bytes: &[u8]) -> [u32; COUNT] {
    let (words, _) = bytes.as_chunks();
    std::array::from_fn(|index| u32::from_be_bytes(words[index]))
}

fn extend_checksum(checksum: [u32; 2], bytes: &[u8], read_word: fn([u8; 4]) -> u32) -> [u32; 2] {
    let [mut first_sum, mut second_sum] = checksum;
    let (words, _) = bytes.as_chunks();
    let (pairs, _) = words.as_chunks();
    for pair in pairs {
        let [even, odd] = pair.map(read_word);
        first_sum = first_sum.wrapping_add(even).wrapping_add(second_sum);
        second_sum = second_sum.wrapping_add(odd).wrapping_add(first_sum);
    }
    [first_sum, second_sum]
}
