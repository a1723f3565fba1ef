//! An empty volume at `/dev`. libcontainer creates nothing in a volume at `/dev`, because it expects the host's
//! directory. An empty volume gets its symlinks from this module, and its devices as bind mounts in the bundle.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use crate::error::ContainerError;
use crate::spec::{ContainerSpec, Mount, MountSource};
use crate::subpath;

/// The names and targets of the symlinks that the OCI runtime specification requires in `/dev`.
const SYMLINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];

/// A volume at `/dev` that, unlike the host's `/dev`, has no device nodes.
pub(crate) struct EmptyDevVolume<'a> {
    mount: &'a Mount,
    bind_source: &'a Path,
}

impl<'a> EmptyDevVolume<'a> {
    /// Returns the container's volume at `/dev` if it is empty. `binds` holds the source of each entry of `spec.mounts`.
    pub fn find(spec: &'a ContainerSpec, binds: &'a [Option<PathBuf>]) -> Option<Self> {
        let mut volumes = spec.mounts.iter().zip(binds);
        let (mount, bind) = volumes.rfind(|(mount, _)| mount.destination == Path::new("/dev"))?;
        let bind_source = bind.as_deref()?;

        let null = bind_source.join("null").metadata();
        let has_nodes = null.is_ok_and(|null| null.file_type().is_char_device());
        (!has_nodes).then_some(EmptyDevVolume { mount, bind_source })
    }

    /// Creates the standard symlinks, unless the volume is read-only. Keeps existing files, and skips the paths at which
    /// the container has another volume or a device.
    pub fn create_symlinks(&self, spec: &ContainerSpec) -> Result<(), ContainerError> {
        if self.mount.read_only {
            return Ok(());
        }
        // With a user namespace, the bind source of a host directory is ID-mapped, and the host's root user cannot create
        // files through it.
        let directory = match &self.mount.source {
            MountSource::Bind {
                path,
                sub_path: Some(sub_path),
            } => subpath::clone_sub_path(path, sub_path)?,
            MountSource::Bind {
                path,
                sub_path: None,
            } => subpath::clone_mount(path)?,
            _ => subpath::clone_mount(self.bind_source)?,
        };

        for (name, target) in SYMLINKS {
            let path = Path::new("/dev").join(name);
            let has_volume = spec
                .mounts
                .iter()
                .any(|mount| mount.destination.starts_with(&path));
            let has_device = spec
                .devices
                .iter()
                .any(|device| device.container_path.starts_with(&path));
            if has_volume || has_device {
                continue;
            }
            match rustix::fs::symlinkat(target, &directory, name) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(ContainerError::io("create the symlink", &path, error)),
            }
        }
        Ok(())
    }
}
