//! SELinux labels for container processes and mounts. This module applies the labels itself, because libcontainer does
//! not label processes and would apply the mount label to file systems that do not support labeling.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{FsWord, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, XattrFlags};

use crate::error::ContainerError;
use crate::spec::ContainerSpec;

/// The extended attribute that holds a file's SELinux label.
pub const LABEL_ATTRIBUTE: &str = "security.selinux";
const PROC_ROOT_INODE: u64 = 1;
const MQUEUE_MAGIC: FsWord = 0x1980_0202;
const MQUEUE_PATH: &str = "/dev/mqueue";

/// Sets the SELinux label for this process's next `execve` by writing to a file under `/proc`. At this point `/proc` is
/// already the container's `/proc`, so the function first verifies that the file really is on procfs. Otherwise, a
/// volume mounted over the file's path could intercept the write.
pub(crate) fn set_exec_label(label: &str) -> io::Result<()> {
    let proc = directory("/proc")?;
    if rustix::fs::fstatfs(&proc)?.f_type != PROC_SUPER_MAGIC
        || rustix::fs::fstat(&proc)?.st_ino != PROC_ROOT_INODE
    {
        return Err(io::Error::other("/proc is not the root of a procfs mount"));
    }
    let path = "thread-self/attr/exec";
    let flags = OFlags::WRONLY | OFlags::CLOEXEC;
    let file = rustix::fs::openat2(&proc, path, flags, Mode::empty(), ResolveFlags::NO_XDEV)?;
    File::from(file).write_all(label.as_bytes())
}

/// Labels the pod's `/dev/mqueue` while the container's init process waits to be started. The label cannot be passed as
/// a mount option, because the kernel mounts the mqueue file system when it creates the IPC namespace.
pub(crate) fn label_mqueue(spec: &ContainerSpec, pid: i32) -> Result<(), ContainerError> {
    let mut volumes = spec.mounts.iter();
    let is_pod_mqueue = spec.namespaces.ipc.is_some()
        && !volumes.any(|mount| Path::new(MQUEUE_PATH).starts_with(&mount.destination));
    let Some(label) = spec.selinux.queues.as_ref().filter(|_| is_pod_mqueue) else {
        return Ok(());
    };
    let apply_label = || -> io::Result<()> {
        let root = directory(&format!("/proc/{pid}/root"))?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let queues = rustix::fs::openat2(
            &root,
            MQUEUE_PATH,
            flags,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        )?;
        if rustix::fs::fstatfs(&queues)?.f_type == MQUEUE_MAGIC {
            rustix::fs::fsetxattr(
                &queues,
                LABEL_ATTRIBUTE,
                label.as_bytes(),
                XattrFlags::empty(),
            )?;
        }
        Ok(())
    };
    apply_label().map_err(|e| ContainerError::io("label", Path::new(MQUEUE_PATH), e))
}

fn directory(path: &str) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty())
}
