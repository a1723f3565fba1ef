//! Copies of a server's data directory, which stand for VM snapshots.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::server::Server;
use crate::cluster::Machines;
use crate::fault::disk::run;

/// Number of copies that are kept for each server: its first one, and the newest ones. A copy can have 300 MB.
const MAX_COPIES: usize = 4;
/// The directory of the copies, in the cluster's scratch directory.
const COPIES: &str = "copies";

fn directory(machines: &Machines, server: &Server) -> PathBuf {
    let scratch = machines.cluster.scratch();
    scratch.join(COPIES).join(&server.machine)
}

/// Returns the numbers of a server's copies, oldest first.
fn numbers(directory: &Path) -> Result<Vec<u64>> {
    std::fs::create_dir_all(directory)?;
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        numbers.push(entry?.file_name().to_string_lossy().parse()?);
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Returns the saved copies of a server, oldest first.
pub fn list(machines: &Machines, server: &Server) -> Result<Vec<PathBuf>> {
    let directory = directory(machines, server);
    let numbers = numbers(&directory)?.into_iter();
    Ok(numbers
        .map(|number| directory.join(number.to_string()))
        .collect())
}

/// Saves a copy of a server's data directory, and returns its path.
pub fn save(machines: &Machines, server: &Server) -> Result<PathBuf> {
    let directory = directory(machines, server);
    let numbers = numbers(&directory)?;
    if numbers.len() >= MAX_COPIES {
        std::fs::remove_dir_all(directory.join(numbers[1].to_string()))?;
    }
    let number = numbers.last().map_or(1, |last| last + 1);
    let path = directory.join(number.to_string());
    take(machines, server, &path)?;
    Ok(path)
}

/// Deletes the saved copies of all servers.
pub fn delete_all(machines: &Machines) -> Result<()> {
    let copies = machines.cluster.scratch().join(COPIES);
    if copies.exists() {
        std::fs::remove_dir_all(copies)?;
    }
    Ok(())
}

/// Copies a server's data directory to `path`. A running server is paused, so that the copy is crash-consistent.
pub fn take(machines: &Machines, server: &Server, path: &Path) -> Result<()> {
    if !machines.is_running(&server.machine) {
        return copy(&server.data, path);
    }
    let pid = Pid::from_raw(machines.cluster.pid_of(&server.machine)?);
    kill(pid, Signal::SIGSTOP)?;
    let copied = copy(&server.data, path);
    kill(pid, Signal::SIGCONT)?;
    copied
}

/// Durably replaces the data of a stopped server with the copy at `path`, or with nothing.
pub fn restore(machines: &Machines, server: &Server, path: Option<&Path>) -> Result<()> {
    machines.disks.wipe(&server.machine)?;
    if let Some(path) = path {
        copy(path, &server.data)?;
    }
    Ok(nix::unistd::syncfs(File::open(&server.data)?)?)
}

/// Copies the contents of one directory into another.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("cp").arg("-aT").args([from, to]))
}
