//! Child processes under measurement, with CPU and memory usage read from the kernel.

use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Number of file descriptors that this process and the servers need in addition to the client connections.
const OTHER_FILES: u64 = 1024;

/// Raises the open file limit of this process and its children to allow this many connections.
pub fn allow_connections(connections: usize) -> anyhow::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let required = connections as u64 + OTHER_FILES;
    ensure!(
        required <= hard,
        "{connections} connections need {required} open files, but the hard limit is {hard}; raise it with `ulimit -Hn`"
    );
    setrlimit(Resource::RLIMIT_NOFILE, soft.max(required), hard)?;
    Ok(())
}

/// A child process that is killed when dropped.
pub struct Process {
    command: Command,
    child: Child,
    /// The CPU time of the children that `restart` has replaced.
    earlier_cpu_nanos: u64,
    name: String,
}

impl Process {
    pub fn start(mut command: Command, name: &str) -> anyhow::Result<Process> {
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.spawn().with_context(|| format!("{command:?}"))?;
        Ok(Process {
            command,
            child,
            earlier_cpu_nanos: 0,
            name: name.to_owned(),
        })
    }

    /// Kills the process if it still runs, and starts it again.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.earlier_cpu_nanos = self.cpu_nanos()?;
        self.child.kill()?;
        self.child.wait()?;
        self.child = self.command.spawn()?;
        Ok(())
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn check(&mut self) -> anyhow::Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!("{} exited: {status}", self.name),
            None => Ok(()),
        }
    }

    /// Returns the PIDs of the process and its children, such as the nginx worker.
    fn process_tree(&self) -> Vec<u32> {
        let mut pids = vec![self.id()];
        let children = format!("/proc/{0}/task/{0}/children", self.id());
        if let Ok(text) = std::fs::read_to_string(children) {
            pids.extend(
                text.split_whitespace()
                    .filter_map(|id| id.parse::<u32>().ok()),
            );
        }
        pids
    }

    /// Returns the CPU time that the process and its children have used so far, in nanoseconds. The time of threads
    /// that have exited is included.
    pub fn cpu_nanos(&self) -> anyhow::Result<u64> {
        self.process_tree()
            .into_iter()
            .map(cpu_nanos)
            .sum::<std::io::Result<u64>>()
            .map(|nanos| nanos + self.earlier_cpu_nanos)
            .with_context(|| format!("failed to read the CPU clock of {}", self.name))
    }

    pub fn resident_bytes(&self) -> anyhow::Result<u64> {
        self.process_tree().into_iter().map(resident_bytes).sum()
    }

    /// Returns the largest RSS that the process has had, in bytes.
    pub fn peak_resident_bytes(&self) -> anyhow::Result<u64> {
        peak_resident_bytes(self.id())
    }

    /// Returns the proportional set size (PSS) in bytes.
    pub fn proportional_bytes(&self) -> anyhow::Result<u64> {
        self.process_tree()
            .into_iter()
            .map(proportional_bytes)
            .sum()
    }
}

/// Gives all threads of a process, and those that they start, the highest scheduling priority. Requires root.
pub fn raise_priority(id: u32) -> anyhow::Result<()> {
    const HIGHEST: libc::c_int = -20;
    for thread in std::fs::read_dir(format!("/proc/{id}/task"))? {
        let thread = thread?.file_name().to_string_lossy().parse()?;
        // SAFETY: the call takes no pointers.
        let result =
            Errno::result(unsafe { libc::setpriority(libc::PRIO_PROCESS, thread, HIGHEST) });
        // The thread may have exited.
        if result != Err(Errno::ESRCH) {
            result.with_context(|| format!("failed to raise the priority of process {id}"))?;
        }
    }
    Ok(())
}

/// Returns the RSS of a process in bytes.
///
/// # Errors
/// Fails if `/proc` cannot be read.
pub fn resident_bytes(id: u32) -> anyhow::Result<u64> {
    Ok(kibibytes(id, "status", "VmRSS:")? * 1024)
}

/// Returns the largest RSS that a process has had, in bytes.
pub fn peak_resident_bytes(id: u32) -> anyhow::Result<u64> {
    Ok(kibibytes(id, "status", "VmHWM:")? * 1024)
}

/// Returns the part of a process's RSS that no file backs, in bytes.
pub fn anonymous_bytes(id: u32) -> anyhow::Result<u64> {
    Ok(kibibytes(id, "status", "RssAnon:")? * 1024)
}

/// Returns the proportional set size (PSS) of a process in bytes.
///
/// # Errors
/// Fails if `/proc` cannot be read.
pub fn proportional_bytes(id: u32) -> anyhow::Result<u64> {
    Ok(kibibytes(id, "smaps_rollup", "Pss:")? * 1024)
}

/// Reads one memory field, in KiB, from a file in `/proc`.
fn kibibytes(id: u32, file: &str, field: &str) -> anyhow::Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{id}/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(field));
    let line = line.with_context(|| format!("no {field} in /proc/{id}/{file}"))?;
    Ok(line.trim().trim_end_matches("kB").trim().parse()?)
}

/// Returns the cumulative CPU time of this process in nanoseconds.
///
/// # Errors
/// Fails if the CPU clock cannot be read.
pub fn own_cpu_nanos() -> std::io::Result<u64> {
    cpu_nanos(std::process::id())
}

/// Returns the cumulative CPU time of a process in nanoseconds.
///
/// # Errors
/// Fails if its CPU clock cannot be read.
pub fn cpu_nanos(id: u32) -> std::io::Result<u64> {
    let id = libc::pid_t::try_from(id).map_err(std::io::Error::other)?;
    let mut clock: libc::clockid_t = 0;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call only writes through the pointer, which refers to a valid `clockid_t`.
    let errno = unsafe { libc::clock_getcpuclockid(id, &raw mut clock) };
    if errno != 0 {
        return Err(std::io::Error::from_raw_os_error(errno));
    }
    // SAFETY: the call only writes through the pointer, which refers to a valid `timespec`.
    if unsafe { libc::clock_gettime(clock, &raw mut time) } != 0 {
        return Err(std::io::Error::last_os_error());
    }
    let seconds = u64::try_from(time.tv_sec).map_err(std::io::Error::other)?;
    let nanos = u64::try_from(time.tv_nsec).map_err(std::io::Error::other)?;
    Ok(seconds * 1_000_000_000 + nanos)
}

impl Drop for Process {
    fn drop(&mut self) {
        // Kill the parent first, because the nginx master would respawn its worker. Some processes may have exited
        // already.
        for id in self.process_tree() {
            let _ = Command::new("kill")
                .arg("-9")
                .arg(id.to_string())
                .stderr(Stdio::null())
                .status();
        }
        let _ = self.child.wait();
    }
}
