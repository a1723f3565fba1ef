//! Raw block volumes. This module attaches a file in the volume directory to a loop device, and bind-mounts the device
//! at the path that the node requests.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use super::{is_mounted, unbind};

/// File name of both the backing file in the volume directory and the device file in the staging directory.
const NAME: &str = "disk";
/// Initial size of a block volume.
const INITIAL_BYTES: u64 = 16 << 20;

// ioctl requests from `linux/loop.h`.
nix::ioctl_none_bad!(loop_ctl_get_free, 0x4C82);
nix::ioctl_write_int_bad!(loop_set_fd, 0x4C00);
nix::ioctl_none_bad!(loop_clr_fd, 0x4C01);
nix::ioctl_none_bad!(loop_set_capacity, 0x4C07);

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// Attaches the file to a free loop device and returns the device path.
fn attach(file: &Path) -> io::Result<PathBuf> {
    let file = open(file)?;
    let control = open(Path::new("/dev/loop-control"))?;
    loop {
        // SAFETY: the control device is open.
        let number = unsafe { loop_ctl_get_free(control.as_raw_fd()) }?;
        let path = PathBuf::from(format!("/dev/loop{number}"));
        let device = open(&path)?;
        // SAFETY: both files are open.
        match unsafe { loop_set_fd(device.as_raw_fd(), file.as_raw_fd()) } {
            // Another process claimed the device first, so retry.
            Err(Errno::EBUSY) => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(path),
        }
    }
}

fn bind_device(device: &Path, target: &Path) -> io::Result<()> {
    if is_mounted(target)? {
        return Ok(());
    }
    File::create(target)?;
    let none = None::<&str>;
    mount(Some(device), target, none, MsFlags::MS_BIND, none)?;
    Ok(())
}

pub fn stage(volume: &Path, target: &Path) -> io::Result<()> {
    let staged = target.join(NAME);
    if is_mounted(&staged)? {
        return Ok(());
    }
    std::fs::create_dir_all(volume)?;
    let file = volume.join(NAME);
    if !file.exists() {
        File::create(&file)?.set_len(INITIAL_BYTES)?;
    }
    bind_device(&attach(&file)?, &staged)
}

pub fn publish(staged: &Path, target: &Path) -> io::Result<()> {
    bind_device(&staged.join(NAME), target)
}

pub fn unstage(target: &Path) -> io::Result<()> {
    let staged = target.join(NAME);
    if is_mounted(&staged)? {
        let device = open(&staged)?;
        // SAFETY: the device is open. The kernel detaches the backing file when the device is closed.
        unsafe { loop_clr_fd(device.as_raw_fd()) }?;
        drop(device);
        unbind(&staged)?;
    }
    match std::fs::remove_file(&staged) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Expands a block volume to `bytes`. It first grows the backing file, and then refreshes the size of the loop device
/// at the path `published`. Does nothing for file system volumes.
pub fn expand(volume: &Path, published: &Path, bytes: u64) -> io::Result<()> {
    let file = volume.join(NAME);
    if !file.exists() {
        return Ok(());
    }
    open(&file)?.set_len(bytes)?;
    // SAFETY: the device stays open for the duration of the call.
    unsafe { loop_set_capacity(open(published)?.as_raw_fd()) }?;
    Ok(())
}
