//! Atomic file replacement that is safe against power loss. Servers, nodes and commands write all their state files
//! through this crate.
//!
//! The content is written to a temporary file in the same directory, and that file is then renamed over the target.
//! Files have mode 0600, because most contain keys or Secret data.

#![forbid(unsafe_code)]

mod servers;

use std::ffi::OsString;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

pub use servers::{KnownServers, ServersFile};

/// Suffix of the temporary file. A temporary file may be left behind after a power loss.
pub const TEMP_SUFFIX: &str = ".new";

/// Atomically replaces a file. The content is durable when this returns.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, |file| file.write_all(bytes))
}

/// Like [`replace`], but `write` streams the content. Returns the result of `write`.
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

/// Atomically replaces a file without fsync, for data that is cheap to lose. Readers see the old or the new content,
/// but a power loss may leave an empty file.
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
    // Remove the partial temporary file. If the write failed because the disk is full, this frees the space again.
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
