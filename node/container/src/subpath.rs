//! Safe resolution of a volume's `subPath`. The container may have created symlinks in the volume, so resolution never
//! follows a symlink out of the volume (CVE-2017-1002101). As in the kubelet, such a `subPath` is rejected. In an image,
//! symlinks resolve against the image's root instead.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, Gid, Mode, OFlags, ResolveFlags, Uid};
use rustix::mount::{MoveMountFlags, OpenTreeFlags};

use crate::error::ContainerError;

/// Returns a detached mount of a volume's `subPath`, and creates missing directories. Fails if a symlink leads out of
/// the volume.
pub(crate) fn clone_sub_path(volume: &Path, sub_path: &Path) -> Result<OwnedFd, ContainerError> {
    let resolved =
        resolve_symlinks(volume, sub_path).map_err(|e| subpath_error(volume, sub_path, &e))?;
    // A symlink that has changed since the check still cannot escape, because the path is opened within the volume.
    // Prefer the unresolved path: an update of a ConfigMap volume may just have deleted the resolved one.
    clone_existing(volume, sub_path).or_else(|_| clone_or_create(volume, &resolved, None))
}

/// Resolves the symlinks in the existing part of `sub_path` as the host does. Returns a path relative to `volume`.
fn resolve_symlinks(volume: &Path, sub_path: &Path) -> io::Result<PathBuf> {
    reject_parent_components(sub_path)?;
    let volume = volume.canonicalize()?;
    let mut resolved = PathBuf::new();
    for component in sub_path
        .components()
        .filter(|component| *component != Component::RootDir)
    {
        resolved.push(component);
        let path = volume.join(&resolved);
        if path.is_symlink() {
            // One error for both causes, so that it does not reveal which files the host has.
            let target = path.canonicalize().unwrap_or_default();
            let inside = target.strip_prefix(&volume).map_err(|_| {
                io::Error::other("a symlink is dangling or points outside the volume")
            })?;
            resolved = inside.to_owned();
        }
    }
    Ok(resolved)
}

/// Resolves `sub_path` within `volume` and returns a detached mount of it. Missing directories are created, owned by
/// `owner` if set.
pub(crate) fn clone_or_create(
    volume: &Path,
    sub_path: &Path,
    owner: Option<u32>,
) -> Result<OwnedFd, ContainerError> {
    let invalid = |cause: &dyn std::fmt::Display| subpath_error(volume, sub_path, cause);
    // Like the kubelet, give new directories the same mode as the volume. Non-root pods need this mode to be able to
    // write to the new directories.
    let mode = rustix::fs::stat(volume)
        .map(|status| Mode::from_raw_mode(status.st_mode & 0o3777))
        .map_err(|e| invalid(&e))?;
    let found = resolve(volume, sub_path, mode, owner).map_err(|e| invalid(&e))?;
    // Clone the mount from the already resolved descriptor. Resolving the path a second time could follow a symlink
    // that has changed in between.
    clone_tree(&found, "").map_err(|e| invalid(&e))
}

/// Returns a detached mount of `sub_path` within `volume`, without creating missing directories.
pub(crate) fn clone_existing(volume: &Path, sub_path: &Path) -> Result<OwnedFd, ContainerError> {
    rustix::fs::open(volume, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        .and_then(|root| open_in_root(&root, sub_path))
        .and_then(|found| clone_tree(found, ""))
        .map_err(|cause| subpath_error(volume, sub_path, &cause))
}

fn subpath_error(volume: &Path, sub_path: &Path, cause: &dyn std::fmt::Display) -> ContainerError {
    ContainerError::InvalidSpec {
        field: "volumeMounts".to_string(),
        message: format!("failed to prepare subPath {sub_path:?} of volume {volume:?}: {cause}"),
    }
}

/// Returns a detached recursive bind mount of a file or directory.
pub(crate) fn clone_mount(path: &Path) -> Result<OwnedFd, ContainerError> {
    clone_tree(rustix::fs::CWD, path).map_err(|e| ContainerError::io("open", path, e))
}

fn clone_tree(from: impl AsFd, path: impl rustix::path::Arg) -> Result<OwnedFd, rustix::io::Errno> {
    rustix::mount::open_tree(
        from.as_fd(),
        path,
        OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH
            | OpenTreeFlags::AT_RECURSIVE,
    )
}

/// Attaches a detached mount at `target`. `target` is created as a file or a directory, matching the type of the
/// mount's root.
pub(crate) fn attach(tree: &OwnedFd, target: &Path) -> Result<(), ContainerError> {
    let failed = |e: rustix::io::Errno| ContainerError::io("mount at", target, e);
    let status = rustix::fs::fstat(tree).map_err(failed)?;
    let is_directory =
        rustix::fs::FileType::from_raw_mode(status.st_mode) == rustix::fs::FileType::Directory;
    let created = if is_directory {
        std::fs::create_dir_all(target)
    } else {
        target
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| std::fs::File::create(target).map(drop))
    };
    created.map_err(|e| ContainerError::io("create", target, e))?;
    rustix::mount::move_mount(
        tree.as_fd(),
        "",
        rustix::fs::CWD,
        target,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )
    .map_err(failed)
}

/// Creates directories under `root` like `mkdir -p` in a chroot, owned by `owner` if set.
pub(crate) fn create_directories(root: &Path, path: &Path, owner: Option<u32>) -> io::Result<()> {
    resolve(root, path, Mode::from_raw_mode(0o755), owner).map(drop)
}

/// Opens `path` within `root`. Missing directories are created with exactly `mode`.
fn resolve(root: &Path, path: &Path, mode: Mode, owner: Option<u32>) -> io::Result<OwnedFd> {
    reject_parent_components(path)?;
    let root = rustix::fs::open(
        root,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    match open_in_root(&root, path) {
        Err(e) if e == rustix::io::Errno::NOENT => {}
        other => return Ok(other?),
    }

    let mut created = PathBuf::new();
    for component in path.components() {
        let Component::Normal(name) = component else {
            continue;
        };
        let parent = if created.as_os_str().is_empty() {
            root.try_clone()?
        } else {
            open_in_root(&root, &created)?
        };
        match rustix::fs::mkdirat(&parent, name, mode) {
            // Restore any mode bits that the umask cleared.
            Ok(()) => {
                rustix::fs::chmodat(&parent, name, mode, AtFlags::empty())?;
                if let Some(owner) = owner {
                    let user = Uid::from_raw(owner);
                    let group = Gid::from_raw(owner);
                    let flags = AtFlags::SYMLINK_NOFOLLOW;
                    rustix::fs::chownat(&parent, name, Some(user), Some(group), flags)?;
                }
            }
            Err(rustix::io::Errno::EXIST) => {}
            Err(e) => return Err(e.into()),
        }
        created.push(name);
    }
    Ok(open_in_root(&root, path)?)
}

fn reject_parent_components(path: &Path) -> io::Result<()> {
    if path.components().any(|c| c == Component::ParentDir) {
        return Err(io::Error::other("must not contain '..'"));
    }
    Ok(())
}

fn open_in_root(root: &OwnedFd, path: &Path) -> Result<OwnedFd, rustix::io::Errno> {
    let relative = path.strip_prefix("/").unwrap_or(path);
    let relative = if relative.as_os_str().is_empty() {
        Path::new(".")
    } else {
        relative
    };
    rustix::fs::openat2(
        root,
        relative,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_inside(volume: &Path, sub_path: &str) -> bool {
        use std::os::fd::AsRawFd;
        let found = resolve(
            volume,
            Path::new(sub_path),
            Mode::from_raw_mode(0o755),
            None,
        )
        .expect("resolve");
        std::fs::read_link(format!("/proc/self/fd/{}", found.as_raw_fd()))
            .expect("link")
            .starts_with(volume)
    }

    #[test]
    fn symlinks_cannot_escape_volume() {
        let volume = tempfile::tempdir().expect("directory");
        let root = volume.path().canonicalize().expect("path");
        std::os::unix::fs::symlink("/etc", root.join("absolute")).expect("link");
        std::os::unix::fs::symlink("../../../../etc", root.join("relative")).expect("link");
        // The symlinks must resolve to the volume's `etc`, not the host's `/etc`.
        std::fs::create_dir(root.join("etc")).expect("directory");
        assert!(is_inside(&root, "absolute"));
        assert!(is_inside(&root, "relative"));
        assert!(is_inside(&root, "absolute/made/here"));
        assert!(root.join("etc/made/here").is_dir());
        assert!(!Path::new("/etc/made").exists());
        assert!(resolve(&root, Path::new("../x"), Mode::empty(), None).is_err());
    }

    #[test]
    fn subpath_can_be_a_file() {
        let volume = tempfile::tempdir().expect("directory");
        let root = volume.path().canonicalize().expect("path");
        std::fs::write(root.join("file"), "x").expect("write");
        assert!(is_inside(&root, "file"));
        assert!(resolve(&root, Path::new("file/below"), Mode::empty(), None).is_err());
    }

    #[test]
    fn created_directories_ignore_umask() {
        use std::os::unix::fs::PermissionsExt;
        let volume = tempfile::tempdir().expect("directory");
        std::fs::create_dir(volume.path().join("old")).expect("directory");
        let old = std::fs::metadata(volume.path().join("old")).expect("metadata");
        // Any common umask would clear some bits of mode 0777, so this mode shows whether `resolve` restores those
        // bits.
        resolve(
            volume.path(),
            Path::new("old/new/deep"),
            Mode::from_raw_mode(0o2777),
            None,
        )
        .expect("resolve");
        let mode = |path: &str| {
            let found = std::fs::metadata(volume.path().join(path)).expect("metadata");
            found.permissions().mode() & 0o7777
        };
        assert_eq!(mode("old"), old.permissions().mode() & 0o7777);
        assert_eq!(mode("old/new"), 0o2777);
        assert_eq!(mode("old/new/deep"), 0o2777);
    }

    #[test]
    fn only_symlinks_within_the_volume_are_accepted() {
        let volume = tempfile::tempdir().expect("directory");
        let root = volume.path();
        std::fs::create_dir(root.join("etc")).expect("directory");
        let resolve_link = |target: &Path| {
            let _ = std::fs::remove_file(root.join("link"));
            std::os::unix::fs::symlink(target, root.join("link")).expect("link");
            resolve_symlinks(root, Path::new("link/new")).ok()
        };
        for target in [Path::new("etc"), &root.join("etc")] {
            assert_eq!(resolve_link(target), Some("etc/new".into()));
        }
        for target in ["/etc", "..", "../../../../etc", "/missing", "link"] {
            assert_eq!(resolve_link(Path::new(target)), None, "{target}");
        }
    }
}
