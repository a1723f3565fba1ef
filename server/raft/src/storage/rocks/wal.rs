//! Verification of RocksDB's write-ahead log (WAL) files before RocksDB replays them.
//!
//! RocksDB's point-in-time recovery stops at the first invalid record and reports success. That behaviour is correct
//! for a torn write, which was never synced, but it silently loses data in every other case. A torn write leaves a
//! truncated record, garbage at the end of the file, or sectors of zeros. If an invalid record is followed by intact
//! records and does not fit any of these patterns, the file is corrupt.
//!
//! This check needs nothing but the files, so it also covers received snapshots and the stores of earlier releases.
//! Damage that looks like a torn write is detected by the [sync marker](super::sync_marker).
//!
//! The manifest has the same format, and RocksDB skips a zeroed region in it just as silently.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::store_metadata::current_manifest;
use crate::types::damage::damaged;

/// A WAL is a sequence of blocks. A record does not cross a block boundary: a larger write is split into fragments.
const BLOCK_BYTES: usize = 32 << 10;
/// Size of a record header: a masked CRC-32C of the type and payload (4 bytes), the payload length (2 bytes) and the
/// type (1 byte).
const HEADER_BYTES: usize = 7;
/// The record types: a complete write (`FULL`), and the first and last fragments of a write that was split (`FIRST`,
/// `LAST`). Type 3 is a middle fragment.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const LAST: u8 = 4;
/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// Returns a description of the first corrupt WAL record in a database directory, if there is one.
pub(super) fn find_corruption(database: &Path) -> io::Result<Option<String>> {
    for entry in std::fs::read_dir(database)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".log")
            && let Some(offset) = corrupt_offset(&std::fs::read(entry.path())?)
        {
            return Ok(Some(format!(
                "write-ahead log {name} has a corrupt record at byte {offset}, followed by intact records"
            )));
        }
    }
    Ok(None)
}

/// Checks the manifest of a database that may have crashed, which can end with a torn write after its first
/// `synced_bytes`.
pub(super) fn verify_manifest(database: &Path, synced_bytes: u64) -> io::Result<()> {
    let name = current_manifest(database)?;
    let offset = match std::fs::read(database.join(&name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(damaged(format!("db/{name} is missing")));
        }
        bytes => corrupt_offset_with_synced(&bytes?, synced_bytes),
    };
    offset.map_or(Ok(()), |offset| Err(corrupt_manifest(&name, offset)))
}

fn corrupt_manifest(name: &str, offset: usize) -> io::Error {
    damaged(format!("{name} has a corrupt record at byte {offset}"))
}

/// Checks the manifest of a checkpoint. It contains only completed writes, so every record must be intact.
pub(super) fn verify_checkpoint_manifest(checkpoint: &Path) -> io::Result<()> {
    let name = current_manifest(checkpoint)?;
    let file = File::open(checkpoint.join(&name))?;
    let mut block = Vec::new();
    let mut start = 0;
    while (&file).take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
        if let Some(offset) = first_invalid(&block) {
            return Err(corrupt_manifest(&name, start + offset));
        }
        start += block.len();
        block.clear();
    }
    Ok(())
}

fn corrupt_offset(wal: &[u8]) -> Option<usize> {
    corrupt_offset_with_synced(wal, 0)
}

/// Returns the offset of the first invalid record, unless a torn write explains it. No write within the first
/// `synced_bytes` can be torn.
fn corrupt_offset_with_synced(wal: &[u8], synced_bytes: u64) -> Option<usize> {
    let invalid = first_invalid(wal)?;
    let intact = (invalid + 1..wal.len()).find(|offset| record_at(wal, *offset).is_some())?;
    let is_synced = synced_bytes >= intact as u64;
    let is_torn =
        !is_synced && has_unwritten_sector(wal, invalid, intact) && !replay_resumes(wal, invalid);
    (!is_torn).then_some(invalid)
}

fn first_invalid(wal: &[u8]) -> Option<usize> {
    let mut offset = 0;
    while offset < wal.len() {
        offset = match record_at(wal, offset) {
            Some((_, end)) => end,
            // If the rest of a block is too short for a record header, those bytes are padding.
            None if next_block(offset) - offset < HEADER_BYTES => next_block(offset),
            None => return Some(offset),
        };
    }
    None
}

/// Returns the type and the end offset of the record at `offset`, if it is intact.
fn record_at(wal: &[u8], offset: usize) -> Option<(u8, usize)> {
    let rest = wal.get(offset..next_block(offset).min(wal.len()))?;
    let [a, b, c, d, low, high, kind] = *rest.first_chunk()?;
    let length = HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
    let covered = rest.get(HEADER_BYTES - 1..length)?;
    let is_intact =
        (FULL..=LAST).contains(&kind) && checksum(covered) == u32::from_le_bytes([a, b, c, d]);
    is_intact.then_some((kind, offset + length))
}

/// Appends a record that is smaller than a block to a WAL or a manifest.
pub(super) fn append_record(log: &mut Vec<u8>, payload: &[u8]) {
    let block_end = next_block(log.len());
    if block_end - log.len() < HEADER_BYTES {
        log.resize(block_end, 0);
    }

    let room = next_block(log.len()) - log.len() - HEADER_BYTES;
    match payload.split_at_checked(room) {
        Some((first, last)) if !last.is_empty() => {
            append_fragment(log, FIRST, first);
            append_fragment(log, LAST, last);
        }
        _ => append_fragment(log, FULL, payload),
    }
}

fn append_fragment(log: &mut Vec<u8>, kind: u8, payload: &[u8]) {
    let covered = [&[kind], payload].concat();
    log.extend(checksum(&covered).to_le_bytes());
    log.extend((payload.len() as u16).to_le_bytes());
    log.extend(covered);
}

/// Returns RocksDB's masked CRC-32C of the bytes.
fn checksum(bytes: &[u8]) -> u32 {
    const MASK_DELTA: u32 = 0xA282_EAD8;
    crc32c::crc32c(bytes)
        .rotate_right(15)
        .wrapping_add(MASK_DELTA)
}

fn next_block(offset: usize) -> usize {
    (offset + 1).next_multiple_of(BLOCK_BYTES)
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Returns true if the byte range `start..end` of the WAL contains an all-zero disk sector, which a power loss may have
/// left unwritten. In the first sector, only the bytes from `start` on are checked, because the earlier bytes belong to
/// a previous write.
fn has_unwritten_sector(wal: &[u8], start: usize, end: usize) -> bool {
    let boundary = (start + 1).next_multiple_of(SECTOR_BYTES);
    if boundary > end {
        return false;
    }
    let (sectors, _) = wal[boundary..end].as_chunks::<SECTOR_BYTES>();
    is_zero(&wal[start..boundary]) || sectors.iter().any(|sector| is_zero(sector))
}

/// Returns true if RocksDB's recovery would skip a zeroed region of the WAL at `offset` and replay the writes after it,
/// silently losing the writes inside it. This can happen because RocksDB treats a record header of zeros as
/// preallocated space, and continues with the next block.
fn replay_resumes(wal: &[u8], mut offset: usize) -> bool {
    while wal.get(offset..offset + HEADER_BYTES).is_some_and(is_zero) {
        offset = next_block(offset);
    }
    record_at(wal, offset).is_some_and(|(kind, _)| kind == FULL || kind == FIRST)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a WAL written by RocksDB that contains one put for each value size in `sizes`. Each put is one record,
    /// or several fragments if it is large.
    fn wal_of(sizes: &[usize]) -> Vec<u8> {
        let directory = tempfile::TempDir::new().unwrap();
        let database = rocksdb::DB::open_default(directory.path()).unwrap();
        for size in sizes {
            database.put("key", vec![b'v'; *size]).unwrap();
        }
        let mut paths = std::fs::read_dir(&directory)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let path = paths.find(|path| path.extension().is_some_and(|extension| extension == "log"));
        std::fs::read(path.unwrap()).unwrap()
    }

    fn record_end(wal: &[u8], offset: usize) -> usize {
        record_at(wal, offset).unwrap().1
    }

    #[test]
    fn every_bit_flip_before_the_last_record_is_corruption() {
        let mut wal = wal_of(&[10, 600, 1, 40]);
        assert_eq!(first_invalid(&wal), None);
        let last = (0..3).fold(0, |offset, _| record_end(&wal, offset));
        for bit in 0..8 * last {
            wal[bit / 8] ^= 1 << (bit % 8);
            assert!(corrupt_offset(&wal).is_some(), "bit {bit}");
            wal[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn fragments_and_block_padding_are_valid() {
        // Choose the size of the first value so that its record ends 0 to 11 bytes before the end of a WAL block. This
        // covers the cases in which the rest of the block is padding.
        let overhead = wal_of(&[30_000]).len() - 30_000;
        for left in 0..12 {
            let wal = wal_of(&[BLOCK_BYTES - overhead - left, 100_000, 5]);
            assert_eq!(record_end(&wal, 0), BLOCK_BYTES - left);
            assert_eq!(first_invalid(&wal), None, "{left}");
        }
    }

    #[test]
    fn torn_writes_are_not_corruption() {
        let wal = wal_of(&[100, 3_000, 100, 40_000, 100]);
        for length in (0..wal.len()).step_by(97) {
            assert_eq!(corrupt_offset(&wal[..length]), None, "cut at {length}");
        }
        for filler in [0, 1, 0xFF] {
            let extended = [&wal[..], &[filler; 5_000]].concat();
            assert_eq!(corrupt_offset(&extended), None, "tail of {filler}");
        }
        // Simulate a torn write in which later sectors reached the disk but an earlier sector did not.
        for unwritten in [record_end(&wal, 0)..512, 1024..1536] {
            let mut torn = wal.clone();
            torn[unwritten.clone()].fill(0);
            assert_eq!(corrupt_offset(&torn), None, "{unwritten:?}");
        }
    }

    #[test]
    fn a_zeroed_sector_is_corruption_only_if_it_was_synced() {
        let mut wal = wal_of(&[100, 3_000, 100]);
        let start = record_end(&wal, 0);
        let end = record_end(&wal, start);
        wal[1024..1536].fill(0);

        assert_eq!(corrupt_offset_with_synced(&wal, end as u64), Some(start));
        // The synced size may have been measured in the middle of a write.
        assert_eq!(corrupt_offset_with_synced(&wal, 1024), None);
    }

    #[test]
    fn a_gap_that_replay_would_skip_is_corruption() {
        let overhead = wal_of(&[30_000]).len() - 30_000;
        let mut wal = wal_of(&[BLOCK_BYTES - overhead, 100]);
        wal[..SECTOR_BYTES].fill(0);
        assert_eq!(corrupt_offset(&wal), Some(0));
    }

    #[test]
    fn appended_records_are_valid_at_every_block_boundary() {
        for payload_bytes in 1..80 {
            let mut log = Vec::new();
            while log.len() < 2 * BLOCK_BYTES {
                append_record(&mut log, &vec![7; payload_bytes]);
            }
            assert_eq!(first_invalid(&log), None, "{payload_bytes}");
        }
    }
}
