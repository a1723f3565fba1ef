//! The store's image index, `images.json`, which lists the images and their names. Each process reloads the index when
//! another process has changed it, and a file lock serializes writers.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use trireme_sync::lock;

use crate::access::Access;
use crate::config::ImageConfig;
use crate::error::ImageError;
use crate::layer::Layers;
use crate::staging::flock_exclusive;

const FILE: &str = "images.json";
/// The access to the images that are not open. It is a separate file, because release 0.2.0 would drop it from the index.
const ACCESS_FILE: &str = "access.json";

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(crate) struct Index {
    pub images: BTreeMap<String, Record>,
    pub names: BTreeMap<String, Name>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub config: ImageConfig,
    /// Digests of the uncompressed layers, base layer first.
    pub layers: Vec<String>,
    /// True if the image was imported or built locally. Node image GC never removes it.
    pub kept: bool,
    /// Digest of the image's manifest. It is set only if the image store keeps the original manifests and compressed
    /// layers (blobs).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<String>,
    #[serde(skip)]
    pub access: Access,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Name {
    pub id: String,
    pub digest_reference: String,
}

impl Index {
    pub fn is_named(&self, id: &str) -> bool {
        self.names.values().any(|name| name.id == id)
    }

    fn restrictions(&self) -> BTreeMap<&String, &Access> {
        let access = self.images.iter().map(|(id, record)| (id, &record.access));
        access.filter(|(_, access)| !access.is_open()).collect()
    }
}

/// The inode, modification time and size of the index file `images.json`, used to detect changes. Every write renames a
/// new file into place, which changes these values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    modified_ns: (i64, i64),
    bytes: u64,
}

#[derive(Default)]
struct CachedIndex {
    stamp: Option<Stamp>,
    index: Index,
}

pub(crate) struct IndexFile {
    root: PathBuf,
    cached: Mutex<CachedIndex>,
}

/// A read guard for the current index. While the guard is held, this process cannot change the index.
pub(crate) struct IndexGuard<'a>(MutexGuard<'a, CachedIndex>);

impl std::ops::Deref for IndexGuard<'_> {
    type Target = Index;

    fn deref(&self) -> &Index {
        &self.0.index
    }
}

impl IndexFile {
    /// Creates a handle for the image index file in the directory `root`. The directory must exist.
    pub fn new(root: &Path) -> Self {
        IndexFile {
            root: root.to_path_buf(),
            cached: Mutex::default(),
        }
    }

    pub fn read(&self, layers: &Layers) -> Result<IndexGuard<'_>, ImageError> {
        let mut cached = lock(&self.cached);
        self.refresh(&mut cached, layers)?;
        Ok(IndexGuard(cached))
    }

    fn refresh(&self, cached: &mut CachedIndex, layers: &Layers) -> Result<(), ImageError> {
        let path = self.root.join(FILE);
        let stamp = stamp(&path)?;
        if stamp == cached.stamp {
            return Ok(());
        }
        let mut index: Index = read_or_default(&path)?;
        let mut restrictions: BTreeMap<String, Access> =
            read_or_default(&self.root.join(ACCESS_FILE))?;
        for (id, record) in &mut index.images {
            record.access = restrictions.remove(id).unwrap_or_default();
        }

        // Ignore an image if any of its layers is missing from the layer store.
        index
            .images
            .retain(|_, r| r.layers.iter().all(|l| layers.size_bytes(l).is_some()));
        let images = &index.images;
        index.names.retain(|_, n| images.contains_key(&n.id));
        *cached = CachedIndex { stamp, index };
        Ok(())
    }

    /// Applies `change` to the image index. The result is written to disk before the in-memory copy is updated. The
    /// image store's file lock is held throughout, so no other process can change the index or remove layers.
    pub fn change<T>(
        &self,
        layers: &Layers,
        change: impl FnOnce(&mut Index) -> Result<T, ImageError>,
    ) -> Result<T, ImageError> {
        let mut cached = lock(&self.cached);
        let _lock =
            flock_exclusive(&self.root).map_err(|e| ImageError::io("lock", &self.root, e))?;
        self.refresh(&mut cached, layers)?;
        let mut next = cached.index.clone();
        let changed = change(&mut next)?;
        let path = self.root.join(FILE);
        let text = |index: &Index| {
            serde_json::to_vec(index).map_err(|e| ImageError::io("encode", &path, e))
        };
        let new = text(&next)?;
        if next.restrictions() != cached.index.restrictions() {
            self.write_restrictions(&cached.index, &next)?;
        } else if cached.stamp.is_some() && new == text(&cached.index)? {
            return Ok(changed);
        }
        trireme_atomic_file::replace(&path, &new).map_err(|e| ImageError::io("write", &path, e))?;
        *cached = CachedIndex {
            stamp: stamp(&path)?,
            index: next,
        };
        Ok(changed)
    }

    /// Must be called before the index is written. Images that are being removed stay restricted, in case that fails.
    fn write_restrictions(&self, current: &Index, next: &Index) -> Result<(), ImageError> {
        let mut restrictions = current.restrictions();
        restrictions.retain(|id, _| !next.images.contains_key(*id));
        restrictions.extend(next.restrictions());

        let path = self.root.join(ACCESS_FILE);
        let text =
            serde_json::to_vec(&restrictions).map_err(|e| ImageError::io("encode", &path, e))?;
        trireme_atomic_file::replace(&path, &text).map_err(|e| ImageError::io("write", &path, e))
    }
}

fn read_or_default<T: Default + DeserializeOwned>(path: &Path) -> Result<T, ImageError> {
    match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|e| ImageError::io("decode", path, e)),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(T::default()),
        Err(e) => Err(ImageError::io("read", path, e)),
    }
}

fn stamp(path: &Path) -> Result<Option<Stamp>, ImageError> {
    match fs::metadata(path) {
        Ok(metadata) => Ok(Some(Stamp {
            inode: metadata.ino(),
            modified_ns: (metadata.mtime(), metadata.mtime_nsec()),
            bytes: metadata.len(),
        })),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(ImageError::io("stat", path, e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::staging::StagingDir;

    #[test]
    fn a_restriction_survives_a_release_that_rewrites_the_index() {
        let root = tempfile::tempdir().unwrap();
        let staging = StagingDir::new(root.path()).unwrap();
        let layers = Layers::open(root.path().join("layers"), staging).unwrap();
        let record = Record {
            config: ImageConfig::default(),
            layers: Vec::new(),
            kept: false,
            manifest: None,
            access: Access::Restricted(vec!["fingerprint".to_owned()]),
        };
        let add = |index: &mut Index| Ok(index.images.insert("id".to_owned(), record.clone()));
        IndexFile::new(root.path()).change(&layers, add).unwrap();

        // Release 0.2.0 writes back only the fields that it knows.
        let known =
            r#"{"images": {"id": {"config": CONFIG, "layers": [], "kept": false}}, "names": {}}"#;
        let config = serde_json::to_string(&record.config).unwrap();
        fs::write(root.path().join(FILE), known.replace("CONFIG", &config)).unwrap();

        let reopened = IndexFile::new(root.path());
        assert_eq!(
            reopened.read(&layers).unwrap().images["id"].access,
            record.access
        );
    }
}
