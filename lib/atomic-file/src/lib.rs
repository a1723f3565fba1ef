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
pub const BESIDE: &str = ".new";

/// Replaces a file. It is on the disk when this returns.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    fill(path, |file| file.write_all(bytes))
}

/// The same for what is written little by little; answers what `write` does.
pub fn fill<T>(path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<T>) -> io::Result<T> {
    let written = beside(path, write, true)?;
    let parent = path.parent();
    let parent = parent.filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
    Ok(written)
}

/// Replaces a file whose loss costs little, without waiting for the disk: readers find the old or the new content, and after a
/// power cut perhaps an empty file.
pub fn replace_soon(path: &Path, bytes: &[u8]) -> io::Result<()> {
    beside(path, |file| file.write_all(bytes), false)
}

fn beside<T>(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
    sync: bool,
) -> io::Result<T> {
    let mut fresh = OsString::from(path);
    fresh.push(BESIDE);
    let fresh = PathBuf::from(fresh);
    let make = || {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = BufWriter::new(file.open(&fresh)?);
        let written = write(&mut file)?;
        let file = file.into_inner()?;
        if sync {
            file.sync_all()?;
        }
        std::fs::rename(&fresh, path)?;
        Ok(written)
    };
    // What a full disk has no room for must not stay on it.
    make().inspect_err(|_| drop(std::fs::remove_file(&fresh)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_is_replaced_whole_or_not_at_all() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        replace(&path, b"one").unwrap();
        replace_soon(&path, b"two").unwrap();
        let failed = fill(&path, |file| {
            file.write_all(b"thr")?;
            Err::<(), _>(io::Error::other("no room"))
        });
        assert!(failed.is_err());
        assert_eq!(std::fs::read(&path).unwrap(), b"two");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}
