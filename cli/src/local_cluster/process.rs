//! Starts detached processes that outlive `trireme up`. Later commands can identify and stop exactly those processes.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

/// How long the kernel may take to tear down a killed process, whose threads finish their disk I/O first.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// Identifies a process by PID and start time, so that a later process that reuses the PID is never mistaken for the
/// original.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    pub pid: i32,
    /// Start time in clock ticks since boot: field 22 of `/proc/PID/stat`.
    pub start_ticks: u64,
}

/// Resource usage of a running process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub resident_bytes: u64,
    /// CPU time since the process started.
    pub cpu: Duration,
}

impl ProcessId {
    pub fn of(pid: i32) -> Option<Self> {
        Some(Self {
            pid,
            start_ticks: stat_field(pid, 22)?,
        })
    }

    /// Returns true until the last thread of the process has exited. Checking for the zombie state is not enough: a
    /// killed process shows as a zombie as soon as its main thread exits, but another thread that is blocked on disk
    /// I/O can still hold the process's files and locks.
    pub fn is_alive(self) -> bool {
        let zombie = stat_text(self.pid).is_some_and(|stat| stat.starts_with('Z'));
        let threads = stat_field(self.pid, 20).unwrap_or(0);
        let exited = zombie && threads <= 1;
        !exited && stat_field(self.pid, 22) == Some(self.start_ticks)
    }

    /// Sends SIGTERM, and SIGKILL after `grace`. Returns once the process has exited.
    pub fn terminate(self, grace: Duration) {
        self.signal(Signal::SIGTERM);
        if !self.wait_for_exit(grace) {
            self.signal(Signal::SIGKILL);
            self.wait_for_exit(KILL_TIMEOUT);
        }
    }

    /// Waits for the process to exit if it has been sent SIGKILL. Until then, it cannot be restarted.
    pub fn wait_if_killed(self) {
        if is_signal_pending(self.pid, Signal::SIGKILL) {
            self.wait_for_exit(KILL_TIMEOUT);
        }
    }

    pub fn signal(self, signal: Signal) {
        if self.is_alive() {
            // Ignore the error from `kill`, which means that the process exited after the `is_alive` check.
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
    }

    fn wait_for_exit(self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.is_alive() {
            if Instant::now() >= deadline {
                return false;
            }
            // Reap the process if it is a child of the current process. Errors are ignored, because `waitpid` fails for
            // a process that was started by an earlier `trireme` command and is therefore not a child.
            let _ = nix::sys::wait::waitpid(
                Pid::from_raw(self.pid),
                Some(nix::sys::wait::WaitPidFlag::WNOHANG),
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        true
    }

    pub fn usage(self) -> Option<Usage> {
        if !self.is_alive() {
            return None;
        }
        let ticks = stat_field(self.pid, 14)? + stat_field(self.pid, 15)?;
        let pages = stat_field(self.pid, 24)?;
        let ticks_per_second = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK)
            .ok()
            .flatten()
            .and_then(|value| u64::try_from(value).ok())
            .unwrap_or(100);
        Some(Usage {
            resident_bytes: pages * 4096,
            cpu: Duration::from_millis(ticks * 1000 / ticks_per_second),
        })
    }
}

/// Starts this binary with `arguments` in a new session, with its output appended to `log`. `machine` is the hostname
/// and the network namespace of the simulated machine on which the process runs, if any.
pub fn start(
    arguments: &[String],
    machine: Option<(&str, &Path)>,
    log: &Path,
) -> Result<ProcessId> {
    let program =
        std::env::current_exe().context("failed to get the path of the current executable")?;
    if let Some(parent) = log.parent() {
        std::fs::create_dir_all(parent)
            .with_context(|| format!("failed to create {}", parent.display()))?;
    }

    let output = File::options()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("failed to open the log {}", log.display()))?;
    let errors = output
        .try_clone()
        .context("failed to duplicate the log's file descriptor")?;
    let mut command = Command::new(&program);
    command
        .args(arguments)
        .env(crate::config_file::VARIABLE, "/dev/null")
        // The local cluster has its own network, so no other cluster can be found.
        .env(crate::server::BOOTSTRAP_SEARCH_VARIABLE, "0")
        .stdin(Stdio::null())
        .stdout(output)
        .stderr(errors)
        .current_dir("/");

    let hostname = machine.map(|(name, _)| name.to_owned());
    // SAFETY: the closure only makes system calls and does not allocate, so it can run between fork and exec.
    unsafe {
        command.pre_exec(move || {
            if let Some(name) = &hostname {
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWUTS)?;
                nix::unistd::sethostname(name)?;
            }
            nix::unistd::setsid().map_err(std::io::Error::from)?;
            Ok(())
        });
    }

    let child = match machine {
        Some((_, path)) => trireme_network::spawn_in_netns(&mut command, path)?,
        None => command
            .spawn()
            .with_context(|| format!("failed to start {}", program.display()))?,
    };
    let pid =
        i32::try_from(child.id()).context("the PID of the child process does not fit in an i32")?;
    ProcessId::of(pid).with_context(|| {
        format!(
            "`trireme {}` exited immediately; see its log in {}",
            arguments.join(" "),
            log.display()
        )
    })
}

/// Returns the last lines of a log, for an error message.
pub fn tail(log: &Path, lines: usize) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

fn is_signal_pending(pid: i32, signal: Signal) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("ShdPnd:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & (1 << (signal as u32 - 1)) != 0)
}

/// Returns the part of `/proc/PID/stat` after the command name, which may itself contain spaces and parentheses.
fn stat_text(pid: i32) -> Option<String> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    Some(text.rsplit_once(") ")?.1.to_owned())
}

/// Returns a numeric field of `/proc/PID/stat`, numbered as in proc(5): the first field after the name is 3.
fn stat_field(pid: i32, number: usize) -> Option<u64> {
    stat_text(pid)?.split(' ').nth(number - 3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_pid_is_not_mistaken_for_the_process() {
        let own = ProcessId::of(i32::try_from(std::process::id()).expect("fits")).expect("alive");
        assert!(own.is_alive());
        assert!(own.usage().expect("alive").resident_bytes > 0);
        let other = ProcessId {
            start_ticks: own.start_ticks + 1,
            ..own
        };
        assert!(!other.is_alive());
    }

    #[test]
    fn only_a_killed_process_is_waited_for() {
        let mut child = Command::new("sleep").arg("20").spawn().expect("sleep");
        let process = ProcessId::of(i32::try_from(child.id()).expect("fits")).expect("alive");
        process.wait_if_killed();
        assert!(process.is_alive());

        process.signal(Signal::SIGKILL);
        assert!(is_signal_pending(process.pid, Signal::SIGKILL));
        process.wait_if_killed();
        assert!(!process.is_alive());
        // The child may have been reaped already.
        let _ = child.wait();
    }

    #[test]
    fn process_is_alive_until_last_thread_exits() {
        extern "C" fn waits(_: *mut libc::c_void) -> *mut libc::c_void {
            loop {
                nix::unistd::pause();
            }
        }

        // SAFETY: the child only calls `pthread_create` and raw system calls, which take no lock that another thread
        // may hold.
        let pid = unsafe {
            let pid = libc::fork();
            if pid == 0 {
                let mut thread = std::mem::zeroed();
                libc::pthread_create(
                    &raw mut thread,
                    std::ptr::null(),
                    waits,
                    std::ptr::null_mut(),
                );
                // Exit only the main thread.
                libc::syscall(libc::SYS_exit, 0);
            }
            pid
        };

        let deadline = Instant::now() + Duration::from_secs(10);
        while !stat_text(pid).is_some_and(|stat| stat.starts_with('Z')) {
            assert!(Instant::now() < deadline, "the main thread did not exit");
            std::thread::yield_now();
        }

        let process = ProcessId::of(pid).expect("the PID should still exist");
        assert!(process.is_alive(), "one thread is still running");
        process.terminate(Duration::ZERO);
        assert!(!process.is_alive());
    }

    #[test]
    fn kills_process_that_ignores_sigterm() {
        let mut child = Command::new("/bin/sh")
            .args(["-c", "trap '' TERM; echo; while :; do sleep 0.05; done"])
            .stdout(Stdio::piped())
            .spawn()
            .expect("sh");
        // The shell prints a line after it has set the trap.
        let mut line = [0_u8; 1];
        std::io::Read::read_exact(child.stdout.as_mut().expect("piped"), &mut line)
            .expect("the shell should print a line");
        let process = ProcessId::of(i32::try_from(child.id()).expect("fits")).expect("alive");
        process.terminate(Duration::from_millis(50));
        assert!(!process.is_alive());
        // Ignore the error from `wait`, because `ProcessId::terminate` may already have reaped the child process.
        let _ = child.wait();
    }
}
