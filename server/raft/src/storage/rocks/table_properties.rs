//! Reads from an SST file which column family it belongs to. RocksDB's C API does not expose table properties.
//!
//! This follows the block-based table format up to `format_version` 5. The footer points to the metaindex block, which
//! points to the properties block. Neither block is compressed.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::protocol::codec::Codec;

/// The footer has a checksum type, two padded block handles, a version and a magic number.
const FOOTER_BYTES: usize = 53;
const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
/// Limit on the size of the two blocks, which is about 1 KiB. A damaged handle can have any size.
const MAX_BLOCK_BYTES: u64 = 1 << 20;

/// The column family that an SST file was written for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableFamily {
    pub id: u64,
    /// It is empty if the file was imported from a Raft snapshot.
    pub name: String,
}

/// Returns the column family of an SST file, or `None` if the file is too damaged to tell.
pub fn family_of(path: &Path) -> Option<TableFamily> {
    let properties = properties_of(path)?;
    let id = properties.get(&b"rocksdb.column.family.id"[..])?;
    let name = properties.get(&b"rocksdb.column.family.name"[..]);
    Some(TableFamily {
        id: u64::take(&mut &id[..]).ok()?,
        name: String::from_utf8(name.cloned().unwrap_or_default()).ok()?,
    })
}

/// Returns the properties of an SST file by name, or `None` if they are unreadable.
pub fn properties_of(path: &Path) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
    let file = File::open(path).ok()?;
    let footer_offset = file
        .metadata()
        .ok()?
        .len()
        .checked_sub(FOOTER_BYTES as u64)?;
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, footer_offset).ok()?;
    if !footer.ends_with(&MAGIC.to_le_bytes()) {
        return None;
    }

    let metaindex = read_block(&file, &footer[1..])?;
    read_block(&file, metaindex.get(&b"rocksdb.properties"[..])?)
}

/// Returns the keys and values of the block whose offset and size are at the start of `handle`.
fn read_block(file: &File, mut handle: &[u8]) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
    let offset = u64::take(&mut handle).ok()?;
    let size = u64::take(&mut handle).ok()?;
    let mut block = vec![0; usize::try_from(size.min(MAX_BLOCK_BYTES)).ok()?];
    file.read_exact_at(&mut block, offset).ok()?;

    // The entries are followed by the offsets of their restart points, and by the number of those.
    let (rest, restarts) = block.split_last_chunk::<4>()?;
    let restart_bytes = usize::try_from(u32::from_le_bytes(*restarts)).ok()? * 4;
    let mut entries = &rest[..rest.len().checked_sub(restart_bytes)?];

    let mut pairs = BTreeMap::new();
    let mut key = Vec::new();
    while !entries.is_empty() {
        let shared_bytes = take_length(&mut entries)?;
        let suffix_bytes = take_length(&mut entries)?;
        let value_bytes = take_length(&mut entries)?;
        key.truncate(shared_bytes);
        key.extend_from_slice(entries.split_off(..suffix_bytes)?);
        pairs.insert(key.clone(), entries.split_off(..value_bytes)?.to_vec());
    }
    Some(pairs)
}

fn take_length(from: &mut &[u8]) -> Option<usize> {
    usize::try_from(u64::take(from).ok()?).ok()
}
