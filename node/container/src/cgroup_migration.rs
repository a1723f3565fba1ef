//! Keeping the kernel ready to move processes between control groups.
//!
//! A move waits until every processor has been heard, which takes 5 to 20 ms after a quiet time, and next to nothing soon after
//! another move. A container's start has three of them, each after a while. So as long as some are ahead, this process is moved
//! every few milliseconds to the group that it is in: nothing changes by that, and the others need not wait.

use std::fs;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::time::{Duration, Instant};

use crate::cgroup::Cgroup;
use crate::runtime::Runtime;

/// Between moves: sooner than the kernel becomes quiet again.
const WARMUP_INTERVAL: Duration = Duration::from_millis(3);
/// How long moves are expected from a pod's or a container's beginning on; later ones only take longer.
const WARMUP_DURATION: Duration = Duration::from_millis(100);

impl Runtime {
    /// A container is to start soon.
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
                    // Refused or not: the others wait no longer.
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

/// Where this process is moved to that group which it is in; none where that cannot be known.
fn open_own_cgroup_procs() -> Option<File> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = groups.lines().find_map(|line| line.strip_prefix("0::"))?;
    let processes = Cgroup::new(path).unified()?.join("cgroup.procs");
    // In a container the same path may mean another group.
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
