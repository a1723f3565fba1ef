//! Build cache, keyed by the instruction, its parent layers and its input files.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::draft::Layer;
use crate::digest;
use crate::error::ImageError;
use crate::store::Inner;

/// Cache key: a digest of an instruction, its parent layers and its input files.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key(String);

impl Key {
    /// Computes the key from `inputs`, which must include everything that the result depends on.
    pub fn of(inputs: &impl Serialize) -> Self {
        // Serializing strings and lists to JSON cannot fail.
        Key(digest::of(&serde_json::to_vec(inputs).unwrap_or_default()))
    }

    pub fn file_name(&self) -> &str {
        self.0.trim_start_matches("sha256:")
    }
}

fn entry_path(store: &Inner, key: &Key) -> PathBuf {
    store.root.join("cache").join(key.file_name())
}

/// Returns the layer that the build cache holds for `key`, if both its unpacked files and its compressed blob still
/// exist. `Some(None)` is a cache hit for an instruction that produced no layer.
pub(crate) fn find(store: &Inner, key: &Key) -> Option<Option<Layer>> {
    let bytes = fs::read(entry_path(store, key)).ok()?;
    let result: Option<Layer> = serde_json::from_slice(&bytes).ok()?;
    let exists = |layer: &Layer| {
        store.layers.size_bytes(&layer.diff_id).is_some()
            && store
                .blobs
                .as_ref()
                .is_some_and(|blobs| blobs.has(&layer.packed.digest))
    };
    result.as_ref().is_none_or(exists).then_some(result)
}

pub(crate) fn insert(store: &Inner, key: &Key, result: &Option<Layer>) -> Result<(), ImageError> {
    let path = entry_path(store, key);
    let directory = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(directory)
        .and_then(|()| trireme_atomic_file::replace_unsynced(&path, &serde_json::to_vec(result)?))
        .map_err(|e| ImageError::io("write", &path, e))
}

/// Removes cache entries that do not refer to an existing layer.
pub(crate) fn sweep(store: &Inner) -> Result<(), ImageError> {
    let directory = store.root.join("cache");
    for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
        let key = Key(entry.file_name().to_string_lossy().into_owned());
        if find(store, &key).flatten().is_none() {
            fs::remove_file(entry.path()).map_err(|e| ImageError::io("remove", entry.path(), e))?;
        }
    }
    Ok(())
}
