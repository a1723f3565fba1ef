//! Layer store. Each layer is unpacked once, named by its diff ID, and shared by all images and containers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use trireme_sync::lock;

use crate::digest::{self, Hashing};
use crate::error::ImageError;
use crate::staging::StagingDir;
use crate::{implicit_parents, unpack};

const CONTENT: &str = "content";
const RECORD: &str = "layer.json";

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Record {
    size_bytes: u64,
}

/// The layer store: a directory that contains one unpacked image layer per diff ID.
pub(crate) struct Layers {
    root: PathBuf,
    staging: StagingDir,
    /// Per-layer locks, so that concurrent pulls unpack a layer only once.
    locks: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// Reference counts of the layers that are in use by pulls in progress. Garbage collection skips these layers.
    pinned: Mutex<BTreeMap<String, usize>>,
}

/// A guard that protects layers from garbage collection until it is dropped.
pub(crate) struct Pin<'a> {
    layers: &'a Layers,
    digests: Vec<String>,
}

impl Drop for Pin<'_> {
    fn drop(&mut self) {
        let mut pinned = lock(&self.layers.pinned);
        for digest in &self.digests {
            if let Some(count) = pinned.get_mut(digest) {
                *count -= 1;
                if *count == 0 {
                    pinned.remove(digest);
                }
            }
        }
    }
}

impl Layers {
    /// Opens the layer store in `root`. Layers are unpacked in the `staging` directory and then renamed into `root`, so
    /// both must be on the same file system.
    pub fn open(root: PathBuf, staging: StagingDir) -> Result<Self, ImageError> {
        fs::create_dir_all(&root).map_err(|e| ImageError::io("create", &root, e))?;
        Ok(Layers {
            root,
            staging,
            locks: Mutex::new(BTreeMap::new()),
            pinned: Mutex::new(BTreeMap::new()),
        })
    }

    pub fn pin(&self, digests: &[String]) -> Pin<'_> {
        let mut pinned = lock(&self.pinned);
        for digest in digests {
            *pinned.entry(digest.clone()).or_insert(0) += 1;
        }
        Pin {
            layers: self,
            digests: digests.to_vec(),
        }
    }

    fn directory(&self, digest: &str) -> PathBuf {
        self.root.join(digest.trim_start_matches("sha256:"))
    }

    /// Returns the directory for a layer's files, whether or not it exists.
    pub fn content(&self, digest: &str) -> PathBuf {
        self.directory(digest).join(CONTENT)
    }

    /// Returns the OverlayFS lower directories, base layer first. OverlayFS rejects duplicate directories, so only the
    /// topmost occurrence of a repeated layer is kept. Dropping the lower occurrences does not change the merged file
    /// system.
    pub fn stack<'a>(&self, digests: impl DoubleEndedIterator<Item = &'a String>) -> Vec<PathBuf> {
        let mut seen = BTreeSet::new();
        let topmost = digests.rev().filter(|digest| seen.insert(*digest));
        let mut stack: Vec<PathBuf> = topmost.map(|digest| self.content(digest)).collect();
        stack.reverse();
        match implicit_parents::correction(&stack, &self.temporary("parents")) {
            Ok(layer) => stack.extend(layer),
            Err(error) => {
                tracing::warn!(%error, "failed to restore the owners and modes of an image's directories")
            }
        }
        stack
    }

    /// Returns the layer's size, or `None` if it is not in the store.
    pub fn size_bytes(&self, digest: &str) -> Option<u64> {
        let bytes = fs::read(self.directory(digest).join(RECORD)).ok()?;
        serde_json::from_slice::<Record>(&bytes)
            .ok()
            .map(|r| r.size_bytes)
    }

    pub fn lock_for(&self, digest: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = lock(&self.locks);
        // Remove the per-layer locks that no task holds or waits for, so that the map does not keep growing.
        locks.retain(|_, l| Arc::strong_count(l) > 1);
        locks.entry(digest.to_string()).or_default().clone()
    }

    /// Returns a unique temporary path in this process's staging directory.
    pub fn temporary(&self, kind: &str) -> PathBuf {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        self.staging.path().join(format!("{kind}-{number}"))
    }

    /// Unpacks a plain, gzip or zstd archive and verifies that its uncompressed digest is `digest`. The caller must
    /// hold the layer's lock.
    pub fn unpack(&self, archive: impl Read, digest: &str) -> Result<u64, ImageError> {
        let building = self.temporary("layer");
        let result = self.unpack_into(archive, digest, &building);
        if result.is_err() {
            let _ = fs::remove_dir_all(&building);
        }
        result
    }

    fn unpack_into(
        &self,
        archive: impl Read,
        digest: &str,
        building: &Path,
    ) -> Result<u64, ImageError> {
        let content = building.join(CONTENT);
        fs::create_dir_all(&content).map_err(|e| ImageError::io("create", &content, e))?;
        let short = digest
            .trim_start_matches("sha256:")
            .get(..12)
            .unwrap_or(digest);
        let damaged = |cause| ImageError::damaged_layer(short, cause);
        let mut plain = Hashing::new(decompress(archive).map_err(damaged)?);
        let unpack::Unpacked {
            bytes: size_bytes,
            implicit,
        } = unpack::unpack(&mut plain, &content, short)?;
        implicit_parents::record(&content, &implicit)
            .map_err(|e| ImageError::io("write to", building, e))?;
        // Read the rest of the stream, because the layer's digest also covers any bytes after the tar end-of-archive
        // marker.
        io::copy(&mut plain, &mut io::sink()).map_err(damaged)?;
        digest::compare(&format!("layer {short}"), &plain.digest(), digest)?;

        let record = building.join(RECORD);
        let text = serde_json::to_vec(&Record { size_bytes })
            .map_err(|e| ImageError::io("encode", &record, e))?;
        fs::write(&record, text).map_err(|e| ImageError::io("write", &record, e))?;
        self.commit(building, digest)?;
        Ok(size_bytes)
    }

    /// Moves a completely unpacked layer from the temporary directory `building` into the layer store.
    fn commit(&self, building: &Path, digest: &str) -> Result<(), ImageError> {
        // Sync all of the layer's files with one `syncfs` call, then publish the layer by renaming its directory.
        let handle = File::open(building).map_err(|e| ImageError::io("open", building, e))?;
        rustix::fs::syncfs(&handle).map_err(|e| ImageError::io("sync", building, e))?;
        let target = self.directory(digest);
        match fs::rename(building, &target) {
            // The rename failed because another process stored the same layer first. Discard this process's copy.
            Err(_) if self.size_bytes(digest).is_some() => {
                let _ = fs::remove_dir_all(building);
            }
            renamed => renamed.map_err(|e| ImageError::io("rename to", &target, e))?,
        }
        File::open(&self.root)
            .and_then(|d| d.sync_all())
            .map_err(|e| ImageError::io("sync", &self.root, e))
    }

    /// Adds a layer from another store on this host by hard-linking its files.
    pub fn share(&self, other: &Layers, digest: &str) -> Result<(), ImageError> {
        if self.size_bytes(digest).is_some() {
            return Ok(());
        }
        let source = other.directory(digest);
        let building = self.temporary("layer");
        let shared = link_tree(&source, &building)
            .map_err(|e| ImageError::io("hard-link the files of", &source, e))
            .and_then(|()| self.commit(&building, digest));
        if shared.is_err() {
            let _ = fs::remove_dir_all(&building);
        }
        shared
    }

    /// Returns the diff IDs of all layers in the store.
    pub fn list(&self) -> Result<Vec<String>, ImageError> {
        let entries =
            fs::read_dir(&self.root).map_err(|e| ImageError::io("list", &self.root, e))?;
        Ok(entries
            .flatten()
            .filter_map(|e| e.file_name().into_string().ok())
            .map(|hex| format!("sha256:{hex}"))
            .collect())
    }

    /// Moves a layer out of the store to a temporary path, which the caller must delete. Returns that path and the
    /// layer's size. Returns `None` if an image pull in this process is using (has pinned) the layer.
    pub fn move_for_deletion(&self, digest: &str) -> Result<Option<(PathBuf, u64)>, ImageError> {
        let trash = self.temporary("removed");
        let size_bytes = self.size_bytes(digest).unwrap_or(0);
        // Hold the `pinned` mutex until the layer has been renamed. Otherwise an image pull could start using the layer
        // between the check below and the rename.
        let pinned = lock(&self.pinned);
        if pinned.contains_key(digest) {
            return Ok(None);
        }
        let directory = self.directory(digest);
        fs::rename(&directory, &trash).map_err(|e| ImageError::io("remove", &directory, e))?;
        Ok(Some((trash, size_bytes)))
    }
}

/// Copies a directory tree using hard links. This is safe because a layer's files never change.
fn link_tree(source: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir(target)?;
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let destination = target.join(entry.file_name());
        match entry.file_type()?.is_dir() {
            true => link_tree(&entry.path(), &destination)?,
            false => fs::hard_link(entry.path(), destination)?,
        }
    }
    copy_directory_attributes(source, target)
}

/// Copies the owner, mode, extended attributes and modification time.
pub(crate) fn copy_directory_attributes(source: &Path, target: &Path) -> io::Result<()> {
    let metadata = fs::metadata(source)?;
    chown(target, Some(metadata.uid()), Some(metadata.gid()))?;
    fs::set_permissions(target, metadata.permissions())?;
    for name in xattr::list(source)? {
        if let Some(value) = xattr::get(source, &name)? {
            xattr::set(target, &name, &value)?;
        }
    }
    File::open(target)?.set_modified(metadata.modified()?)
}

/// Decompresses an archive. The compression format is detected from the archive's magic bytes, because media types are
/// unreliable.
pub(crate) fn decompress<'a>(archive: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut reader = BufReader::with_capacity(READ_BUFFER_BYTES, archive);
    let start = io::BufRead::fill_buf(&mut reader)?;
    if start.starts_with(&[0x1f, 0x8b]) {
        Ok(Box::new(flate2::bufread::MultiGzDecoder::new(reader)))
    } else if matches!(
        start,
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]
    ) {
        // The second pattern is a skippable zstd frame.

        Ok(Box::new(zstd::stream::read::Decoder::with_buffer(reader)?))
    } else {
        Ok(Box::new(reader))
    }
}

const READ_BUFFER_BYTES: usize = 128 * 1024;
