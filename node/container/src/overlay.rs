//! OverlayFS root file system of a container: the image layers plus a writable upper layer.
//!
//! The overlay is mounted with `fsopen` and one `lowerdir+` option per layer. `mount(2)` is avoided because it
//! truncates its option string to one memory page and then reports a misleading "not found" error.

use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags};

use crate::error::ContainerError;

/// The kernel's limit on layers in one overlay (`OVL_MAX_STACK`).
const MAX_LAYERS: usize = 500;

/// Mounts an OverlayFS at `target`. `layers` are the image layers, base layer first. `upper` and `work` are the
/// overlay's writable layer and work directory. Creates `upper`, `work` and `target` if necessary. If `label` is set,
/// all files get that SELinux label regardless of their labels in the layers.
pub(crate) fn mount(
    layers: &[PathBuf],
    upper: &Path,
    work: &Path,
    target: &Path,
    label: Option<&str>,
) -> Result<(), ContainerError> {
    if layers.len() > MAX_LAYERS {
        return Err(ContainerError::InvalidSpec {
            field: "image".to_string(),
            message: format!(
                "the image has {} layers; the kernel supports at most {MAX_LAYERS}",
                layers.len()
            ),
        });
    }

    for directory in [upper, work, target] {
        fs::create_dir_all(directory).map_err(|e| ContainerError::io("create", directory, e))?;
    }
    // The overlay's root directory takes its mode and owner from the upper layer.
    copy_root_attributes(layers, upper)?;

    let mut lower = Vec::with_capacity(layers.len());
    // Pass the layers in reverse order, because the kernel treats the first `lowerdir+` option as the topmost layer.
    for layer in layers.iter().rev() {
        lower.push(File::open(layer).map_err(|e| ContainerError::io("open layer", layer, e))?);
    }

    let upper_handle = File::open(upper).map_err(|e| ContainerError::io("open", upper, e))?;
    let work_handle = File::open(work).map_err(|e| ContainerError::io("open", work, e))?;
    match mount_with_fsopen(&lower, &upper_handle, &work_handle, target, label) {
        Ok(()) => Ok(()),
        // Fall back to `mount(2)`, because kernels before 6.5 do not support the OverlayFS option `lowerdir+`.
        Err(_) => mount_legacy(&lower, &upper_handle, &work_handle, target, label)
            .map_err(|e| ContainerError::io("mount the root file system at", target, e)),
    }
}

fn copy_root_attributes(layers: &[PathBuf], upper: &Path) -> Result<(), ContainerError> {
    use std::os::unix::fs::{MetadataExt, chown};
    if let Some(top) = layers.last() {
        let metadata = fs::metadata(top).map_err(|e| ContainerError::io("open layer", top, e))?;
        chown(upper, Some(metadata.uid()), Some(metadata.gid()))
            .and_then(|()| fs::set_permissions(upper, metadata.permissions()))
            .map_err(|e| ContainerError::io("set the mode of", upper, e))?;
    }
    Ok(())
}

fn mount_with_fsopen(
    lower: &[File],
    upper: &File,
    work: &File,
    target: &Path,
    label: Option<&str>,
) -> Result<(), rustix::io::Errno> {
    let context = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_set_string(context.as_fd(), "source", "overlay")?;
    for layer in lower {
        set_directory(&context, "lowerdir+", layer)?;
    }

    set_directory(&context, "upperdir", upper)?;
    set_directory(&context, "workdir", work)?;
    if let Some(label) = label {
        rustix::mount::fsconfig_set_string(context.as_fd(), "context", label)?;
    }

    // `volatile` disables syncing of the upper layer, which is unnecessary because the layer is discarded with the
    // container. Errors are ignored, because kernels before 5.10 do not support this option.
    let _ = rustix::mount::fsconfig_set_flag(context.as_fd(), "volatile");
    rustix::mount::fsconfig_create(context.as_fd())?;
    let mounted = rustix::mount::fsmount(
        context.as_fd(),
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?;
    rustix::mount::move_mount(
        mounted.as_fd(),
        "",
        rustix::fs::CWD,
        target,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )
}

/// Sets an overlay option that names a directory. Passes the directory's file descriptor (Linux 6.13 and later), or
/// else the descriptor's `/proc/self/fd` path. The real path is not used, because string options are limited to 255
/// bytes.
fn set_directory(context: &OwnedFd, key: &str, directory: &File) -> Result<(), rustix::io::Errno> {
    match rustix::mount::fsconfig_set_fd(context.as_fd(), key, directory.as_fd()) {
        Ok(()) => Ok(()),
        // `OPNOTSUPP` means that the kernel is older than 6.5. Do not retry with the directory's path as a string
        // option, because such a kernel accepts any string in this call and only logs an error later.
        Err(error @ rustix::io::Errno::OPNOTSUPP) => Err(error),
        Err(_) => rustix::mount::fsconfig_set_string(context.as_fd(), key, fd_path(directory)),
    }
}

fn fd_path(directory: &File) -> String {
    format!("/proc/self/fd/{}", directory.as_raw_fd())
}

fn mount_legacy(
    lower: &[File],
    upper: &File,
    work: &File,
    target: &Path,
    label: Option<&str>,
) -> std::io::Result<()> {
    let list: Vec<String> = lower.iter().map(fd_path).collect();
    let mut options = format!(
        "lowerdir={},upperdir={},workdir={}",
        list.join(":"),
        fd_path(upper),
        fd_path(work)
    );
    // Quote the label, because an SELinux level can contain commas.
    options.extend(label.map(|label| format!(",context=\"{label}\"")));
    let mount = |options: &str| {
        let kind = Some("overlay");
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(kind, target, kind, flags, Some(options))
    };
    // Try the OverlayFS option `volatile` first, because without it every container exit syncs the node's whole file
    // system. Mount without the option if the kernel rejects it.
    match mount(&format!("{options},volatile")) {
        Err(nix::Error::EINVAL) => Ok(mount(&options)?),
        mounted => Ok(mounted?),
    }
}
