//! The netlink ports with which this process changes nftables, so that the [monitor](crate::monitor) can ignore those changes.
//!
//! The port of `nft` is its PID. The kernel reuses PIDs, so a port that was remembered for long would hide the changes of
//! another program.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use trireme_sync::lock;

/// The time for the monitor to read the notifications of a port that has been closed. It usually needs milliseconds. If it
/// is later than this, a table is rebuilt without need.
const RETENTION: Duration = Duration::from_secs(5);

static OWN_PORTS: Mutex<Ports> = Mutex::new(Ports::new());

/// Marks a port as this process's own, until shortly after it is dropped.
pub(crate) struct OwnPort(u32);

impl OwnPort {
    pub fn register(port: u32) -> OwnPort {
        lock(&OWN_PORTS).open.push(port);
        OwnPort(port)
    }
}

impl Drop for OwnPort {
    fn drop(&mut self) {
        lock(&OWN_PORTS).close(self.0, Instant::now());
    }
}

pub(crate) fn is_own_port(port: u32) -> bool {
    lock(&OWN_PORTS).contains(port, Instant::now())
}

struct Ports {
    /// A port appears once for each network namespace in which it is open.
    open: Vec<u32>,
    /// The recently closed ports, each with the end of its retention.
    closed: BTreeMap<u32, Instant>,
}

impl Ports {
    const fn new() -> Ports {
        Ports {
            open: Vec::new(),
            closed: BTreeMap::new(),
        }
    }

    fn close(&mut self, port: u32, now: Instant) {
        if let Some(index) = self.open.iter().position(|open| *open == port) {
            self.open.swap_remove(index);
        }
        self.closed.retain(|_, expiry| now < *expiry);
        self.closed.insert(port, now + RETENTION);
    }

    fn contains(&self, port: u32, now: Instant) -> bool {
        self.open.contains(&port) || self.closed.get(&port).is_some_and(|expiry| now < *expiry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_pid_is_not_an_own_port() {
        let mut ports = Ports::new();
        ports.open.push(1234);
        let exit = Instant::now() + RETENTION * 10;
        assert!(ports.contains(1234, exit));

        ports.close(1234, exit);
        assert!(ports.contains(1234, exit + RETENTION / 2));
        assert!(!ports.contains(1234, exit + RETENTION));
    }
}
