//! Mount staging and ID-mapped mounts.
//!
//! Root in a pod's user namespace is unprivileged on the host and cannot traverse the node's data directory. The
//! container's mounts are therefore staged under a world-traversable directory, as ID-mapped mounts.

use std::borrow::Cow;
use std::fs::{self, File, Permissions};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::mount::MsFlags;

use crate::error::ContainerError;
use crate::spec::{ContainerSpec, Namespaces, PidNamespace, Users};
use crate::subpath;

/// World-traversable staging directory. Mounts are made on it only in the shim's private mount namespace, so the
/// directory stays empty on the host.
const STAGING_DIR: &str = "/run/trireme-containers";

pub(crate) struct MountStaging {
    root: PathBuf,
    users: Option<(Users, File)>,
    /// Open namespace files. They are kept here so that the `/proc/self/fd` paths that refer to them stay valid.
    namespace_fds: Vec<File>,
}

impl MountStaging {
    /// Prepares the directory under which the container's mounts are staged before it starts. Must be called in the
    /// shim's private mount namespace.
    pub fn prepare(directory: &Path, spec: &ContainerSpec) -> Result<MountStaging, ContainerError> {
        let Some(users) = &spec.namespaces.users else {
            return Ok(MountStaging {
                root: directory.to_path_buf(),
                users: None,
                namespace_fds: Vec::new(),
            });
        };
        let path = &users.namespace;
        let namespace = File::open(path).map_err(|e| ContainerError::io("open", path, e))?;
        let root = PathBuf::from(STAGING_DIR);
        fs::create_dir_all(&root)
            .and_then(|()| fs::set_permissions(&root, Permissions::from_mode(0o755)))
            .map_err(|e| ContainerError::io("create", &root, e))?;
        // Mount a tmpfs on the staging directory. It can be small, because it holds only mount points.
        let options = Some("mode=755,size=1m");
        nix::mount::mount(
            Some("place"),
            &root,
            Some("tmpfs"),
            MsFlags::empty(),
            options,
        )
        .map_err(|e| ContainerError::io("mount a tmpfs at", &root, e))?;
        Ok(MountStaging {
            root,
            users: Some((users.clone(), namespace)),
            namespace_fds: Vec::new(),
        })
    }

    pub fn rootfs(&self) -> PathBuf {
        self.root.join("rootfs")
    }

    /// Returns the path at which the source of the container's bind mount number `index` is staged before the container
    /// starts.
    pub fn bind(&self, index: usize) -> PathBuf {
        self.root.join("subpaths").join(index.to_string())
    }

    /// Returns the host UID of the container's root user, if the pod has a user namespace.
    pub fn owner(&self) -> Option<u32> {
        self.users.as_ref().map(|(users, _)| users.first)
    }

    /// Returns the paths of an image's layers, ID-mapped if the pod has a user namespace. `name` must be unique per
    /// image.
    pub fn layers(&self, name: &str, layers: &[PathBuf]) -> Result<Vec<PathBuf>, ContainerError> {
        if self.users.is_none() {
            return Ok(layers.to_vec());
        }
        let map_layer = |(index, layer): (usize, &PathBuf)| {
            let target = self.root.join(name).join(index.to_string());
            let tree = subpath::clone_mount(layer)?;
            self.apply_idmap(&tree)
                .map_err(|e| ContainerError::io("create an ID-mapped mount of", layer, e))?;
            subpath::attach(&tree, &target)?;
            Ok(target)
        };
        layers.iter().enumerate().map(map_layer).collect()
    }

    /// Applies the ID mapping of the pod's user namespace to a detached mount. Does nothing if the pod has no user
    /// namespace.
    pub fn apply_idmap(&self, tree: &OwnedFd) -> std::io::Result<()> {
        let Some((_, namespace)) = &self.users else {
            return Ok(());
        };
        let attributes = MountAttributes {
            set: MOUNT_ATTR_IDMAP,
            clear: 0,
            propagation: 0,
            // The cast to `u64` is lossless, because an open file descriptor is never negative.
            users: namespace.as_raw_fd() as u64,
        };

        // SAFETY: the path is an empty C string, and `attributes` outlives the call and is passed with its size.
        let result = unsafe {
            libc::syscall(
                libc::SYS_mount_setattr,
                tree.as_raw_fd(),
                c"".as_ptr(),
                libc::AT_EMPTY_PATH,
                &raw const attributes,
                size_of::<MountAttributes>(),
            )
        };
        if result == 0 {
            return Ok(());
        }

        let error = std::io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EINVAL) => Err(std::io::Error::other(
                "the file system does not support ID-mapped mounts, which `hostUsers: false` requires",
            )),
            _ => Err(error),
        }
    }

    /// Returns a copy of the spec in which the namespace paths are replaced by `/proc/self/fd` paths that the pod's
    /// root user can open. The new paths stay valid for the lifetime of `self`.
    pub fn with_namespace_fds<'a>(
        &mut self,
        spec: &'a ContainerSpec,
    ) -> Result<Cow<'a, ContainerSpec>, ContainerError> {
        let Some(users) = &spec.namespaces.users else {
            return Ok(Cow::Borrowed(spec));
        };
        let mut by_descriptor = |path: &PathBuf| {
            let file = File::open(path).map_err(|e| ContainerError::io("open", path, e))?;
            let short = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
            self.namespace_fds.push(file);
            Ok::<_, ContainerError>(short)
        };
        let original = &spec.namespaces;
        let namespaces = Namespaces {
            hostname: original.hostname.clone(),
            network: original
                .network
                .as_ref()
                .map(&mut by_descriptor)
                .transpose()?,
            ipc: original.ipc.as_ref().map(&mut by_descriptor).transpose()?,
            uts: original.uts.as_ref().map(&mut by_descriptor).transpose()?,
            pid: match &original.pid {
                PidNamespace::Shared(path) => PidNamespace::Shared(by_descriptor(path)?),
                other => other.clone(),
            },
            users: Some(Users {
                namespace: by_descriptor(&users.namespace)?,
                first: users.first,
            }),
        };
        Ok(Cow::Owned(ContainerSpec {
            namespaces,
            ..spec.clone()
        }))
    }
}

const MOUNT_ATTR_IDMAP: u64 = 0x0010_0000;

/// `struct mount_attr` of linux/mount.h.
#[repr(C)]
struct MountAttributes {
    set: u64,
    clear: u64,
    propagation: u64,
    users: u64,
}
