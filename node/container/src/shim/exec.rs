//! Exec helper: starts an additional process in a container, reports its PID, and waits for it to exit.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, killpg};
use nix::sys::signalfd::SignalFd;
use nix::sys::stat::{Mode, umask};
use nix::unistd::Pid;
use serde_json::Value;

use crate::bundle;
use crate::cgroup::Cgroup;
use crate::control::{self, HelperReply};
use crate::error::ContainerError;
use crate::exec::{ExecSpec, ExecStatus};
use crate::shim::executor::ExecReport;
use crate::shim::join::{self, Streams};
use crate::shim::oci_runtime::OciRuntime;
use crate::shim::seccomp_bpf::Filter;
use crate::shim::{reply, signals, start, stdio};
use crate::spec::{ContainerSpec, Seccomp};
use crate::state::{RunningState, SPEC_FILE, STATE_FILE, read_json};

/// Ctrl-D.
const END_OF_TRANSMISSION: u8 = 4;
const DISCARD_BUFFER_BYTES: usize = 16 * 1024;

/// The started process.
struct Process {
    pid: i32,
    container: ContainerSpec,
    exec: ExecSpec,
    /// Readable when a child has exited.
    children: SignalFd,
    /// The read ends of stdout and stderr, or the PTY master. They spare the process SIGPIPE and SIGHUP when the agent
    /// closes its own ends.
    outputs: Vec<File>,
}

pub(crate) fn run(directory: &Path, request_path: &Path, control: OwnedFd) -> i32 {
    let _ = nix::unistd::setsid();
    let _ = std::env::set_current_dir("/");
    signals::reset();
    umask(Mode::from_bits_truncate(0o022));
    let result = start_process(directory, request_path, &control);
    let mut process = match result {
        Ok(process) => process,
        Err(error) => {
            signals::kill_children();
            reply(&control, &HelperReply::Failed(error), &[]);
            return 1;
        }
    };
    let status = process.wait(&control);
    reply(&control, &HelperReply::Exited(status), &[]);
    if let Some(runtime) = OciRuntime::of(directory, &process.container)
        && let Err(error) = runtime.finish_exec(status.signal.is_some())
    {
        eprintln!("{error}");
    }
    0
}

fn start_process(
    directory: &Path,
    request_path: &Path,
    control: &OwnedFd,
) -> Result<Process, ContainerError> {
    let (_, descriptors) = control::receive(control)
        .map_err(failed)?
        .ok_or_else(|| failed(std::io::ErrorKind::UnexpectedEof.into()))?;
    let missing = |path: &Path| ContainerError::io("read", path, "not found");
    let spec_path = directory.join(SPEC_FILE);
    let spec = read_json::<ContainerSpec>(&spec_path)?.ok_or_else(|| missing(&spec_path))?;
    let exec = read_json::<ExecSpec>(request_path)?.ok_or_else(|| missing(request_path))?;
    let mut env = spec.env.clone();
    env.retain(|(name, _)| !exec.env.iter().any(|(n, _)| n == name));
    env.extend(exec.env.iter().cloned());
    let user = exec.user.as_ref().unwrap_or(&spec.user);
    let process = bundle::process(&spec, &exec.args, &env, user, exec.tty)?;
    // The new process inherits its OOM score from the exec helper.
    start::allowed_oom_score(spec.oom_score_adj);
    start::reset_cpu_affinity(&spec);
    stdio::chown_pipes(&spec, user, &descriptors);
    let mut outputs = Vec::new();
    if exec.outlives_client {
        for write_end in descriptors.iter().skip(1) {
            outputs.push(open_read_end(write_end).map_err(failed)?);
        }
    }

    let started = start_in_container(directory, &spec, &exec, process, descriptors);
    start::protect_from_oom();
    let (pid, master) = started?;
    let children = signals::install_handlers().map_err(failed)?;
    let started = HelperReply::Started { pid: pid as u32 };
    let descriptor = master.as_ref().map(OwnedFd::as_fd);
    reply(control, &started, descriptor.as_slice());
    if let Some(master) = master.filter(|_| exec.outlives_client) {
        crate::terminal::set_nonblocking(&master).map_err(failed)?;
        outputs.push(master.into());
    }
    Ok(Process {
        pid,
        container: spec,
        exec,
        children,
        outputs,
    })
}

fn failed(error: std::io::Error) -> ContainerError {
    ContainerError::create(format!("failed to start the process: {error}"))
}

fn no_streams() -> ContainerError {
    ContainerError::create(
        "the node agent did not send the stdio file descriptors for the exec process",
    )
}

/// Starts the process in the container. Returns its PID and, for a TTY exec, the PTY master.
fn start_in_container(
    directory: &Path,
    spec: &ContainerSpec,
    exec: &ExecSpec,
    process: Value,
    descriptors: Vec<OwnedFd>,
) -> Result<(i32, Option<OwnedFd>), ContainerError> {
    let state = read_json::<RunningState>(&directory.join(STATE_FILE))?;
    let not_running = || ContainerError::NotRunning {
        id: spec.id.clone(),
    };
    let init = state.ok_or_else(not_running)?.init;
    if let Some(runtime) = OciRuntime::of(directory, spec) {
        let pipes = match exec.tty {
            true => None,
            false => Some(descriptors.try_into().map_err(|_| no_streams())?),
        };
        let (pid, master) = runtime.exec(&process, pipes)?;
        if let Some((master, size)) = master.as_ref().zip(exec.size) {
            crate::terminal::set_size(master, size);
        }
        return Ok((pid as i32, master));
    }

    let (report, executor) = ExecReport::new(exec.size.filter(|_| exec.tty)).map_err(failed)?;
    let (near, streams) = if exec.tty {
        let (near, far) = control::pair().map_err(failed)?;
        (Some(near), Streams::Terminal(far))
    } else {
        let pipes = <[OwnedFd; 3]>::try_from(descriptors).map_err(|_| no_streams())?;
        (None, Streams::Pipes(pipes))
    };

    let cgroup = Cgroup::new(spec.cgroup_path());
    let filter = match spec.seccomp {
        Seccomp::Unconfined => None,
        _ => Some(Filter::for_container(directory)?),
    };
    let pid = join::start(
        &init,
        &cgroup,
        filter.as_ref(),
        process,
        streams,
        report,
        executor,
    )?;

    let Some(near) = near else {
        return Ok((pid, None));
    };
    let sent = control::receive(&near).map_err(failed)?;
    let master = sent.and_then(|(_, mut descriptors)| descriptors.pop());
    let master = master.ok_or_else(|| ContainerError::create("failed to allocate a terminal"))?;
    Ok((pid, Some(master)))
}

impl Process {
    /// Waits for the process to exit. Kills or abandons it if the node agent closes the control socket first.
    fn wait(&mut self, control: &OwnedFd) -> ExecStatus {
        let mut is_attached = true;
        loop {
            if let Some(exit) = signals::reap(self.pid) {
                return ExecStatus {
                    exit_code: exit.exit_code,
                    signal: exit.signal,
                };
            }

            let mut watched = vec![self.children.as_fd()];
            match is_attached {
                true => watched.push(control.as_fd()),
                false => watched.extend(self.outputs.iter().map(File::as_fd)),
            }
            let readable = |descriptor| PollFd::new(descriptor, PollFlags::POLLIN);
            let mut watched: Vec<PollFd<'_>> = watched.into_iter().map(readable).collect();
            let _ = poll(&mut watched, PollTimeout::NONE);
            let has_hung_up = is_attached && watched[1].any() == Some(true);
            signals::drain(&self.children);

            if has_hung_up {
                is_attached = false;
                self.disconnect();
            } else if !is_attached {
                self.outputs.retain(discard_output);
            }
        }
    }

    fn disconnect(&self) {
        if !self.exec.outlives_client {
            // The process leads its own process group, so kill the group too.
            let _ = killpg(Pid::from_raw(self.pid), Signal::SIGKILL);
            signals::kill_child(self.pid);
        } else if let Some(mut terminal) = self.outputs.first().filter(|_| self.exec.tty) {
            // A terminal's input cannot be closed. This character ends a shell that waits at its prompt.
            let _ = terminal.write(&[END_OF_TRANSMISSION]);
        }
    }
}

/// Opens the read end of a pipe, given its write end.
fn open_read_end(write_end: &OwnedFd) -> std::io::Result<File> {
    File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(format!("/proc/self/fd/{}", write_end.as_raw_fd()))
}

/// Discards the available output of an abandoned process. Returns false at the end of the stream.
fn discard_output(mut output: &File) -> bool {
    match output.read(&mut [0; DISCARD_BUFFER_BYTES]) {
        Ok(count) => count > 0,
        Err(error) => matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted),
    }
}
