//! Content-addressed blob store for manifests, image configs and compressed layers in their original form. Only image
//! stores that push and export images use a blob store. The image store of a node does not need one.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::fs::{FlockOperation, flock};

use crate::digest::{self, Hashing};
use crate::error::ImageError;
use crate::manifest::Descriptor;

/// Maximum size of a manifest or image config, far above any real one.
const MAX_DOCUMENT_BYTES: u64 = 8 * 1024 * 1024;
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
/// Gzip compression level. Higher levels take twice as long and make layers only a few percent smaller.
pub(crate) const GZIP_LEVEL: u32 = 4;

pub(crate) struct Blobs {
    root: PathBuf,
}

/// Detects a layer's compression from its magic bytes and returns the media type suffix.
fn compression_suffix(start: &[u8]) -> &'static str {
    match start {
        [0x1f, 0x8b, ..] => "+gzip",
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "+zstd",
        _ => "",
    }
}

impl Blobs {
    pub fn open(root: PathBuf) -> Result<Self, ImageError> {
        fs::create_dir_all(&root).map_err(|e| ImageError::io("create", &root, e))?;
        Ok(Blobs { root })
    }

    pub fn path(&self, digest: &str) -> PathBuf {
        self.root.join(digest.trim_start_matches("sha256:"))
    }

    pub fn has(&self, digest: &str) -> bool {
        self.path(digest).is_file()
    }

    /// Moves a complete file, whose content has `digest`, into the store. The file must be on the same file system as
    /// the store.
    pub fn commit(&self, file: &Path, digest: &str) -> Result<(), ImageError> {
        let target = self.path(digest);
        File::open(file)
            .and_then(|file| file.sync_all())
            .and_then(|()| fs::rename(file, &target))
            .map_err(|e| ImageError::io("store", &target, e))
    }

    /// Stores a blob and returns its digest. `temporary` is a scratch path on the same file system that only the caller
    /// uses.
    pub fn put(&self, bytes: &[u8], temporary: &Path) -> Result<String, ImageError> {
        let digest = digest::of(bytes);
        if !self.has(&digest) {
            fs::write(temporary, bytes).map_err(|e| ImageError::io("write", temporary, e))?;
            self.commit(temporary, &digest)?;
        }
        Ok(digest)
    }

    /// Stores a layer from an archive and returns its descriptor. If `compress` is true, an uncompressed layer is
    /// gzipped first. Compression changes the layer's digest, so set `compress` only if no manifest references the
    /// original digest.
    pub fn store_layer(
        &self,
        layer: File,
        compress: bool,
        temporary: &Path,
    ) -> Result<Descriptor, ImageError> {
        let failed = |e: io::Error| ImageError::io("write", temporary, e);
        let mut layer = BufReader::new(layer);
        let suffix = compression_suffix(layer.fill_buf().map_err(failed)?);
        let mut target = Hashing::new(BufWriter::new(File::create(temporary).map_err(failed)?));
        if compress && suffix.is_empty() {
            let mut packed = GzEncoder::new(target, Compression::new(GZIP_LEVEL));
            io::copy(&mut layer, &mut packed).map_err(failed)?;
            target = packed.finish().map_err(failed)?;
        } else {
            io::copy(&mut layer, &mut target).map_err(failed)?;
        }
        let (mut file, digest) = target.finish();
        file.flush().map_err(failed)?;
        self.commit(temporary, &digest)?;
        self.layer(&digest)
    }

    pub fn read(&self, digest: &str) -> Result<Vec<u8>, ImageError> {
        let path = self.path(digest);
        let mut bytes = Vec::new();
        File::open(&path)
            .and_then(|file| file.take(MAX_DOCUMENT_BYTES).read_to_end(&mut bytes))
            .map_err(|e| ImageError::io("read", &path, e))?;
        digest::verify("stored blob", &bytes, digest)?;
        Ok(bytes)
    }

    /// Returns the descriptor of a stored layer, with the media type detected from its magic bytes.
    pub fn layer(&self, digest: &str) -> Result<Descriptor, ImageError> {
        let path = self.path(digest);
        let failed = |e: io::Error| ImageError::io("read", &path, e);
        let file = File::open(&path).map_err(failed)?;
        let size = file.metadata().map_err(failed)?.len();
        let mut start = Vec::new();
        file.take(4).read_to_end(&mut start).map_err(failed)?;
        Ok(Descriptor {
            media_type: format!("{LAYER_TYPE}{}", compression_suffix(&start)),
            digest: digest.to_owned(),
            size,
            platform: None,
            annotations: Default::default(),
        })
    }

    /// Removes all blobs that are not in `needed` and returns the number of bytes freed.
    pub fn sweep(&self, needed: &BTreeSet<String>) -> Result<u64, ImageError> {
        let failed = |e: io::Error| ImageError::io("prune", &self.root, e);
        let mut freed = 0;
        for entry in fs::read_dir(&self.root).map_err(failed)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if !needed.contains(&format!("sha256:{name}")) {
                freed += entry.metadata().map_or(0, |metadata| metadata.len());
                fs::remove_file(entry.path()).map_err(failed)?;
            }
        }
        Ok(freed)
    }

    /// Takes the blob store's file lock in shared mode. Hold the lock while adding an image, so that the image's blobs
    /// are not pruned before the image is tagged.
    pub fn lock_shared(&self) -> Result<File, ImageError> {
        self.lock(FlockOperation::LockShared)
    }

    /// Takes the exclusive store lock, which prevents images from being added. Returns `Busy` if the lock is held.
    pub fn try_lock_exclusive(&self) -> Result<File, ImageError> {
        self.lock(FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| ImageError::Busy {
                store: self.root.parent().unwrap_or(&self.root).to_path_buf(),
            })
    }

    fn lock(&self, operation: FlockOperation) -> Result<File, ImageError> {
        let handle = File::open(&self.root).map_err(|e| ImageError::io("open", &self.root, e))?;
        loop {
            match flock(&handle, operation) {
                Err(rustix::io::Errno::INTR) => {}
                result => {
                    return result
                        .map(|()| handle)
                        .map_err(|e| ImageError::io("lock", &self.root, e));
                }
            }
        }
    }
}
