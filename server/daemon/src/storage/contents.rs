//! Tells whether a data directory contains a server or a store, without modifying it.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::storage::directory::{
    Directory, IDENTITY, IDENTITY_COPY, RESTORE_STAGING, SETTING_ASIDE, TOKEN_PUBLISHED,
};

/// The directory, in the data directory and in `store/`, for what was [set aside](crate::replication::set_aside).
pub const SET_ASIDE: &str = "set-aside";
/// The directory in `store/` in which disaster recovery builds the next store.
pub const SALVAGE_DIRECTORY: &str = "making-salvage";
/// The entries of `store/` that are not part of the current store.
pub const NOT_IN_STORE: [&str; 3] = [SET_ASIDE, SALVAGE_DIRECTORY, "lost+found"];
/// Files that exist only after a server has run in the directory, or while a restore or a move is incomplete.
const FILES_OF_A_STARTED_SERVER: [&str; 6] = [
    "members.json",
    "repair.json",
    "kubeconfig",
    TOKEN_PUBLISHED,
    RESTORE_STAGING,
    SETTING_ASIDE,
];

/// Returns true if the directory `data` contains a server or its remains. The flags for a new server then do not apply.
pub fn contains_server(data: &Path) -> bool {
    let directory = Directory::at(data);
    let has_identity = [IDENTITY, IDENTITY_COPY].map(|name| directory.path(name).exists());
    has_identity.contains(&true) || has_data(&directory).unwrap_or(true)
}

/// Returns true if the store has data, or if a server has run in the directory.
pub fn has_data(directory: &Directory) -> Result<bool> {
    let mut files = FILES_OF_A_STARTED_SERVER.iter();
    Ok(files.any(|name| directory.path(name).exists()) || has_store(directory)?)
}

/// Returns true if the current store has any data.
pub fn has_store(directory: &Directory) -> Result<bool> {
    let store = directory.store();
    let failed = || format!("failed to read {}", store.display());
    for entry in entries(&store, &NOT_IN_STORE).with_context(failed)? {
        if size_of(&entry).with_context(failed)? > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the sorted entries of a directory, except those named in `excluded`. A missing directory has none.
pub fn entries(directory: &Path, excluded: &[&str]) -> io::Result<Vec<PathBuf>> {
    let listing = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listing => listing?,
    };
    let mut paths = Vec::new();
    for entry in listing {
        let entry = entry?;
        if !excluded.iter().any(|name| entry.file_name() == *name) {
            paths.push(entry.path());
        }
    }
    paths.sort();
    Ok(paths)
}

/// Returns the size of a file, or of all files below a directory.
pub fn size_of(path: &Path) -> io::Result<u64> {
    let metadata = path.symlink_metadata()?;
    if !metadata.is_dir() {
        return Ok(metadata.len());
    }
    entries(path, &[])?.iter().map(|entry| size_of(entry)).sum()
}
