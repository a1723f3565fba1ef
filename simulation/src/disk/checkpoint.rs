//! Raft snapshots on the simulated disk. A checkpoint is a point-in-time copy of the Raft metadata and the state
//! machine's data. It is sent to other servers as several files.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use trireme_raft::engine::{Checkpoint, CheckpointFile, DiskOperation, IncomingCheckpoint};
use twox_hash::XxHash64;

use super::{Disk, KeyValueMap};

/// Size of each file of a checkpoint.
const PART_BYTES: usize = 8 << 10;

/// The contents of a checkpoint.
#[derive(Clone)]
pub struct SimulatedCheckpoint {
    pub meta: KeyValueMap,
    pub state: KeyValueMap,
    files: Arc<Vec<(String, Bytes)>>,
}

fn write_file(pairs: &KeyValueMap) -> Vec<u8> {
    let mut bytes = Vec::new();
    for part in pairs.iter().flat_map(|(key, value)| [key, value]) {
        bytes.extend_from_slice(&(part.len() as u32).to_be_bytes());
        bytes.extend_from_slice(part);
    }
    bytes
}

fn read_file(mut bytes: &[u8]) -> io::Result<KeyValueMap> {
    let truncated = || io::Error::new(io::ErrorKind::InvalidData, "the checkpoint is truncated");
    let mut part = || -> io::Result<Option<Bytes>> {
        if bytes.is_empty() {
            return Ok(None);
        }
        let (length, rest) = bytes.split_first_chunk::<4>().ok_or_else(truncated)?;
        let length = u32::from_be_bytes(*length) as usize;
        let (part, rest) = rest.split_at_checked(length).ok_or_else(truncated)?;
        bytes = rest;
        Ok(Some(Bytes::copy_from_slice(part)))
    };
    let mut pairs = KeyValueMap::new();
    while let Some(key) = part()? {
        pairs.insert(key, part()?.ok_or_else(truncated)?);
    }
    Ok(pairs)
}

impl SimulatedCheckpoint {
    /// Creates a checkpoint, split into several files so that sending it takes several messages.
    pub fn new(meta: KeyValueMap, state: KeyValueMap) -> SimulatedCheckpoint {
        let bytes = Bytes::from(write_file(&state));
        let parts = bytes.len().div_ceil(PART_BYTES);
        let mut files = vec![("meta".to_owned(), Bytes::from(write_file(&meta)))];
        for (part, chunk) in bytes.chunks(PART_BYTES).enumerate() {
            files.push((part_name(part, parts), bytes.slice_ref(chunk)));
        }
        let files = Arc::new(files);
        SimulatedCheckpoint { meta, state, files }
    }
}

fn part_name(part: usize, parts: usize) -> String {
    format!("state-{part:04}-of-{parts}")
}

impl Checkpoint for SimulatedCheckpoint {
    fn meta(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(self.meta.get(key).cloned())
    }

    fn files(&self) -> io::Result<Vec<CheckpointFile>> {
        let files = self.files.iter().map(|(name, bytes)| CheckpointFile {
            name: name.clone(),
            size: bytes.len() as u64,
            version: XxHash64::oneshot(0, bytes),
        });
        Ok(files.collect())
    }

    fn import_bytes(&self) -> io::Result<u64> {
        Ok(self.files.iter().map(|(_, bytes)| bytes.len() as u64).sum())
    }

    fn read(&self, file: &str, offset: u64, limit: usize) -> DiskOperation<Bytes> {
        let found = self.files.iter().find(|(name, _)| name == file);
        let data = found.map(|(_, bytes)| {
            let start = bytes.len().min(offset as usize);
            bytes.slice(start..bytes.len().min(start + limit))
        });
        Box::pin(ready(data.ok_or_else(|| io::ErrorKind::NotFound.into())))
    }

    fn verify(&self) -> DiskOperation<()> {
        let files = self.files.iter();
        let files = files.map(|(name, bytes)| (name.clone(), bytes.to_vec()));
        Box::pin(ready(assemble(files.collect()).map(drop)))
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

pub struct CheckpointReceiver {
    disk: Arc<Disk>,
    files: BTreeMap<String, Vec<u8>>,
}

impl CheckpointReceiver {
    pub fn new(disk: Arc<Disk>) -> CheckpointReceiver {
        disk.inner().receiving += 1;
        CheckpointReceiver {
            disk,
            files: BTreeMap::new(),
        }
    }

    fn append(&mut self, file: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        self.disk.inner().allocate(data.len() as u64)?;
        let bytes = self.files.entry(file.to_owned()).or_default();
        if bytes.len() as u64 != offset {
            return Err(io::Error::other("checkpoint chunks arrived out of order"));
        }
        bytes.extend_from_slice(data);
        Ok(())
    }
}

impl Drop for CheckpointReceiver {
    fn drop(&mut self) {
        let mut inner = self.disk.inner();
        // A simulated crash may already have reset the counter to zero.
        inner.receiving = inner.receiving.saturating_sub(1);
    }
}

impl IncomingCheckpoint for CheckpointReceiver {
    fn write(&mut self, file: &str, offset: u64, data: Bytes) -> DiskOperation<()> {
        Box::pin(ready(self.append(file, offset, &data)))
    }

    fn remove(&mut self, file: &str) -> DiskOperation<()> {
        self.files.remove(file);
        Box::pin(ready(Ok(())))
    }

    fn finish(mut self: Box<Self>) -> DiskOperation<Arc<dyn Checkpoint>> {
        Box::pin(async move {
            self.disk.wait_for_sync().await;
            let checkpoint = assemble(std::mem::take(&mut self.files))?;
            Ok(Arc::new(checkpoint) as Arc<dyn Checkpoint>)
        })
    }
}

/// Builds a checkpoint from its files. Fails if a file is missing or truncated.
fn assemble(mut files: BTreeMap<String, Vec<u8>>) -> io::Result<SimulatedCheckpoint> {
    let missing =
        |name: &str| io::Error::new(io::ErrorKind::InvalidData, format!("{name} is missing"));
    let meta = files.remove("meta").ok_or_else(|| missing("meta"))?;
    let parts = files.len();
    let mut state = Vec::new();
    for part in 0..parts {
        let name = part_name(part, parts);
        let bytes = files.remove(&name).ok_or_else(|| missing(&name))?;
        state.extend_from_slice(&bytes);
    }
    let meta = read_file(&meta)?;
    Ok(SimulatedCheckpoint::new(meta, read_file(&state)?))
}
