//! Reads the files that a command's `-f` flags name.

mod selection;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

pub use selection::{Selection, Traversal, Warning};

/// A chart with many CRDs renders to about 10 MiB.
const MAX_FILE_BYTES: u64 = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("failed to read {0}: {1}")]
    Io(String, io::Error),
    #[error("{0} exceeds the limit of {1} MiB")]
    TooLarge(String, u64),
}

/// Returns the name of a path in messages.
pub fn name(path: &Path) -> String {
    if path == "-" {
        "standard input".into()
    } else {
        path.display().to_string()
    }
}

/// Reads a file, or for `-` the standard input.
pub fn read(path: &Path, max_bytes: u64) -> Result<Vec<u8>, ReadError> {
    let mut bytes = Vec::new();
    let length = match path == "-" {
        true => io::stdin().take(max_bytes + 1).read_to_end(&mut bytes),
        false => File::open(path).and_then(|file| file.take(max_bytes + 1).read_to_end(&mut bytes)),
    };
    match length.map_err(|error| ReadError::Io(name(path), error))? as u64 > max_bytes {
        true => Err(ReadError::TooLarge(name(path), max_bytes >> 20)),
        false => Ok(bytes),
    }
}

/// Returns the name and content of each file, and of each YAML and JSON file in the directories and their
/// subdirectories. [`Selection`] also offers kubectl's traversals, and warnings.
pub fn read_all(
    paths: &[PathBuf],
) -> Result<impl Iterator<Item = Result<(String, Vec<u8>), ReadError>>, ReadError> {
    Ok(Selection::new(paths, Traversal::Compatible)?.read())
}
