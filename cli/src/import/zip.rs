//! Reads zip archives as `k3s etcd-snapshot save --compress` writes them: stored or deflated, and below 4 GiB.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use flate2::CrcReader;
use flate2::read::DeflateDecoder;

/// The signature of a local header, with which an archive starts.
pub const MAGIC: &[u8] = b"PK\x03\x04";
const LOCAL_HEADER_BYTES: usize = 30;
const LOCAL_NAME_LENGTH: Range<usize> = 26..28;
const LOCAL_EXTRA_LENGTH: Range<usize> = 28..30;

const END_SIGNATURE: &[u8] = b"PK\x05\x06";
const END_BYTES: usize = 22;
const END_ENTRY_COUNT: Range<usize> = 10..12;
const END_DIRECTORY_OFFSET: Range<usize> = 16..20;
const MAX_COMMENT_BYTES: usize = u16::MAX as usize;

const ENTRY_SIGNATURE: &[u8] = b"PK\x01\x02";
const ENTRY_BYTES: usize = 46;
const ENTRY_FLAGS: Range<usize> = 8..10;
const ENTRY_METHOD: Range<usize> = 10..12;
const ENTRY_CRC: Range<usize> = 16..20;
const ENTRY_COMPRESSED_SIZE: Range<usize> = 20..24;
const ENTRY_NAME_LENGTH: Range<usize> = 28..30;
const ENTRY_EXTRA_LENGTH: Range<usize> = 30..32;
const ENTRY_COMMENT_LENGTH: Range<usize> = 32..34;
const ENTRY_OFFSET: Range<usize> = 42..46;

const ENCRYPTED_FLAG: u32 = 1;
const STORED: u32 = 0;
const DEFLATED: u32 = 8;
/// The value of a field whose real value is in a Zip64 record.
const ZIP64: u32 = u32::MAX;

const DAMAGED: &str = "the zip archive is truncated or damaged";
const UNSUPPORTED: &str =
    "the zip archive uses encryption, Zip64 or an unsupported compression method; unpack it first";

/// An entry of the central directory. A local header is not enough, because k3s leaves its sizes empty.
pub struct Entry {
    pub name: String,
    header: Vec<u8>,
}

pub fn entries(archive: &mut File) -> Result<Vec<Entry>> {
    let tail_bytes = archive
        .metadata()?
        .len()
        .min((END_BYTES + MAX_COMMENT_BYTES) as u64);
    archive.seek(SeekFrom::End(-(tail_bytes as i64)))?;
    let tail = read(archive, tail_bytes as usize)?;
    let end = tail
        .windows(END_BYTES)
        .rfind(|record| record.starts_with(END_SIGNATURE))
        .context(DAMAGED)?;

    let directory_offset = field(end, END_DIRECTORY_OFFSET);
    ensure!(directory_offset != ZIP64, UNSUPPORTED);
    archive.seek(SeekFrom::Start(directory_offset.into()))?;
    (0..field(end, END_ENTRY_COUNT))
        .map(|_| Entry::read(archive))
        .collect()
}

impl Entry {
    fn read(archive: &mut File) -> Result<Entry> {
        let header = read(archive, ENTRY_BYTES)?;
        ensure!(header.starts_with(ENTRY_SIGNATURE), DAMAGED);
        let name = read(archive, field(&header, ENTRY_NAME_LENGTH) as usize)?;
        let skipped_bytes =
            field(&header, ENTRY_EXTRA_LENGTH) + field(&header, ENTRY_COMMENT_LENGTH);
        archive.seek_relative(skipped_bytes.into())?;
        Ok(Entry {
            name: String::from_utf8_lossy(&name).into_owned(),
            header,
        })
    }

    /// Passes the entry's content to `save`, and verifies its checksum.
    pub fn extract(
        &self,
        archive: &mut File,
        save: fn(&mut dyn Read) -> Result<File>,
    ) -> Result<File> {
        let compressed_bytes = field(&self.header, ENTRY_COMPRESSED_SIZE);
        let is_encrypted = field(&self.header, ENTRY_FLAGS) & ENCRYPTED_FLAG != 0;
        ensure!(!is_encrypted && compressed_bytes != ZIP64, UNSUPPORTED);

        archive.seek(SeekFrom::Start(field(&self.header, ENTRY_OFFSET).into()))?;
        let local_header = read(archive, LOCAL_HEADER_BYTES)?;
        let skipped_bytes =
            field(&local_header, LOCAL_NAME_LENGTH) + field(&local_header, LOCAL_EXTRA_LENGTH);
        archive.seek_relative(skipped_bytes.into())?;

        let compressed = archive.take(compressed_bytes.into());
        let content: Box<dyn Read> = match field(&self.header, ENTRY_METHOD) {
            STORED => Box::new(compressed),
            DEFLATED => Box::new(DeflateDecoder::new(compressed)),
            _ => bail!(UNSUPPORTED),
        };
        let mut content = CrcReader::new(content);
        let file = save(&mut content)?;
        ensure!(
            content.crc().sum() == field(&self.header, ENTRY_CRC),
            DAMAGED
        );
        Ok(file)
    }
}

fn read(archive: &mut File, length: usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    archive.read_exact(&mut bytes).context(DAMAGED)?;
    Ok(bytes)
}

/// Returns a little-endian field of a record.
fn field(record: &[u8], range: Range<usize>) -> u32 {
    let bytes = record[range].iter().rev();
    bytes.fold(0, |value, byte| (value << 8) | u32::from(*byte))
}
