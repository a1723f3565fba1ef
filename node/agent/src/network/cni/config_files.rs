//! Reads the node's CNI configuration directory.

use super::error::CniError;
use crate::error::FileError;
use std::io::Read;
use std::path::{Path, PathBuf};
use trireme_node_lifecycle::cni::Network;

/// A configuration has a few kilobytes. A longer file is cut, and is then invalid JSON.
const MAX_FILE_BYTES: u64 = 1 << 20;

fn list(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.retain(|path| {
        let extension = path.extension().and_then(|extension| extension.to_str());
        matches!(extension, Some("conf" | "conflist" | "json")) && path.is_file()
    });
    files.sort();
    files
}

fn read(path: &Path) -> Result<Network, CniError> {
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES).read_to_string(&mut text))
        .map_err(|error| FileError::new(path, error))?;
    Network::parse(&text, "").map_err(|cause| CniError::Config {
        origin: path.display().to_string(),
        cause,
    })
}

/// Returns the network of the first file. An invalid file is not skipped, or pods would join another network.
pub(super) fn first(directory: &Path) -> Result<Network, CniError> {
    match list(directory).first() {
        Some(path) => read(path),
        None => Err(CniError::NoConfiguration(directory.to_owned())),
    }
}

pub(super) fn named(directory: &Path, name: &str) -> Option<Network> {
    list(directory)
        .iter()
        .flat_map(|path| read(path))
        .find(|network| network.name == name)
}
