//! Main loop of the container shim: starts the container, forwards its streams, and records its exit.

use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl;
use nix::sys::signalfd::SignalFd;
use nix::sys::stat::{Mode, umask};

use crate::cgroup::Cgroup;
use crate::control::ShimReply;
use crate::error::ContainerError;
use crate::process::ProcessIdentity;
use crate::shim::diagnosis::Diagnosis;
use crate::shim::log::LogFile;
use crate::shim::oci_runtime::OciRuntime;
use crate::shim::reply;
use crate::shim::signals::{self, ChildExit};
use crate::shim::start::{self, Running};
use crate::shim::stdio::ContainerIo;
use crate::shim::streams::{self, Client, Input, Output};
use crate::spec::ContainerSpec;
use crate::state::{
    ATTACH_SOCKET, EXIT_FILE, Exit, SHIM_FILE, SPEC_FILE, STATE_FILE, read_json, write_json,
};
use crate::terminal;

/// Timeout for draining output after the container exits. The output is already in the pipe, so the timeout only
/// expires if a process outside the container's cgroup holds the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The conventional exit code of a container whose entrypoint failed to start.
const START_ERROR_EXIT_CODE: i32 = 128;

pub(crate) fn run(directory: &Path, cgroup_root: &str, control: OwnedFd) -> i32 {
    let error = match serve(directory, cgroup_root, &control) {
        Ok(()) => return 0,
        Err(error) => error,
    };
    let exit = Exit {
        exit_code: START_ERROR_EXIT_CODE,
        signal: None,
        oom_killed: false,
        started_at: None,
        finished_at: Timestamp::now(),
        error: Some(error.clone()),
    };
    if let Err(e) = write_json(&directory.join(EXIT_FILE), &exit, false) {
        eprintln!("{e}");
    }
    eprintln!("{error}");
    reply(&control, &ShimReply::Failed(error), &[]);
    1
}

fn serve(directory: &Path, cgroup_root: &str, control: &OwnedFd) -> Result<(), ContainerError> {
    detach_from_agent(cgroup_root)?;
    let shim = ProcessIdentity::of(std::process::id()).ok_or_else(|| {
        ContainerError::create("the shim failed to read its own process information from /proc")
    })?;
    write_json(&directory.join(SHIM_FILE), &shim, false)?;
    let spec_path = directory.join(SPEC_FILE);
    let spec = read_json::<ContainerSpec>(&spec_path)?
        .ok_or_else(|| ContainerError::io("read", &spec_path, "not found"))?;
    let log = LogFile::open(spec.log.clone())
        .map_err(|e| ContainerError::io("open the log", &spec.log.path, e))?;
    let listener = streams::bind_in(directory, ATTACH_SOCKET)
        .and_then(|l| l.set_nonblocking(true).map(|()| l))
        .map_err(|e| ContainerError::io("listen on", directory.join(ATTACH_SOCKET), e))?;
    let mut diagnosis = Diagnosis::install()
        .map_err(|e| ContainerError::create(format!("failed to create a pipe: {e}")))?;

    let running = start::start(directory, &spec, shim, &mut diagnosis)?;
    let children = signals::install_handlers()
        .map_err(|e| ContainerError::create(format!("failed to set up SIGCHLD handling: {e}")))?;
    write_json(&directory.join(STATE_FILE), &running.state, false)?;
    reply(control, &ShimReply::Started(running.state.clone()), &[]);
    // Release the memory that was only needed for startup.
    //
    // SAFETY: `malloc_trim` takes no pointers, and releases only memory that is already free.
    unsafe { libc::malloc_trim(0) };
    crate::release_code_pages();

    supervise(directory, &spec, running, &children, &listener, log);
    Ok(())
}

/// Detaches the shim from the agent. The shim moves to its own session and cgroup, resets its signals, and becomes the
/// subreaper for the container's orphaned processes.
fn detach_from_agent(cgroup_root: &str) -> Result<(), ContainerError> {
    let _ = nix::unistd::setsid();
    let _ = std::env::set_current_dir("/");
    signals::reset();
    umask(Mode::from_bits_truncate(0o022));
    prctl::set_child_subreaper(true).map_err(|e| {
        ContainerError::create(format!("failed to make the shim a child subreaper: {e}"))
    })?;
    let _ = prctl::set_name(c"trireme-shim");
    start::protect_from_oom();
    let shim_cgroup = Cgroup::new(format!("{}/shims", cgroup_root.trim_end_matches('/')));
    shim_cgroup.create()?;
    shim_cgroup.join(std::process::id())
}

fn supervise(
    directory: &Path,
    spec: &ContainerSpec,
    running: Running,
    children: &SignalFd,
    listener: &UnixListener,
    mut log: LogFile,
) {
    let Running { state, io } = running;
    let init = state.init.pid as i32;
    let (mut outputs, mut input) = open_streams(io, spec);
    let mut clients: Vec<Client> = Vec::new();
    // Check for an exited child once before polling. The container may have exited before SIGCHLD was blocked, and the
    // signalfd does not report such an exit.
    let mut exited = signals::reap(init);
    while exited.is_none() {
        poll_once(
            PollTimeout::NONE,
            children,
            Some(listener),
            &mut outputs,
            &mut input,
            &mut clients,
            &mut log,
        );
        signals::drain(children);
        exited = signals::reap(init);
    }
    let finished_at = Timestamp::now();
    let cgroup = Cgroup::new(spec.cgroup_path());
    // The container's init process has exited. Kill all processes that remain in the container's cgroup, which also
    // works if the PID namespace is shared.
    cgroup.kill();

    let deadline = Instant::now() + DRAIN_TIMEOUT;
    while !outputs.is_empty() || clients.iter().any(|c| c.wants_write()) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            break;
        }
        let timeout = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::ZERO);
        poll_once(
            timeout,
            children,
            None,
            &mut outputs,
            &mut input,
            &mut clients,
            &mut log,
        );
        signals::drain(children);
        signals::reap(init);
    }
    for output in &mut outputs {
        output.finish(&mut log);
    }
    let ChildExit { exit_code, signal } = exited.unwrap_or(ChildExit {
        exit_code: crate::watch::LOST_EXIT_CODE,
        signal: None,
    });
    let exit = Exit {
        exit_code,
        signal,
        oom_killed: cgroup.oom_kills() > 0,
        started_at: Some(state.started_at),
        finished_at,
        error: None,
    };
    if let Err(e) = write_json(&directory.join(EXIT_FILE), &exit, false) {
        eprintln!("{e}");
    }
    if let Some(runtime) = OciRuntime::of(directory, spec) {
        runtime.delete();
    }
}

fn open_streams(io: ContainerIo, spec: &ContainerSpec) -> (Vec<Output>, Input) {
    match io {
        ContainerIo::Pipes {
            stdin,
            stdout,
            stderr,
        } => {
            for end in [Some(&stdout), Some(&stderr), stdin.as_ref()]
                .into_iter()
                .flatten()
            {
                let _ = terminal::set_nonblocking(end);
            }
            (
                vec![Output::stdout(stdout), Output::stderr(stderr)],
                Input::new(stdin, spec.stdin_once, false),
            )
        }
        ContainerIo::Terminal(master) => {
            let _ = terminal::set_nonblocking(&master);
            // Keep the PTY master for terminal resizing, even if the container does not accept input (`stdin: false`).
            let input = master.try_clone().ok();
            (
                vec![Output::stdout(master)],
                Input::new(input, spec.stdin_once, true),
            )
        }
    }
}

/// Runs one iteration of the event loop: polls all descriptors and handles those that are ready.
fn poll_once(
    timeout: PollTimeout,
    children: &SignalFd,
    listener: Option<&UnixListener>,
    outputs: &mut Vec<Output>,
    input: &mut Input,
    clients: &mut Vec<Client>,
    log: &mut LogFile,
) {
    let input_full = input.is_full();
    let mut list: Vec<PollFd<'_>> = vec![PollFd::new(children.as_fd(), PollFlags::POLLIN)];
    let first_output = list.len();
    list.extend(
        outputs
            .iter()
            .map(|o| PollFd::new(o.descriptor.as_fd(), PollFlags::POLLIN)),
    );
    let first_client = list.len();
    for client in clients.iter() {
        let mut flags = PollFlags::empty();
        if !input_full {
            flags |= PollFlags::POLLIN;
        }
        if client.wants_write() {
            flags |= PollFlags::POLLOUT;
        }
        list.push(PollFd::new(client.stream.as_fd(), flags));
    }
    let after_clients = list.len();
    if let Some(listener) = listener {
        list.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
    }
    let after_listener = list.len();
    if let Some(descriptor) = input.wants_write() {
        list.push(PollFd::new(descriptor, PollFlags::POLLOUT));
    }
    if poll(&mut list, timeout).is_err() {
        // The poll was interrupted. The caller polls again.
        return;
    }
    let ready: Vec<bool> = list
        .iter()
        .map(|p| p.revents().is_some_and(|r| !r.is_empty()))
        .collect();
    drop(list);

    let mut open_outputs = Vec::with_capacity(outputs.len());
    for (index, mut output) in outputs.drain(..).enumerate() {
        if !ready[first_output + index] || output.pump(log, clients) {
            open_outputs.push(output);
        }
    }
    *outputs = open_outputs;
    for (index, client) in clients.iter_mut().enumerate() {
        if ready[first_client + index] {
            client.flush();
            if !input_full {
                client.receive(input);
            }
        }
    }
    clients.retain(|c| !c.disconnected);
    if listener.is_some()
        && ready[after_clients]
        && let Some(listener) = listener
    {
        streams::accept(listener, clients);
    }
    if ready.get(after_listener).copied().unwrap_or(false) {
        input.flush();
    }
}
