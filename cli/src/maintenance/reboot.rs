//! The machine's side of `trireme reboot`: runs the hook and the reboot command when the leader orders them.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, OnceLock};

use clap::Args;
use trireme_model::daemon::{RebootOrder, RebootProgress, RebootStatus, RebootStep};
use trireme_sync::lock;

/// The file with which Debian's packages, and kured's users elsewhere, ask for a reboot.
const REQUIRED_FILE: &str = "/run/reboot-required";
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

#[derive(Args, Clone, Debug, Default)]
pub struct RebootFlags {
    /// Program that `trireme reboot` runs on this machine between the drain and the reboot. If it fails, no further
    /// machine is rebooted
    #[arg(long, value_name = "FILE")]
    reboot_hook: Option<PathBuf>,
    /// Program with which `trireme reboot` reboots this machine [default: `systemctl reboot`, in a systemd service]
    #[arg(long, value_name = "FILE")]
    reboot_command: Option<PathBuf>,
}

/// The progress of the latest order.
#[derive(Clone)]
struct Attempt {
    number: u64,
    progress: RebootProgress,
}

static FLAGS: OnceLock<RebootFlags> = OnceLock::new();
static ATTEMPT: Mutex<Attempt> = Mutex::new(Attempt {
    number: 0,
    progress: RebootProgress::Idle,
});

fn flags() -> &'static RebootFlags {
    FLAGS.get_or_init(RebootFlags::default)
}

fn boot_id() -> io::Result<String> {
    Ok(std::fs::read_to_string(BOOT_ID_FILE)?.trim().to_owned())
}

impl RebootFlags {
    /// Makes these flags those of this process.
    pub fn install(&self) {
        FLAGS.get_or_init(|| self.clone());
    }

    /// Returns the reason why this process cannot reboot its machine.
    fn obstacle(&self) -> Option<String> {
        // A process that `trireme up` or a shell has started must not reboot a developer's machine.
        if self.reboot_command.is_none() && !super::is_systemd_service() {
            return Some(
                "it does not run as a systemd service, and has no --reboot-command".to_owned(),
            );
        }
        let is_executable = |path: &Path| {
            path.metadata()
                .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
        };
        let mut programs = self.reboot_hook.iter().chain(&self.reboot_command);
        let unusable = programs.find(|program| !is_executable(program))?;
        Some(format!("{} is not an executable file", unusable.display()))
    }

    fn command(&self, step: RebootStep) -> Option<Command> {
        match step {
            RebootStep::RunHook => self.reboot_hook.as_ref().map(Command::new),
            RebootStep::Reboot => Some(
                self.reboot_command
                    .as_ref()
                    .map_or_else(systemctl_reboot, Command::new),
            ),
        }
    }
}

fn systemctl_reboot() -> Command {
    let mut command = Command::new("systemctl");
    command.arg("reboot");
    command
}

pub fn status() -> io::Result<RebootStatus> {
    let attempt = lock(&ATTEMPT).clone();
    Ok(RebootStatus {
        boot: boot_id()?,
        is_required: Path::new(REQUIRED_FILE).exists(),
        obstacle: flags().obstacle(),
        hook: flags()
            .reboot_hook
            .as_ref()
            .map(|path| path.display().to_string()),
        attempt: attempt.number,
        progress: attempt.progress,
    })
}

/// Starts a step, unless this attempt has already taken it or a program is still running.
pub fn follow(order: &RebootOrder) -> io::Result<()> {
    if order.boot != boot_id()? {
        return Ok(());
    }
    if let Some(obstacle) = flags().obstacle() {
        return Err(io::Error::other(obstacle));
    }

    let mut current = lock(&ATTEMPT);
    let is_same_attempt = current.number == order.attempt;
    let (running, finished) = match (order.step, &current.progress) {
        (_, RebootProgress::RunningHook) => return Ok(()),
        (RebootStep::RunHook, _) if !is_same_attempt => {
            (RebootProgress::RunningHook, RebootProgress::Prepared)
        }
        (RebootStep::Reboot, RebootProgress::Prepared) if is_same_attempt => {
            (RebootProgress::Rebooting, RebootProgress::Rebooting)
        }
        _ => return Ok(()),
    };
    *current = Attempt {
        number: order.attempt,
        progress: running,
    };

    let command = flags().command(order.step);
    // The thread ends with its program, or with the machine.
    let is_hook = order.step == RebootStep::RunHook;
    std::thread::spawn(move || {
        let mut result = command.map_or(Ok(()), run);
        // The hook can install a release or edit the configuration.
        if is_hook && result.is_ok() {
            result = super::check_next_start();
        }
        lock(&ATTEMPT).progress = result.map_or_else(
            |error| RebootProgress::Failed(error.to_string()),
            |()| finished,
        );
    });
    Ok(())
}

/// Runs a program, whose output goes to this process's log.
fn run(mut command: Command) -> io::Result<()> {
    let program = command.get_program().display().to_string();
    tracing::info!(program, "running a program for a reboot");
    let status = command
        .stdin(Stdio::null())
        .env_remove("NOTIFY_SOCKET")
        .status();
    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(io::Error::other(format!(
            "{program} failed with {status}; its output is in the machine's log"
        ))),
        Err(error) => Err(io::Error::other(format!(
            "failed to run {program}: {error}"
        ))),
    }
}
