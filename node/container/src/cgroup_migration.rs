//! Speeds up container starts by making cgroup migrations faster. A migration moves a process into another cgroup.
//!
//! In the kernel, a migration waits for every CPU to synchronize (an RCU grace period). The wait takes 5 to 20 ms after
//! an idle period, but almost no time shortly after another migration. A container start performs three migrations,
//! with idle gaps between them, so each would incur the full wait.
//!
//! While container starts are expected, the agent therefore moves itself into its current cgroup every few
//! milliseconds. This is called the warm-up. These no-op migrations change nothing, but each real migration then
//! closely follows another one and does not have to wait.

use std::fs;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::time::{Duration, Instant};

use crate::cgroup::Cgroup;
use crate::runtime::Runtime;

/// Interval at which the agent moves itself into its own cgroup to keep cgroup migrations fast. The kernel skips its
/// wait for an RCU grace period if a migration follows the previous one this closely.
const WARMUP_INTERVAL: Duration = Duration::from_millis(3);
/// How long the agent keeps performing no-op cgroup migrations, which speed up real ones, after a pod or container
/// begins to start. Real migrations after this time still work, but are slower.
const WARMUP_DURATION: Duration = Duration::from_millis(100);

impl Runtime {
    /// Starts a background loop of no-op cgroup migrations, or extends the running one. Called before a container
    /// starts, so that moving the container into its cgroup does not have to wait in the kernel.
    pub(crate) fn warm_cgroup_migration(&self) {
        let until = Instant::now() + WARMUP_DURATION;
        if self.warmup_deadline().replace(until).is_some() {
            return;
        }
        let runtime = self.clone();
        tokio::task::spawn_blocking(move || {
            let mut own = open_own_cgroup_procs();
            while runtime.is_warmup_active() {
                if let Some(group) = &mut own {
                    // Writing `0` to `cgroup.procs` moves this process into the cgroup that it is already in. Ignore
                    // errors, because a rejected write speeds up the next cgroup migration just as well.
                    let _ = group.write_all(b"0");
                }
                std::thread::sleep(WARMUP_INTERVAL);
            }
        });
    }

    fn is_warmup_active(&self) -> bool {
        let mut until = self.warmup_deadline();
        if until.is_some_and(|until| until <= Instant::now()) {
            *until = None;
        }
        until.is_some()
    }
}

/// Opens `cgroup.procs` of this process's own cgroup. Returns `None` if that cgroup cannot be determined.
fn open_own_cgroup_procs() -> Option<File> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
    let processes = Cgroup::new(path).unified()?.join("cgroup.procs");
    // Check that the cgroup lists this process. If the agent runs inside a container, the path from `/proc/self/cgroup`
    // may refer to a different cgroup.
    let own = std::process::id().to_string();
    let is_own = fs::read_to_string(&processes)
        .ok()?
        .lines()
        .any(|id| id == own);
    let file = OpenOptions::new().write(true).open(processes);
    file.ok().filter(|_| is_own)
}

#[cfg(test)]
mod tests {
    use super::open_own_cgroup_procs;

    #[test]
    fn warmup_does_not_change_cgroup() {
        let groups = || std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let before = groups();
        if let Some(mut group) = open_own_cgroup_procs() {
            let _ = std::io::Write::write_all(&mut group, b"0");
        }
        assert_eq!(groups(), before);
    }
}
