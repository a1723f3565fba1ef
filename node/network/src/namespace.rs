//! Network namespaces pinned by bind mounts. A namespace exists as long as its file is mounted, even with no process in
//! it.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::thread;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{FsType, statfs};
use nix::unistd::{UnlinkatFlags, unlinkat};

use crate::NetworkError;

/// `NSFS_MAGIC` from `linux/magic.h`: the file system type of namespace files.
const NSFS_MAGIC: FsType = FsType(0x6e73_6673);

fn failed(path: &Path, operation: &'static str) -> impl FnOnce(io::Error) -> NetworkError {
    let path = path.to_owned();
    move |source| NetworkError::Namespace {
        path,
        operation,
        source,
    }
}

/// Returns true if a namespace is mounted at `path`.
pub fn exists(path: &Path) -> bool {
    statfs(path).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC)
}

/// Returns true if both paths refer to the same namespace.
pub fn is_same(one: &Path, other: &Path) -> bool {
    let number = |path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
    matches!((number(one), number(other)), (Ok(one), Ok(other)) if one == other)
}

/// Bind-mounts an existing namespace at `path`.
pub fn bind(namespace: &Path, path: &Path) -> Result<(), NetworkError> {
    create_mount_point(path)?;
    let none = None::<&str>;
    mount(Some(namespace), path, none, MsFlags::MS_BIND, none)
        .map_err(io::Error::from)
        .map_err(failed(path, "mount"))
}

fn create_mount_point(path: &Path) -> Result<(), NetworkError> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(failed(path, "create the parent directory"))?;
    }
    // Create the file that serves as the mount point. It may already exist if an earlier process crashed after creating
    // it but before mounting the namespace on it.
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .map_err(failed(path, "create the mount point"))?;
    Ok(())
}

/// Creates a network namespace and mounts it at `path`. The namespace contains only a loopback interface, which is
/// down. Fails if a namespace is already mounted at `path`.
pub fn create(path: &Path) -> Result<(), NetworkError> {
    if exists(path) {
        return Err(failed(path, "create")(io::Error::from(
            io::ErrorKind::AlreadyExists,
        )));
    }
    create_mount_point(path)?;
    // Call `unshare` on a temporary thread, so that the rest of the process keeps its network namespace. The bind mount
    // is still visible to the whole process, because all threads share the mount table.
    let created = thread::scope(|scope| {
        scope
            .spawn(|| -> io::Result<()> {
                unshare(CloneFlags::CLONE_NEWNET)?;
                mount(
                    Some("/proc/thread-self/ns/net"),
                    path,
                    None::<&str>,
                    MsFlags::MS_BIND,
                    None::<&str>,
                )?;
                Ok(())
            })
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
    });
    created.map_err(|source| {
        let _ = fs::remove_file(path);
        failed(path, "create")(source)
    })
}

/// Unmounts and removes the namespace file. The namespace itself is destroyed when its last process exits. Succeeds if
/// the file does not exist.
pub fn delete(path: &Path) -> Result<(), NetworkError> {
    while exists(path) {
        umount2(path, MntFlags::MNT_DETACH)
            .map_err(io::Error::from)
            .map_err(failed(path, "unmount"))?;
    }
    let removed = match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            remove_hidden_mount_point(path)
        }
        removed => removed,
    };
    match removed {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(failed(path, "remove the mount point")(source))
        }
        _ => Ok(()),
    }
}

/// Removes a file that is still a mount point, although no mount is visible at its path. This happens when its directory
/// was bind-mounted onto itself later, as `ip netns add` does with `/run/netns`: the original mount is then hidden.
///
/// The kernel lets a process remove a file that is a mount point only in other mount namespaces, and then detaches those
/// mounts. A thread therefore removes it from a private namespace in which the file is no mount point.
fn remove_hidden_mount_point(path: &Path) -> io::Result<()> {
    let invalid = || io::Error::from(io::ErrorKind::InvalidInput);
    let name = path.file_name().ok_or_else(invalid)?;
    let directory = path.parent().ok_or_else(invalid)?;
    let remove = || -> io::Result<()> {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
        // The descriptor keeps the directory reachable after its mounts have been detached.
        let handle = File::open(directory)?;
        while umount2(directory, MntFlags::MNT_DETACH).is_ok() {}
        while umount2(path, MntFlags::MNT_DETACH).is_ok() {}
        Ok(unlinkat(&handle, name, UnlinkatFlags::NoRemoveDir)?)
    };
    thread::scope(|scope| scope.spawn(remove).join())
        .unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
}

/// Opens the file of the network namespace that is mounted at `path`. Fails if no namespace is mounted there.
pub fn open(path: &Path) -> Result<File, NetworkError> {
    if !exists(path) {
        return Err(failed(path, "open")(io::Error::new(
            io::ErrorKind::NotFound,
            "no network namespace is mounted at this path",
        )));
    }
    File::open(path).map_err(failed(path, "open"))
}

/// Runs a closure on a thread inside the namespace and returns its result. Sockets opened there stay in that namespace,
/// whichever thread uses them later.
pub fn run_in<T: Send>(path: &Path, work: impl FnOnce() -> T + Send) -> Result<T, NetworkError> {
    let namespace = open(path)?;
    thread::scope(|scope| {
        let entered = scope.spawn(move || -> io::Result<T> {
            setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET)?;
            Ok(work())
        });
        match entered.join() {
            Ok(result) => result.map_err(failed(path, "enter")),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}

/// Spawns `command` inside the network namespace that is mounted at `path`.
pub fn spawn_in_netns(command: &mut Command, path: &Path) -> Result<Child, NetworkError> {
    enter_before_exec(command, path)?;
    command.spawn().map_err(failed(path, "start a process"))
}

/// Configures `command` to enter the namespace between fork and exec. This function opens the namespace file
/// immediately, so the command enters the same namespace even if a different one is later mounted at `path`.
pub fn enter_before_exec(command: &mut Command, path: &Path) -> Result<(), NetworkError> {
    let namespace = open(path)?;
    // SAFETY: the closure only calls `setns`, which is async-signal-safe and can run between fork and exec.
    unsafe {
        command.pre_exec(move || {
            setns(namespace.as_fd(), CloneFlags::CLONE_NEWNET).map_err(io::Error::from)
        });
    }
    Ok(())
}
