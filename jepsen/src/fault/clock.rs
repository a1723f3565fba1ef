//! Clock skew fault. Uses libfaketime to make the wall clock of a single process jump.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use nix::sys::signal::Signal;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{ActiveFault, follower, process};
use crate::cluster::Machines;

/// Path of the libfaketime shared library, as installed by Debian's `libfaketime` package.
const LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
const JUMP_SECONDS: std::ops::Range<i64> = -7_200..7_200;
const JUMP_INTERVAL: Duration = Duration::from_secs(1);

/// Returns true if libfaketime is installed. Otherwise, prints that `fault` is skipped.
pub fn is_available(fault: &str) -> bool {
    let is_installed = Path::new(LIBRARY).exists();
    if !is_installed {
        println!("{fault}: skipped: {LIBRARY} is missing (install the libfaketime package)");
    }
    is_installed
}

/// Returns the environment in which a process adds the offset in `file` to its wall clock.
pub fn environment(file: &Path) -> [(&str, &str); 4] {
    [
        ("LD_PRELOAD", LIBRARY),
        ("FAKETIME_TIMESTAMP_FILE", file.to_str().unwrap_or_default()),
        // Make libfaketime reload the clock offset every second. The monotonic clock is not faked, because it cannot be
        // set on a real host either.
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ]
}

pub fn jumps(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    start_jumps(machines, random, false)
}

pub fn leader_jumps(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    start_jumps(machines, random, true)
}

fn start_jumps(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    on_leader: bool,
) -> Result<Option<ActiveFault>> {
    if !is_available("clock") {
        return Ok(None);
    }
    let name = follower(machines, random)?;
    let file = machines.cluster.scratch().join("clock");
    std::fs::write(&file, "+0")?;
    let environment = environment(&file);
    let args = machines.cluster.stop_machine(&name, Signal::SIGTERM)?;
    let pid = machines
        .cluster
        .start_machine_with(&name, &machines.program, &args, &environment)?;
    machines.members.wait_until_serving(pid)?;
    if on_leader {
        // Loading libfaketime requires a restart, after which the server is always a follower.
        process::make_leader(machines, &name)?;
    }

    let stopped = Arc::new(AtomicBool::new(false));
    let mut random = ChaCha8Rng::seed_from_u64(random.random());
    let jumping = std::thread::spawn({
        let stopped = stopped.clone();
        move || -> Result<()> {
            while !stopped.load(Ordering::SeqCst) {
                std::fs::write(&file, format!("{:+}", random.random_range(JUMP_SECONDS)))?;
                std::thread::sleep(JUMP_INTERVAL);
            }
            Ok(())
        }
    });
    Ok(Some(ActiveFault::new(name.clone(), move |machines| {
        stopped.store(true, Ordering::SeqCst);
        let jumped = jumping.join();
        jumped.map_err(|_| anyhow::anyhow!("clock skew thread panicked"))??;
        let program = &machines.program;
        let pid = machines.cluster.replace(&name, program, Signal::SIGTERM)?;
        machines.members.wait_until_serving(pid)
    })))
}
