//! `fork` for the shim processes, which have one thread.

use nix::sched::{CloneFlags, unshare};
use nix::unistd::ForkResult;

/// Forks the process. Returns `EINVAL` if the process has more than one thread.
pub(super) fn fork() -> nix::Result<ForkResult> {
    // This call fails in a multi-threaded process, and has no effect otherwise. See unshare(2).
    unshare(CloneFlags::CLONE_THREAD)?;
    // SAFETY: the caller is the only thread, so the child inherits no lock or partial update from another thread, and is
    // not limited to async-signal-safe functions.
    unsafe { nix::unistd::fork() }
}
