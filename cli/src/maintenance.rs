//! Serves `/maintenance/` for the server or node agent in this process: its status, its recent log, and restarts.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use clap::ArgMatches;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Map, Value, json};
use trireme_model::daemon::Maintenance;

const MAX_LOG_BYTES: usize = 256 << 10;
/// Time for the response to a restart request to reach the client.
const RESTART_DELAY: Duration = Duration::from_millis(200);
/// `EX_TEMPFAIL`, on which systemd restarts the service.
const RESTART_EXIT_CODE: i32 = 75;

struct Process {
    program: PathBuf,
    started: jiff::Timestamp,
    flags: Map<String, Value>,
}

static PROCESS: OnceLock<Process> = OnceLock::new();
static LOG: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());
static RESTART_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Records how the process was started. The values of secret flags are not kept.
pub fn initialize(command: &clap::Command, matches: &ArgMatches) {
    let flags = command.get_arguments().filter_map(|flag| {
        let values = matches.get_raw(flag.get_id().as_str())?.map(|it| {
            if flag.is_hide_env_values_set() {
                "REDACTED".into()
            } else {
                it.to_string_lossy()
            }
        });
        Some((flag.get_long()?.to_owned(), values.collect()))
    });
    PROCESS.get_or_init(|| Process {
        program: std::env::current_exe().unwrap_or_default(),
        started: jiff::Timestamp::now(),
        flags: flags.collect(),
    });
}

/// Writes to standard error, and keeps the most recent lines.
pub struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut log = LOG.lock().unwrap_or_else(PoisonError::into_inner);
        while log.len() + bytes.len() > MAX_LOG_BYTES
            && io::BufRead::skip_until(&mut *log, b'\n')? > 0
        {}
        log.extend(bytes.iter().take(MAX_LOG_BYTES));
        drop(log);
        io::stderr().write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Process {
    /// Returns the version of the installed program, if it has replaced the running one. Fails if it cannot start.
    fn installed_version(&self) -> io::Result<Option<String>> {
        if self.program.metadata()?.ino() == std::fs::metadata("/proc/self/exe")?.ino() {
            return Ok(None);
        }
        let output = Command::new(&self.program).arg("--version").output()?;
        match String::from_utf8_lossy(&output.stdout)
            .trim()
            .strip_prefix("trireme ")
        {
            Some(version) => Ok(Some(version.to_owned())),
            None => Err(io::Error::other(format!(
                "{}: {}",
                output.status,
                String::from_utf8_lossy(&output.stderr).trim()
            ))),
        }
    }
}

pub fn serve(request: Maintenance) -> io::Result<Value> {
    let process = PROCESS.get().ok_or(io::ErrorKind::Unsupported)?;
    let installed = || {
        process.installed_version().map_err(|error| {
            io::Error::other(format!(
                "{} does not start: {error}",
                process.program.display()
            ))
        })
    };
    Ok(match request {
        Maintenance::Status => json!({
            "version": crate::version::display(), "installed": installed()?, "flags": process.flags,
            "started": process.started.to_string(), "time": jiff::Timestamp::now().to_string(),
        }),
        Maintenance::Logs => String::from_utf8_lossy(
            LOG.lock()
                .unwrap_or_else(PoisonError::into_inner)
                .make_contiguous(),
        )
        .into(),
        Maintenance::Restart => {
            installed()?
                .ok_or_else(|| io::Error::other("the installed program is already running"))?;
            if !RESTART_REQUESTED.swap(true, Ordering::SeqCst) {
                tracing::info!("restarting for an upgrade");
                std::thread::spawn(|| {
                    std::thread::sleep(RESTART_DELAY);
                    kill(Pid::this(), Signal::SIGTERM)
                });
            }
            json!({})
        }
    })
}

/// Starts the installed program, if the process has shut down because of a restart request.
pub fn restart_if_requested() -> io::Result<()> {
    let Some(process) = PROCESS
        .get()
        .filter(|_| RESTART_REQUESTED.load(Ordering::SeqCst))
    else {
        return Ok(());
    };
    // Let systemd do it, so that changes to the unit take effect too.
    if std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == Pid::this().to_string()) {
        std::process::exit(RESTART_EXIT_CODE);
    }
    Err(Command::new(&process.program)
        .args(std::env::args_os().skip(1))
        .exec())
}
