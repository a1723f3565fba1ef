//! Disk faults. Each machine stores its data on its own loop-mounted file system, which can be filled, frozen or shut
//! down without flushing.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, umount2};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{ActiveFault, follower, leader};
use crate::cluster::Machines;

/// Size of the loop-mounted file system of each test server. It fits the Raft log of one test run plus the free space
/// that a server keeps in reserve. The image file is sparse.
const SIZE: &str = "1G";
/// A node evicts its pods when less than 1 GiB is free.
const NODE_SIZE: &str = "3G";
const FROZEN_MS: std::ops::Range<u64> = 20..300;
const THAWED_MS: std::ops::Range<u64> = 10..100;

/// `EXT4_GOING_FLAGS_NOLOGFLUSH` from `linux/ext4.h`: shut down without writing cached data or the journal.
const SHUTDOWN_WITHOUT_FLUSH: u32 = 2;

pub struct Disks(Vec<Disk>);

struct Disk {
    image: PathBuf,
    mount_point: PathBuf,
}

impl Disk {
    fn mount(&self) -> Result<()> {
        run(Command::new("mount")
            .args(["-o", "loop"])
            .args([&self.image, &self.mount_point]))
    }

    fn shut_down(&self) -> Result<()> {
        let root = open_mount_point(&self.mount_point)?;
        let mut flags = SHUTDOWN_WITHOUT_FLUSH;
        // SAFETY: the ioctl only reads `flags`, which outlives the call.
        unsafe { ioctl::shutdown(root.as_raw_fd(), &raw mut flags) }
            .context("failed to shut down the file system")?;
        Ok(())
    }

    /// Mounts a file system again after a shutdown, which replays its journal.
    fn remount(&self) -> Result<()> {
        // Continue with a copy of the image. Another mount namespace may still hold the old mount, and mounting the
        // same image would then return the file system that is shut down.
        let copy = self.image.with_extension("copy");
        run(Command::new("cp")
            .arg("--sparse=always")
            .args([&self.image, &copy]))?;
        umount2(&self.mount_point, MntFlags::MNT_DETACH)
            .context("failed to unmount the file system")?;
        std::fs::rename(&copy, &self.image)?;
        self.mount()
    }
}

pub(super) fn run(command: &mut Command) -> Result<()> {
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
        Disks(Vec::new()).with(scratch, servers, SIZE)
    }

    /// Mounts a file system for each node too.
    pub(crate) fn with_nodes(self, scratch: &Path, nodes: &[String]) -> Result<Self> {
        self.with(scratch, nodes, NODE_SIZE)
    }

    fn with(mut self, scratch: &Path, machines: &[String], size: &str) -> Result<Self> {
        for machine in machines {
            let image = scratch.join(format!("{machine}.disk"));
            let path = scratch.join("cluster").join(machine);
            std::fs::create_dir_all(&path)?;
            run(Command::new("truncate").args(["--size", size]).arg(&image))?;
            run(Command::new("mkfs.ext4")
                .args(["-q", "-m", "0"])
                .arg(&image))?;
            let disk = Disk {
                image,
                mount_point: path,
            };
            disk.mount()?;
            self.0.push(disk);
        }
        Ok(self)
    }

    fn disk(&self, server: &str) -> Result<&Disk> {
        let found = self
            .0
            .iter()
            .find(|disk| disk.mount_point.ends_with(server));
        found.with_context(|| format!("no test disk is mounted for {server}"))
    }

    fn mount_point(&self, server: &str) -> Result<&PathBuf> {
        Ok(&self.disk(server)?.mount_point)
    }

    /// Simulates a power failure: discards all writes that have not reached the disks of `servers`, and mounts those
    /// disks again. The servers must not be running.
    pub fn cut_power(&self, servers: &[String]) -> Result<()> {
        // Shut all disks down before the first remount, so that the kernel has no time to write their caches back.
        for server in servers {
            self.disk(server)?.shut_down()?;
        }
        servers
            .iter()
            .try_for_each(|server| self.disk(server)?.remount())
    }

    /// Blocks all writes to a server's disk until the result is dropped.
    pub fn freeze(&self, server: &str) -> Result<FrozenDisk> {
        FrozenDisk::new(self.mount_point(server)?)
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
        for disk in &self.0 {
            // Ignore errors, because `trireme down` may already have unmounted the file system.
            let _ = umount2(&disk.mount_point, MntFlags::MNT_DETACH);
        }
    }
}

pub fn full(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    fill(machines, follower(machines, random)?)
}

pub fn leader_full(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    fill(machines, leader(machines)?)
}

fn fill(machines: &Machines, name: String) -> Result<Option<ActiveFault>> {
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

mod ioctl {
    // `EXT4_IOC_SHUTDOWN` from `linux/ext4.h`: stop all I/O of a file system.
    nix::ioctl_read!(shutdown, b'X', 125, u32);
}

/// A file system on which every write blocks. Dropping this value resumes the writes.
pub struct FrozenDisk(File);

impl FrozenDisk {
    fn new(mount_point: &Path) -> Result<Self> {
        let root = open_mount_point(mount_point)?;
        let mut unused_argument = 0;
        // SAFETY: the ioctl only uses the descriptor, which refers to a file system that this process mounted.
        unsafe { freeze(root.as_raw_fd(), &raw mut unused_argument) }
            .context("failed to freeze the file system")?;
        Ok(Self(root))
    }
}

impl Drop for FrozenDisk {
    fn drop(&mut self) {
        let mut unused_argument = 0;
        // SAFETY: the ioctl only uses the descriptor, which refers to the frozen file system.
        if let Err(error) = unsafe { thaw(self.0.as_raw_fd(), &raw mut unused_argument) } {
            eprintln!("jepsen: failed to thaw a file system: {error}");
        }
    }
}

/// Opens the root directory of a test disk. Fails if the disk is not mounted, because an ioctl on the directory would
/// then freeze or shut down a file system of the host.
fn open_mount_point(path: &Path) -> Result<File> {
    let root = File::open(path)?;
    let is_mounted = root.metadata()?.dev() != path.join("..").metadata()?.dev();
    ensure!(is_mounted, "no test disk is mounted at {}", path.display());
    Ok(root)
}

pub fn hung(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    hang(machines, follower(machines, random)?)
}

pub fn leader_hung(machines: &Machines, _: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    hang(machines, leader(machines)?)
}

fn hang(machines: &Machines, name: String) -> Result<Option<ActiveFault>> {
    let frozen = machines.disks.freeze(&name)?;
    Ok(Some(ActiveFault::new(name, move |_| {
        drop(frozen);
        Ok(())
    })))
}

pub fn slow(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    stall(machines, follower(machines, random)?, random)
}

pub fn leader_slow(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    stall(machines, leader(machines)?, random)
}

fn stall(
    machines: &Machines,
    name: String,
    random: &mut ChaCha8Rng,
) -> Result<Option<ActiveFault>> {
    let mount_point = machines.disks.mount_point(&name)?.clone();
    let stopped = Arc::new(AtomicBool::new(false));
    let mut random = ChaCha8Rng::seed_from_u64(random.random());
    let stalling = std::thread::spawn({
        let stopped = stopped.clone();
        move || -> Result<()> {
            while !stopped.load(Ordering::SeqCst) {
                let frozen = FrozenDisk::new(&mount_point)?;
                std::thread::sleep(Duration::from_millis(random.random_range(FROZEN_MS)));
                drop(frozen);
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
