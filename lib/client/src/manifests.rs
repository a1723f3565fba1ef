//! Reads the files that a command's `-f` flags name.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// A chart with many CRDs renders to about 10 MiB.
const MAX_FILE_BYTES: u64 = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("failed to read {0}: {1}")]
    Io(String, io::Error),
    #[error("{0} exceeds the limit of {1} MiB")]
    TooLarge(String, u64),
}

fn name(path: &Path) -> String {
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

/// Returns the name and content of each file, and of each YAML and JSON file in the directories.
pub fn read_all(
    paths: &[PathBuf],
) -> Result<impl Iterator<Item = Result<(String, Vec<u8>), ReadError>>, ReadError> {
    let mut files = Vec::new();
    for path in paths {
        match path.is_dir() {
            true => {
                find_files(path, &mut files).map_err(|error| ReadError::Io(name(path), error))?
            }
            false => files.push(path.clone()),
        }
    }
    Ok(files
        .into_iter()
        .map(|file| Ok((name(&file), read(&file, MAX_FILE_BYTES)?))))
}

/// Adds the manifests in a directory and its subdirectories. Links to directories are not followed.
fn find_files(directory: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    let mut entries = std::fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?;
    entries.sort_by_key(std::fs::DirEntry::file_name);
    for entry in entries
        .iter()
        .filter(|entry| !entry.file_name().to_string_lossy().starts_with('.'))
    {
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            find_files(&path, files)?;
        } else if path.extension().is_some_and(|extension| {
            ["yaml", "yml", "json"]
                .iter()
                .any(|known| extension.eq_ignore_ascii_case(known))
        }) {
            files.push(path);
        }
    }
    Ok(())
}
