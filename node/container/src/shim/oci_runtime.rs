//! Runs a container with an OCI runtime binary, through runc's command line.
//!
//! The runtime exits once it has created a process. The shim is a subreaper, so it inherits that process, and then
//! supervises it like one that libcontainer has created.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::Value;

use crate::bundle::DEFAULT_PATH;
use crate::error::{ContainerError, os_message};
use crate::hierarchy::{self, Layout};
use crate::shim::signals;
use crate::shim::stdio::{self, ConsoleSocket, ContainerIo, read_text};
use crate::spec::{ContainerSpec, Handler, Seccomp};
use crate::state::write_json;

/// The timeout of `create`, `start` and `exec`. With `delete`, they must fit into the agent's timeouts for the shim.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(25);
const DELETE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Each container is a sandbox. With its own network stack, the first one would take the pod's address away from the others
/// and from its own restarts.
const GVISOR_NETWORK_FLAG: &str = "--network=host";

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{}", os_message(.0))]
    Io(#[from] io::Error),
    #[error("timed out after {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("{0}")]
    Exit(ExitStatus),
    #[error("its PID file names no process that it has created")]
    NoProcess,
}

/// The runtime of one container.
pub(crate) struct OciRuntime<'a> {
    handler: &'a Handler,
    spec: &'a ContainerSpec,
    /// The container's state directory, which is also its bundle.
    directory: &'a Path,
}

impl<'a> OciRuntime<'a> {
    /// Returns `None` if libcontainer runs the container.
    pub fn of(directory: &'a Path, spec: &'a ContainerSpec) -> Option<OciRuntime<'a>> {
        Some(OciRuntime {
            handler: spec.handler.as_ref()?,
            spec,
            directory,
        })
    }

    /// Creates the container. Returns its init process, which waits for [`OciRuntime::start`].
    pub fn create(&self) -> Result<(u32, ContainerIo), ContainerError> {
        let mut call = Call::new(self, "create")?;
        call.command.arg("--bundle").arg(self.directory);
        if self.handler.is_named("crun") {
            hide_hybrid_hierarchy(&mut call.command);
        }
        if self.spec.tty {
            let (pid, master) = call.spawn_with_terminal()?;
            return Ok((pid, ContainerIo::Terminal(master)));
        }

        let (near, far) = stdio::pipes(self.spec).map_err(|error| call.error(error.into()))?;
        call.stderr = near.error_reader();
        Ok((call.spawn_with_pipes(far)?, near))
    }

    pub fn start(&self) -> Result<(), ContainerError> {
        Call::new(self, "start")?.run(COMMAND_TIMEOUT)
    }

    /// Starts another process, with `pipes` or else with a terminal. Returns its PID and its PTY master.
    pub fn exec(
        &self,
        process: &Value,
        pipes: Option<[OwnedFd; 3]>,
    ) -> Result<(u32, Option<OwnedFd>), ContainerError> {
        let mut call = Call::new(self, "exec")?;
        prctl::set_child_subreaper(true).map_err(|errno| call.error(Failure::Io(errno.into())))?;

        let process_file = call.scratch.join("process.json");
        write_json(&process_file, process, false)?;
        call.command
            .args(["--detach", "--process"])
            .arg(process_file);
        if self.handler.is_gvisor() {
            call.command
                .arg("--internal-pid-file")
                .arg(self.guest_pid_file());
        }
        match pipes {
            Some(pipes) => Ok((call.spawn_with_pipes(pipes)?, None)),
            None => call
                .spawn_with_terminal()
                .map(|(pid, master)| (pid, Some(master))),
        }
    }

    fn guest_pid_file(&self) -> PathBuf {
        self.directory
            .join(format!("exec-{}.pid", std::process::id()))
    }

    /// Finishes this process's [`OciRuntime::exec`]. With gVisor, the host's process only represents one in the sandbox,
    /// which survives if the former `was_killed`.
    pub fn finish_exec(&self, was_killed: bool) -> Result<(), ContainerError> {
        let Ok(guest_pid) = fs::read_to_string(self.guest_pid_file()) else {
            return Ok(());
        };
        let _ = fs::remove_file(self.guest_pid_file());
        if !was_killed {
            return Ok(());
        }

        let mut call = Call::new(self, "kill")?;
        call.command
            .args(["--pid", guest_pid.trim(), self.spec.public_id(), "KILL"]);
        run_with_timeout(&mut call.command, DELETE_TIMEOUT).map_err(|failure| call.error(failure))
    }

    /// Lets the runtime release what it holds. A failure is only logged, because the agent removes the container's
    /// processes, cgroup and files in any case.
    pub fn delete(&self) {
        let deleted = Call::new(self, "delete").and_then(|mut call| {
            call.command.arg("--force");
            call.run(DELETE_TIMEOUT)
        });
        if let Err(error) = deleted {
            eprintln!("{error}");
        }
    }
}

/// One execution of the runtime.
struct Call<'a> {
    runtime: &'a OciRuntime<'a>,
    subcommand: &'static str,
    command: Command,
    /// The directory for the files of this call. Several execs can run at once.
    scratch: PathBuf,
    /// Reads what the runtime has written to its standard error.
    stderr: Option<File>,
}

impl<'a> Call<'a> {
    fn new(runtime: &'a OciRuntime, subcommand: &'static str) -> Result<Call<'a>, ContainerError> {
        let scratch = runtime
            .directory
            .join(format!("call-{}", std::process::id()));
        let stderr_path = scratch.join("stderr");
        let stderr = fs::create_dir_all(&scratch)
            .and_then(|()| File::create(&stderr_path))
            .map_err(|error| ContainerError::io("create", &stderr_path, error))?;

        // A wrapper such as nvidia-container-runtime searches for runc and for its hooks.
        let own_directory = runtime.handler.path.parent().unwrap_or(Path::new("/"));
        let mut command = Command::new(&runtime.handler.path);
        if runtime.handler.is_gvisor() {
            command.arg(GVISOR_NETWORK_FLAG);
            // gVisor ignores profiles by default. The sandbox itself takes the place of `RuntimeDefault`.
            if let Seccomp::Localhost(_) = runtime.spec.seccomp {
                command.arg("--oci-seccomp");
            }
        }
        command
            .env(
                "PATH",
                format!("{}:{DEFAULT_PATH}", own_directory.display()),
            )
            .arg("--root")
            .arg(runtime.directory.join("oci"))
            .arg("--log")
            .arg(scratch.join("log.json"))
            .args(["--log-format", "json", subcommand])
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr);
        Ok(Call {
            runtime,
            subcommand,
            command,
            scratch,
            stderr: File::open(stderr_path).ok(),
        })
    }

    fn spawn_with_pipes(
        mut self,
        [stdin, stdout, stderr]: [OwnedFd; 3],
    ) -> Result<u32, ContainerError> {
        self.command.stdin(stdin).stdout(stdout).stderr(stderr);
        self.spawn()
    }

    fn spawn_with_terminal(mut self) -> Result<(u32, OwnedFd), ContainerError> {
        let socket = ConsoleSocket::listen(self.runtime.directory)?;
        self.command
            .arg("--console-socket")
            .arg(socket.short_path());
        Ok((self.spawn()?, socket.receive()?))
    }

    /// Runs a subcommand that leaves a process behind, and returns the PID of that process.
    fn spawn(mut self) -> Result<u32, ContainerError> {
        let pid_file = self.scratch.join("pid");
        self.command.arg("--pid-file").arg(&pid_file);
        self.run(COMMAND_TIMEOUT)?;

        let text = read_text(File::open(pid_file).ok().as_ref());
        match text.trim().parse() {
            Ok(pid) if signals::children().contains(&pid) => Ok(pid),
            _ => Err(self.error(Failure::NoProcess)),
        }
    }

    fn run(&mut self, timeout: Duration) -> Result<(), ContainerError> {
        self.command.arg(self.runtime.spec.public_id());
        run_with_timeout(&mut self.command, timeout).map_err(|failure| self.error(failure))
    }

    fn error(&self, failure: Failure) -> ContainerError {
        let Handler { name, path, .. } = self.runtime.handler;
        let mut message = format!(
            "OCI runtime {name:?} ({}): {} failed: {failure}",
            path.display(),
            self.subcommand
        );

        let reason = self
            .logged_error()
            .unwrap_or_else(|| read_text(self.stderr.as_ref()));
        stdio::append_output(&mut message, &reason);
        ContainerError::Start { message }
    }

    fn logged_error(&self) -> Option<String> {
        let log = read_text(File::open(self.scratch.join("log.json")).ok().as_ref());
        let entry = serde_json::Deserializer::from_str(&log)
            .into_iter::<Value>()
            .map_while(Result::ok)
            .filter(|entry| entry["level"] == "error")
            .last()?;
        entry["msg"].as_str().map(str::to_owned)
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.scratch);
    }
}

/// crun rejects a cgroup v1 host whose v2 hierarchy has any controller. The shim manages that hierarchy itself, so crun
/// need not see it. Call this in the shim's own mount namespace, from which the unmount does not reach the host.
fn hide_hybrid_hierarchy(command: &mut Command) {
    if let Layout::Hybrid {
        unified: Some(mount_point),
        ..
    } = hierarchy::layout()
    {
        let hide = move || {
            unshare(CloneFlags::CLONE_NEWNS)?;
            Ok(umount2(mount_point, MntFlags::MNT_DETACH)?)
        };
        // SAFETY: the shim has one thread, and the closure makes only system calls.
        unsafe { command.pre_exec(hide) };
    }
}

fn run_with_timeout(command: &mut Command, timeout: Duration) -> Result<(), Failure> {
    let mut child = command.spawn()?;
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(Failure::Exit(status)),
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }

    let _ = killpg(Pid::from_raw(child.id() as i32), Signal::SIGKILL);
    child.kill()?;
    child.wait()?;
    Err(Failure::Timeout(timeout))
}
