//! Files that are there whole or not at all, whenever the power goes: the one way in which servers, nodes and commands write what
//! they read again.
//!
//! A file is written beside its place and renamed. Its owner alone can read it, since most hold keys, or what Secrets said.

#![forbid(unsafe_code)]

mod servers;

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

pub use servers::{KnownServers, ServersFile};

/// Of the file on its way; after a power cut one may be left.
pub const TEMP_SUFFIX: &str = ".new";

/// Replaces a file. It is on the disk when this returns.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, |file| file.write_all(bytes))
}

/// The same for what is written little by little; answers what `write` does.
pub fn replace_with<T>(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    let written = write_and_rename(path, write, true)?;
    let parent = path.parent();
    let parent = parent.filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
    Ok(written)
}

/// Replaces a file whose loss costs little, without waiting for the disk: readers find the old or the new content, and after a
/// power cut perhaps an empty file.
pub fn replace_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_and_rename(path, |file| file.write_all(bytes), false)
}

fn write_and_rename<T>(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
    sync: bool,
) -> io::Result<T> {
    let mut temporary = OsString::from(path);
    temporary.push(TEMP_SUFFIX);
    let temporary = PathBuf::from(temporary);
    let attempt = || {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = BufWriter::new(file.open(&temporary)?);
        let written = write(&mut file)?;
        let file = file.into_inner()?;
        if sync {
            file.sync_all()?;
        }
        std::fs::rename(&temporary, path)?;
        Ok(written)
    };
    // What a full disk has no room for must not stay on it.
    attempt().inspect_err(|_| drop(std::fs::remove_file(&temporary)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn failed_write_leaves_file_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        replace(&path, b"one").unwrap();
        replace_unsynced(&path, b"two").unwrap();
        let failed = replace_with(&path, |file| {
            file.write_all(b"thr")?;
            Err::<(), _>(io::Error::other("no room"))
        });
        assert!(failed.is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"two");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
