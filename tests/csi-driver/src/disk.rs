//! Volumes without a file system: a file of the volume as a block device of the machine, shown where the node wants it.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use super::{is_mounted, unbind};

/// How the file is called in its volume, and the device where it is staged.
const NAME: &str = "disk";
/// Of a disk that nobody has enlarged.
const INITIAL_BYTES: u64 = 16 << 20;

// The requests of linux/loop.h.
nix::ioctl_none_bad!(next_free, 0x4C82);
nix::ioctl_write_int_bad!(set_file, 0x4C00);
nix::ioctl_none_bad!(clear_file, 0x4C01);
nix::ioctl_none_bad!(follow_size, 0x4C07);

fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// Makes a device of the file.
fn attach(file: &Path) -> io::Result<PathBuf> {
    let (file, control) = (open(file)?, open(Path::new("/dev/loop-control"))?);
    loop {
        // SAFETY: the control device is open.
        let number = unsafe { next_free(control.as_raw_fd()) }?;
        let path = PathBuf::from(format!("/dev/loop{number}"));
        let device = open(&path)?;
        // SAFETY: both files are open.
        match unsafe { set_file(device.as_raw_fd(), file.as_raw_fd()) } {
            // Somebody else was quicker.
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
        // SAFETY: the device is open. It lets go of its file when it is closed.
        unsafe { clear_file(device.as_raw_fd()) }?;
        drop(device);
        unbind(&staged)?;
    }
    match std::fs::remove_file(&staged) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Enlarges a volume's disk, if it is one, and the device of it that is published at a place.
pub fn expand(volume: &Path, published: &Path, bytes: u64) -> io::Result<()> {
    let file = volume.join(NAME);
    if !file.exists() {
        return Ok(());
    }
    open(&file)?.set_len(bytes)?;
    // SAFETY: the device is open as long as the call takes.
    unsafe { follow_size(open(published)?.as_raw_fd()) }?;
    Ok(())
}
