//! The process and the thread in which one simulation runs.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use anyhow::anyhow;
use nix::sys::prctl;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::Signal;

use crate::determinism;

/// Unoptimized builds, such as the one for coverage, need more than the default.
const STACK_BYTES: usize = 64 << 20;

pub fn on_simulation_thread<T: Send + 'static>(
    run: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    std::panic::set_hook(Box::new(|panic| {
        // A panic in any task must end the whole simulation.
        eprintln!("{panic}");
        std::process::exit(101);
    }));
    // Use a new thread, so that the standard library's per-thread random state is derived from the seed.
    std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(run)?
        .join()
        .map_err(|_| anyhow!("the simulation thread panicked"))?
}

/// Returns a command that runs this program in a reproducible environment. Its allocator keeps freed memory, because
/// simulations allocate constantly.
pub fn child_command(cpu_s: u64) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command
        .env_clear()
        .env("MIMALLOC_PURGE_DELAY", "-1")
        .envs(std::env::vars_os().filter(|(name, _)| name == "LLVM_PROFILE_FILE"))
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let prepare = move || {
        // A container's seccomp profile can forbid the first call, and its limits the second. The run is still valid.
        let _ = (determinism::disable_aslr(), limit_cpu(cpu_s));
        // End this process with the thread that waits for it.
        let _ = prctl::set_pdeathsig(Signal::SIGKILL);
        Ok(())
    };
    // SAFETY: the closure makes only system calls between `fork` and `exec`.
    unsafe { command.pre_exec(prepare) };
    command
}

/// Limits the CPU time of the process, because a task that never yields would stop simulated time and hang the run.
fn limit_cpu(seconds: u64) -> std::io::Result<()> {
    Ok(setrlimit(Resource::RLIMIT_CPU, seconds, seconds)?)
}
