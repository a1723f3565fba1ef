//! Host mount table helpers, and shared mounts for mount propagation between the host and containers.

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{AtFlags, CWD, StatxFlags};

use crate::error::{self, ContainerError};
use crate::subpath;

/// An entry of `/proc/self/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountPoint {
    pub path: PathBuf,
    /// True if the mount has shared propagation, so that submounts propagate to and from its peers.
    pub shared: bool,
    /// The type of the file system, such as `tmpfs`.
    pub fs_type: String,
    id: u64,
    parent: u64,
    /// The `major:minor` device number of the mounted file system. The next field, `root`, is the directory within that
    /// file system that is mounted.
    device: String,
    root: PathBuf,
}

impl MountPoint {
    /// Returns true if this mount is a bind mount of a directory onto itself.
    fn is_self_bind(&self, all: &[MountPoint]) -> bool {
        let Some(parent) = all.iter().find(|mount| mount.id == self.parent) else {
            return false;
        };
        let relative = self.path.strip_prefix(&parent.path);
        parent.device == self.device
            && relative.is_ok_and(|relative| parent.root.join(relative) == self.root)
    }
}

/// Returns all mounts, oldest first. The function reads only the mount table, so it does not block on an unreachable
/// network file system.
pub fn mount_points() -> io::Result<Vec<MountPoint>> {
    let text = std::fs::read_to_string("/proc/self/mountinfo")?;
    Ok(text.lines().filter_map(parse_line).collect())
}

/// Parses a line such as `36 35 98:0 /part /mnt rw,noatime shared:1 - ext4 /dev/sda1 rw`. Any number of optional fields
/// can appear in place of `shared:1`.
fn parse_line(line: &str) -> Option<MountPoint> {
    let mut fields = line.split(' ');
    let mut next = || fields.next();
    let id = next()?.parse().ok()?;
    let parent = next()?.parse().ok()?;
    let device = next()?.to_owned();
    let root = next()?;
    let path = next()?;
    let optional: Vec<&str> = fields.by_ref().take_while(|field| *field != "-").collect();
    Some(MountPoint {
        id,
        parent,
        device,
        root: unescape_path(root),
        path: unescape_path(path),
        shared: optional.iter().any(|field| field.starts_with("shared:")),
        fs_type: fields.next()?.to_owned(),
    })
}

/// Decodes a mountinfo path, in which whitespace and backslashes are escaped as three octal digits.
fn unescape_path(text: &str) -> PathBuf {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let digits = after.get(..3).filter(|_| first == b'\\');
        let code = digits
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(code.unwrap_or(first));
        rest = if code.is_some() { &after[3..] } else { after };
    }
    PathBuf::from(OsString::from_vec(bytes))
}

/// Makes `directory` a shared mount, so that submounts propagate in both directions between the host and containers.
/// Does nothing if the directory is already on a shared mount, which is the default with systemd. Otherwise,
/// bind-mounts the directory onto itself. The bind mount would hide existing submounts, so the function fails if the
/// directory has any.
pub fn share(directory: &Path) -> io::Result<()> {
    let directory = directory.canonicalize()?;
    let containing = containing_mount(&directory)?;
    if containing.shared {
        return Ok(());
    }
    if containing.path != directory {
        let inside = |mount: &MountPoint| mount.path.starts_with(&directory);
        if let Some(inner) = mount_points()?.into_iter().find(inside) {
            let inner = inner.path.display();
            return Err(io::Error::other(format!(
                "cannot make the directory a shared mount because {inner} is already mounted inside it"
            )));
        }
        let none = None::<&str>;
        mount(Some(&directory), &directory, none, MsFlags::MS_BIND, none)?;
    }
    let none = None::<&str>;
    mount(none, &directory, none, MsFlags::MS_SHARED, none)?;
    Ok(())
}

/// Returns true if `directory` is on a shared mount.
pub fn is_shared(directory: &Path) -> io::Result<bool> {
    Ok(containing_mount(directory)?.shared)
}

/// A detached copy of a mount. It keeps the file system or namespace alive, so that it can be mounted again.
#[derive(Debug)]
pub struct MountCopy(OwnedFd);

impl MountCopy {
    pub fn of(path: &Path) -> Result<MountCopy, ContainerError> {
        subpath::clone_mount(path).map(MountCopy)
    }

    /// Mounts the file system at `path`, which is created if necessary.
    pub fn mount_at(&mut self, path: &Path) -> Result<(), ContainerError> {
        subpath::attach(&self.0, path)?;
        // The descriptor now refers to the attached mount, and would keep it busy.
        *self = MountCopy::of(path)?;
        Ok(())
    }
}

/// Undoes [`share`]. If `directory` is bind-mounted onto itself, unmounts it together with all of its submounts.
pub fn unshare(directory: &Path) -> io::Result<()> {
    let directory = match directory.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    let all = mount_points()?;
    let is_share_mount = |mount: &MountPoint| mount.path == directory && mount.is_self_bind(&all);
    if all.iter().any(is_share_mount) {
        umount2(&directory, MntFlags::MNT_DETACH)?;
    }
    Ok(())
}

/// Deletes a directory tree, and succeeds if it does not exist. Fails without deleting anything while a file system is
/// mounted in the tree, so that the mounted file system's data is never deleted.
pub fn remove_tree(directory: &Path) -> io::Result<()> {
    let remove = || {
        // Canonicalize the path, because the kernel lists mounts by canonical path. Leave the last component
        // unresolved: if it is a symlink, the link is deleted and not its target.
        let canonical = match directory.parent().zip(directory.file_name()) {
            Some((parent, name)) if directory.is_absolute() => parent.canonicalize()?.join(name),
            _ => directory.canonicalize()?,
        };
        let inside = |mount: &MountPoint| mount.path.starts_with(&canonical);
        if let Some(mount) = mount_points()?.into_iter().find(inside) {
            let message = format!(
                "{} is a mount point; unmount it first",
                mount.path.display()
            );
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
        }
        std::fs::remove_dir_all(directory)
    };
    match remove() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the mount that contains `path`.
fn containing_mount(path: &Path) -> io::Result<MountPoint> {
    let status = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID)?;
    mount_points()?
        .into_iter()
        .find(|mount| mount.id == status.stx_mnt_id)
        .ok_or_else(|| io::Error::other("the path is not on any mount visible to this process"))
}

/// Fails unless `path` is on a shared mount, which a volume with `mountPropagation: Bidirectional` requires. Otherwise,
/// mounts that the container creates in the volume would not propagate to the host. A CSI driver in that container
/// would appear to work, but other pods would see empty directories instead of their volumes.
pub(crate) fn require_shared(path: &Path) -> Result<(), ContainerError> {
    let containing = containing_mount(path).map_err(|e| {
        ContainerError::create(format!(
            "failed to mount {path:?}: {}",
            error::os_message(&e)
        ))
    })?;
    if containing.shared {
        return Ok(());
    }
    Err(ContainerError::create(format!(
        "path {path:?} is mounted on {:?} but it is not a shared mount",
        containing.path
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_mountinfo() {
        let text = "22 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
                    40 22 8:1 /var/lib/a\\040b /var/lib/a\\040b rw,noatime - ext4 /dev/sda1 rw\n\
                    41 22 8:1 /other /srv rw master:3 - ext4 shared:9 rw\n\
                    42 22 8:2 /srv /srv rw master:3 shared:4 - ext4 /dev/sdb1 rw";
        let all: Vec<MountPoint> = text.lines().filter_map(parse_line).collect();
        let shared: Vec<bool> = all.iter().map(|mount| mount.shared).collect();
        assert_eq!(shared, [true, false, false, true]);
        assert_eq!(all[1].path, Path::new("/var/lib/a b"));
        let repeated: Vec<bool> = all.iter().map(|m| m.is_self_bind(&all)).collect();
        assert_eq!(repeated, [false, true, false, false]);
        assert_eq!(parse_line("no mount"), None);
    }
}
