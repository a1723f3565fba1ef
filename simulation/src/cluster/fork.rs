//! Copies the running simulation, so that several faults or seeds can start from one cluster.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use anyhow::{Context, Result};
use nix::sys::prctl;
use nix::sys::signal::Signal;

use super::huge_pages;

/// The process in which [`fork`] returns.
#[derive(PartialEq)]
pub enum Side {
    Copy,
    /// The copy has exited. No simulated time has passed.
    Original,
}

/// Returns each item in a process of its own, in order. The original gets the last item.
pub fn for_each<T>(mut items: Vec<T>) -> Result<T> {
    let last = items.pop().context("nothing to simulate")?;
    for item in items {
        if fork()? == Side::Copy {
            huge_pages::restore();
            return Ok(item);
        }
    }
    Ok(last)
}

/// Forks the process. The copy must exit from the calling thread, which is its only one.
pub fn fork() -> Result<Side> {
    // SAFETY: the only other thread waits for this one to end, and holds no lock.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        // End the copy with the original.
        let _ = prctl::set_pdeathsig(Signal::SIGKILL);
        return Ok(Side::Copy);
    }

    let mut status = 0;
    // SAFETY: `status` is writable.
    if pid < 0 || unsafe { libc::waitpid(pid, &mut status, 0) } < 0 {
        return Err(io::Error::last_os_error()).context("failed to copy the simulated cluster");
    }
    if status != 0 {
        // The parent process reports a crash together with the standard error, which has the copy's message.
        eprintln!(
            "a copy of the cluster ended with {}",
            ExitStatus::from_raw(status)
        );
        std::process::exit(1);
    }
    Ok(Side::Original)
}
