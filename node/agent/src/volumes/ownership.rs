//! Applies a pod's `fsGroup` to the files of a volume.
//!
//! Another pod may modify the volume concurrently, and could insert a symlink that points outside the volume. Files are
//! therefore never accessed through a path that could follow such a symlink.

use k8s_openapi::api::core::v1::Pod;
use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The mode bits that are added to directories: full access for the group, and the setgid bit so that new files inherit
/// the group.
const DIRECTORY_MODE: u32 = 0o2770;
const FILE_MODE: u32 = 0o660;
/// Flags that open a file of any type without side effects.
const PATH_FLAGS: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// A pod's `fsGroup` and its change policy.
#[derive(Clone, Copy)]
pub(super) struct FsGroup {
    pub id: u32,
    /// True for `fsGroupChangePolicy: Always`, which applies the group even if the volume's root directory already has
    /// the right group and mode.
    always: bool,
}

impl FsGroup {
    pub fn of(pod: &Pod) -> Option<FsGroup> {
        let context = pod.spec.as_ref()?.security_context.as_ref()?;
        Some(FsGroup {
            id: u32::try_from(context.fs_group?).ok()?,
            always: context.fs_group_change_policy.as_deref() != Some("OnRootMismatch"),
        })
    }

    pub fn apply(self, volume: &Path) -> io::Result<()> {
        match !self.always && root_matches(volume, self.id)? {
            true => Ok(()),
            false => set_volume_group(volume, self.id),
        }
    }
}

/// Returns true if the volume's root already has the group and mode that [`set_volume_group`] sets.
fn root_matches(volume: &Path, group: u32) -> io::Result<bool> {
    let metadata = std::fs::metadata(volume)?;
    Ok(metadata.gid() == group && metadata.mode() & DIRECTORY_MODE == DIRECTORY_MODE)
}

/// Sets the group and group permissions on everything in a volume.
fn set_volume_group(volume: &Path, group: u32) -> io::Result<()> {
    let group = Gid::from_raw(group);
    let root_fd = rustix::fs::open(volume, PATH_FLAGS, Mode::empty())?;
    set_group(&root_fd, group)?;
    each_file(volume, |file| set_group(file, group))
}

/// Visits everything below a volume's root. Symlinks are visited but not followed.
pub(super) fn each_file(
    volume: &Path,
    visit: impl Fn(&OwnedFd) -> io::Result<()>,
) -> io::Result<()> {
    let is_directory = |mode| FileType::from_raw_mode(mode) == FileType::Directory;
    let root_fd = rustix::fs::open(volume, PATH_FLAGS, Mode::empty())?;
    let mut pending = Vec::new();
    if is_directory(rustix::fs::fstat(&root_fd)?.st_mode) {
        pending.push(PathBuf::from("."));
    }

    while let Some(path) = pending.pop() {
        let read = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve_flags = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let opened = rustix::fs::openat2(&root_fd, &path, read, Mode::empty(), resolve_flags);
        let Some(directory) = unless_replaced(opened)? else {
            continue;
        };
        for entry in Dir::read_from(&directory)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if matches!(name, b"." | b"..") {
                continue;
            }
            let flags = PATH_FLAGS | OFlags::NOFOLLOW;
            let opened = rustix::fs::openat(&directory, name, flags, Mode::empty());
            let Some(file) = unless_replaced(opened)? else {
                continue;
            };
            visit(&file)?;
            if is_directory(rustix::fs::fstat(&file)?.st_mode) {
                pending.push(path.join(OsStr::from_bytes(name)));
            }
        }
    }
    Ok(())
}

/// Converts the result of opening a file during a walk of a volume. An error that means that the file was removed or
/// replaced in the meantime becomes `Ok(None)`.
fn unless_replaced(opened: rustix::io::Result<OwnedFd>) -> io::Result<Option<OwnedFd>> {
    match opened {
        Ok(file) => Ok(Some(file)),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn set_group(file: &OwnedFd, group: Gid) -> io::Result<()> {
    rustix::fs::chownat(file, "", None, Some(group), AtFlags::EMPTY_PATH)?;
    let mode = rustix::fs::fstat(file)?.st_mode;
    let kind = FileType::from_raw_mode(mode);
    let added_mode = match kind {
        FileType::Directory => DIRECTORY_MODE,
        // Symlinks have no mode.
        FileType::Symlink => return Ok(()),
        _ => FILE_MODE,
    };
    // An `O_PATH` descriptor can be chmodded only through its `/proc/self/fd` path, which refers to the same file.
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let mode = std::fs::Permissions::from_mode(mode & 0o7777 | added_mode);
    std::fs::set_permissions(path, mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applies_group_only_inside_volume() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("volume");
        let outside = root.path().join("outside");
        std::fs::create_dir_all(volume.join("below")).unwrap();
        std::fs::write(volume.join("below/file"), "").unwrap();
        std::fs::create_dir(&outside).unwrap();
        std::fs::write(outside.join("file"), "").unwrap();
        let mode = |path: &Path| std::fs::metadata(path).unwrap().mode() & 0o7777;
        let private = std::fs::Permissions::from_mode(0o600);
        std::fs::set_permissions(outside.join("file"), private).unwrap();
        for (link, target) in [("dir", outside.clone()), ("file", outside.join("file"))] {
            std::os::unix::fs::symlink(target, volume.join(link)).unwrap();
        }
        let group = std::fs::metadata(&volume).unwrap().gid();
        let before = mode(&outside);
        assert!(!root_matches(&volume, group).unwrap());
        set_volume_group(&volume, group).unwrap();
        assert!(root_matches(&volume, group).unwrap());
        assert_eq!(mode(&volume.join("below/file")) & FILE_MODE, FILE_MODE);
        assert_eq!(mode(&volume.join("below")) & DIRECTORY_MODE, DIRECTORY_MODE);
        assert_eq!(mode(&outside.join("file")), 0o600);
        assert_eq!(mode(&outside), before);
    }
}
