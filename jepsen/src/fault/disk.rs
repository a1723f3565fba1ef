//! Disk faults. Each server stores its data on its own loop-mounted file system, which can be filled or frozen.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, umount2};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{ActiveFault, follower};
use crate::cluster::Machines;

/// Size of the loop-mounted file system of each test server. It fits the Raft log of one test run plus the free space
/// that a server keeps in reserve. The image file is sparse.
const SIZE: &str = "1G";
const FROZEN_MS: std::ops::Range<u64> = 20..300;
const THAWED_MS: std::ops::Range<u64> = 10..100;

pub struct Disks(Vec<PathBuf>);

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

impl Disks {
    /// Mounts a file system for each server at the path where `trireme up` stores its data.
    pub fn mount(scratch: &Path, servers: &[String]) -> Result<Self> {
        let mut disks = Disks(Vec::new());
        for server in servers {
            let image = scratch.join(format!("{server}.disk"));
            let path = scratch.join("cluster").join(server);
            std::fs::create_dir_all(&path)?;
            run(Command::new("truncate").args(["--size", SIZE]).arg(&image))?;
            run(Command::new("mkfs.ext4")
                .args(["-q", "-m", "0"])
                .arg(&image))?;
            run(Command::new("mount")
                .args(["-o", "loop"])
                .args([&image, &path]))?;
            disks.0.push(path);
        }
        Ok(disks)
    }

    fn mount_point(&self, server: &str) -> Result<&PathBuf> {
        let found = self.0.iter().find(|path| path.ends_with(server));
        found.with_context(|| format!("no test disk is mounted for {server}"))
    }

    /// Deletes everything on a server's disk, to simulate a disk replacement.
    pub fn wipe(&self, server: &str) -> Result<()> {
        for entry in std::fs::read_dir(self.mount_point(server)?)? {
            let path = entry?.path();
            if path.is_dir() {
                std::fs::remove_dir_all(&path)
            } else {
                std::fs::remove_file(&path)
            }
            .with_context(|| path.display().to_string())?;
        }
        Ok(())
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for path in &self.0 {
            // Ignore errors, because `trireme down` may already have unmounted the file system.
            let _ = umount2(path.as_path(), MntFlags::MNT_DETACH);
        }
    }
}

pub fn full(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let name = follower(machines, random)?;
    let filler = machines.disks.mount_point(&name)?.join("filler");
    let mut file = File::create(&filler)?;
    // Fill the disk completely: write 1 MiB chunks until it is full, then smaller chunks to use the remaining space.
    for size in [1 << 20, 4096, 1] {
        let chunk = vec![1; size];
        loop {
            match file.write_all(&chunk) {
                Ok(()) => {}
                Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(Some(ActiveFault::new(name, move |_| {
        Ok(std::fs::remove_file(&filler)?)
    })))
}

// `FIFREEZE` and `FITHAW` from `linux/fs.h`: suspend and resume all writes to a file system.
nix::ioctl_readwrite!(freeze, b'X', 119, libc::c_int);
nix::ioctl_readwrite!(thaw, b'X', 120, libc::c_int);

pub fn slow(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let name = follower(machines, random)?;
    let disk = File::open(machines.disks.mount_point(&name)?)?;
    let stopped = Arc::new(AtomicBool::new(false));
    let mut random = ChaCha8Rng::seed_from_u64(random.random());
    let stalling = std::thread::spawn({
        let stopped = stopped.clone();
        move || -> Result<()> {
            while !stopped.load(Ordering::SeqCst) {
                let mut unused_argument = 0;
                // SAFETY: both ioctls only use the descriptor, which refers to a file system that this process mounted.
                unsafe { freeze(disk.as_raw_fd(), &raw mut unused_argument) }
                    .context("failed to freeze the file system")?;
                std::thread::sleep(Duration::from_millis(random.random_range(FROZEN_MS)));
                unsafe { thaw(disk.as_raw_fd(), &raw mut unused_argument) }
                    .context("failed to thaw the file system")?;
                std::thread::sleep(Duration::from_millis(random.random_range(THAWED_MS)));
            }
            Ok(())
        }
    });
    Ok(Some(ActiveFault::new(name, move |_| {
        stopped.store(true, Ordering::SeqCst);
        let stalled = stalling.join();
        stalled.map_err(|_| anyhow::anyhow!("disk stall thread panicked"))?
    })))
}
