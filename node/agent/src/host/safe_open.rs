//! Safe opening of files in a directory with untrusted content.

use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// Opens a regular file or directory at `path` below `root`. Symlinks cannot escape `root`, and devices and FIFOs are
/// never opened.
pub(crate) fn open(root: &Path, path: &str) -> io::Result<File> {
    let open_flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve_flags = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let found = rustix::fs::openat2(
        File::open(root)?,
        format!("/{path}"),
        open_flags,
        Mode::empty(),
        resolve_flags,
    )?;
    let found = File::from(found);
    let kind = found.metadata()?.file_type();
    match kind.is_file() || kind.is_dir() {
        true => File::open(path_of(&found)),
        false => Err(io::Error::other("not a regular file or directory")),
    }
}

/// Returns a `/proc/self/fd` path that refers to this file while it is open.
pub(crate) fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_only_regular_files_inside_root() {
        let outer = tempfile::tempdir().unwrap();
        let root = outer.path().join("root");
        let other = outer.path().join("other");
        std::fs::create_dir(&root).unwrap();
        std::fs::write(&other, "").unwrap();
        std::fs::write(root.join("own"), "x").unwrap();
        std::os::unix::fs::symlink(&other, root.join("link")).unwrap();
        nix::unistd::mkfifo(&root.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(
            io::read_to_string(open(&root, "own").unwrap()).unwrap(),
            "x"
        );
        for path in ["../other", "link", "pipe"] {
            assert!(open(&root, path).is_err(), "{path}");
        }
    }
}
