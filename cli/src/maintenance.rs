//! Serves `/maintenance/` for the server or node agent in this process: its status, its recent log, restarts and reboots.

pub mod reboot;

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Map, Value, json};
use trireme_model::daemon::{Maintenance, ProcessStatus};
use trireme_sync::lock;

const MAX_LOG_BYTES: usize = 256 << 10;
/// Time for the response to a restart request to reach the client.
const RESTART_DELAY: Duration = Duration::from_millis(200);
/// `EX_TEMPFAIL`, on which systemd restarts the service.
const RESTART_EXIT_CODE: i32 = 75;
pub const CHECK_FLAG: &str = "check-configuration";
const RELEASES_WITHOUT_CHECK: [&str; 3] = ["0.1.", "0.2.", "0.3."];

/// How this process was started.
struct Process {
    /// The path of the binary at the start. An upgrade replaces the file at that path.
    program: PathBuf,
    started: jiff::Timestamp,
    flags: Map<String, Value>,
}

static PROCESS: OnceLock<Process> = OnceLock::new();
static LOG: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());
static RESTART_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Records how the process was started. The values of secret flags are not kept.
pub fn initialize(command: &clap::Command, matches: &ArgMatches) {
    let mut flags = Map::new();
    for flag in command.get_arguments() {
        if let Some(values) = reported_values(flag, matches)
            && let Some(name) = flag.get_long()
        {
            flags.insert(name.to_owned(), values);
        }
    }

    PROCESS.get_or_init(|| Process {
        program: std::env::current_exe().unwrap_or_default(),
        started: jiff::Timestamp::now(),
        flags,
    });
}

/// Returns the values of a flag as a JSON array, or `None` if it has none.
fn reported_values(flag: &Arg, matches: &ArgMatches) -> Option<Value> {
    let values = matches.get_raw(flag.get_id().as_str())?;
    let is_secret = flag.is_hide_env_values_set();
    if is_secret {
        Some(values.map(|_| "REDACTED").collect())
    } else {
        Some(values.map(|value| value.to_string_lossy()).collect())
    }
}

/// Writes to standard error, and keeps the most recent lines.
pub struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        append_to_recent_log(bytes)?;
        io::stderr().write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Appends `bytes`, after removing as many of the oldest lines as needed to stay within [`MAX_LOG_BYTES`].
fn append_to_recent_log(bytes: &[u8]) -> io::Result<()> {
    let mut log = lock(&LOG);
    while !log.is_empty() && log.len() + bytes.len() > MAX_LOG_BYTES {
        io::BufRead::skip_until(&mut *log, b'\n')?;
    }
    log.extend(bytes.iter().take(MAX_LOG_BYTES));
    Ok(())
}

/// Handles a request for `/maintenance/`, and returns the response's body.
pub fn serve(request: Maintenance) -> io::Result<Value> {
    let process = PROCESS.get().ok_or(io::ErrorKind::Unsupported)?;
    match request {
        Maintenance::Status => process.status(),
        Maintenance::Logs => Ok(String::from_utf8_lossy(lock(&LOG).make_contiguous()).into()),
        Maintenance::Restart => {
            process.request_restart()?;
            Ok(json!({}))
        }
        Maintenance::Order(order) => {
            reboot::follow(&order)?;
            Ok(json!({}))
        }
    }
}

impl Process {
    fn status(&self) -> io::Result<Value> {
        let mut status = json!(ProcessStatus {
            version: crate::version::display().to_owned(),
            installed: self.installed_version()?,
            started: self.started.to_string(),
            time: jiff::Timestamp::now().to_string(),
            reboot: reboot::status().ok(),
        });
        status["flags"] = self.flags.clone().into();
        Ok(status)
    }

    /// Restarts the process if another binary has been installed.
    fn request_restart(&self) -> io::Result<()> {
        if self.installed_version()?.is_none() {
            return Err(io::Error::other("the installed program is already running"));
        }

        tracing::info!("restarting for an upgrade");
        restart();
        Ok(())
    }

    /// Returns the version of the installed binary, if it has replaced the running one. Fails if it cannot start.
    fn installed_version(&self) -> io::Result<Option<String>> {
        version_if_replaced(&self.program).map_err(|error| {
            let program = self.program.display();
            io::Error::other(format!("{program} does not start: {error}"))
        })
    }
}

/// Runs `program --version` and checks the configuration, unless `program` is the file that this process runs.
fn version_if_replaced(program: &Path) -> io::Result<Option<String>> {
    if program.metadata()?.ino() == std::fs::metadata("/proc/self/exe")?.ino() {
        return Ok(None);
    }

    let output = Command::new(program).arg("--version").output()?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let Some(version) = stdout.trim().strip_prefix("trireme ") else {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let message = format!("{}: {}", output.status, stderr.trim());
        return Err(io::Error::other(message));
    };
    if !RELEASES_WITHOUT_CHECK
        .iter()
        .any(|release| version.starts_with(release))
    {
        check_configuration(program)?;
    }
    Ok(Some(version.to_owned()))
}

/// Fails if this process would not start again after a reboot.
fn check_next_start() -> io::Result<()> {
    let process = PROCESS.get().ok_or(io::ErrorKind::Unsupported)?;
    // The configuration of a replaced binary is checked with its version.
    if process.installed_version()?.is_some() {
        return Ok(());
    }
    check_configuration(&process.program)
        .map_err(|error| io::Error::other(format!("Trireme would not start again: {error}")))
}

/// Fails if `program` rejects this process's flags or the configuration file, or if its shim does not start.
fn check_configuration(program: &Path) -> io::Result<()> {
    let output = Command::new(program)
        .args(std::env::args_os().skip(1))
        .arg(format!("--{CHECK_FLAG}"))
        .output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim(),
        )),
    }
}

/// Adds the hidden flag with which a daemon exits as soon as it has parsed its flags and its configuration file.
pub fn add_check_flag(program: clap::Command) -> clap::Command {
    let flag = Arg::new(CHECK_FLAG)
        .long(CHECK_FLAG)
        .action(ArgAction::SetTrue)
        .hide(true);
    program.mut_subcommands(|command| match command.get_name() {
        "server" | "node" => command.arg(flag.clone()),
        _ => command,
    })
}

/// Starts a graceful shutdown, after which [`restart_if_requested`] runs the installed binary.
pub fn restart() {
    let was_requested = RESTART_REQUESTED.swap(true, Ordering::SeqCst);
    if !was_requested {
        std::thread::spawn(|| {
            std::thread::sleep(RESTART_DELAY);
            kill(Pid::this(), Signal::SIGTERM)
        });
    }
}

fn is_systemd_service() -> bool {
    std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == Pid::this().to_string())
}

/// Starts the installed binary, if the process has shut down because of a restart request.
pub fn restart_if_requested() -> io::Result<()> {
    let Some(process) = PROCESS.get() else {
        return Ok(());
    };
    if !RESTART_REQUESTED.load(Ordering::SeqCst) {
        return Ok(());
    }

    // Let systemd do it, so that changes to the unit take effect too.
    if is_systemd_service() {
        std::process::exit(RESTART_EXIT_CODE);
    }
    Err(Command::new(&process.program)
        .args(std::env::args_os().skip(1))
        .exec())
}
