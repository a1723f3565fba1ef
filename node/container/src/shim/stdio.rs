//! Creates the standard streams of a container's process: three pipes, or a socket that receives its terminal.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::control;
use crate::error::ContainerError;
use crate::shim::streams;
use crate::spec::{ContainerSpec, User};
use crate::terminal;

/// A runtime sends the terminal before it reports success, so this only guards against a broken one.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The amount of a program's log or output that is searched for an error message.
const MAX_OUTPUT_BYTES: u64 = 256 << 10;

/// The shim's ends of a container's streams.
pub(crate) enum ContainerIo {
    Pipes {
        stdin: Option<OwnedFd>,
        stdout: OwnedFd,
        stderr: OwnedFd,
    },
    Terminal(OwnedFd),
}

impl ContainerIo {
    /// Returns a reader of the standard error that does not block, or `None` for a terminal.
    pub fn error_reader(&self) -> Option<File> {
        let ContainerIo::Pipes { stderr, .. } = self else {
            return None;
        };
        terminal::set_nonblocking(stderr).ok()?;
        stderr.try_clone().ok().map(File::from)
    }
}

/// Returns the text that can be read from a file or from a non-blocking pipe.
pub(crate) fn read_text(file: Option<&File>) -> String {
    let mut bytes = Vec::new();
    if let Some(file) = file {
        let _ = file.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Appends the start of a program's output to an error message, on the same line.
pub(crate) fn append_output(message: &mut String, output: &str) {
    let output = output.trim().replace(char::is_control, " ");
    if !output.is_empty() {
        *message += &format!(": {output:.700}");
    }
}

/// Returns the shim's ends of new pipes, and the container's stdin, stdout and stderr.
pub(crate) fn pipes(spec: &ContainerSpec) -> io::Result<(ContainerIo, [OwnedFd; 3])> {
    let (stdout, stdout_far) = io::pipe()?;
    let (stderr, stderr_far) = io::pipe()?;
    let (stdin_far, stdin) = if spec.stdin {
        let (reader, writer) = io::pipe()?;
        (OwnedFd::from(reader), Some(OwnedFd::from(writer)))
    } else {
        (File::open("/dev/null")?.into(), None)
    };

    let far = [stdin_far, stdout_far.into(), stderr_far.into()];
    chown_pipes(spec, &spec.user, &far);
    let near = ContainerIo::Pipes {
        stdin,
        stdout: stdout.into(),
        stderr: stderr.into(),
    };
    Ok((near, far))
}

/// Changes the owner of the stdio pipes to the container's user, which otherwise cannot open `/dev/stdout`.
pub(crate) fn chown_pipes(spec: &ContainerSpec, user: &User, pipes: &[OwnedFd]) {
    let first = spec
        .namespaces
        .users
        .as_ref()
        .map_or(0, |users| users.first);
    let owner = rustix::fs::Uid::from_raw(first.saturating_add(user.uid));
    for pipe in pipes {
        let is_pipe = rustix::fs::fstat(pipe).is_ok_and(|status| {
            rustix::fs::FileType::from_raw_mode(status.st_mode) == rustix::fs::FileType::Fifo
        });
        if is_pipe {
            // Ignore a failure to change the pipe's owner. The container's process can still write to the pipe through
            // its inherited descriptor.
            let _ = rustix::fs::fchown(pipe, Some(owner), None);
        }
    }
}

/// The socket on which a runtime sends the PTY master.
pub(crate) struct ConsoleSocket {
    listener: UnixListener,
    directory: File,
    pub path: PathBuf,
}

impl ConsoleSocket {
    fn name() -> String {
        format!("console-{}.sock", std::process::id())
    }

    pub fn listen(directory: &Path) -> Result<ConsoleSocket, ContainerError> {
        let path = directory.join(Self::name());
        let failed = |error| ContainerError::io("listen on", &path, error);
        let listener = streams::bind_in(directory, &Self::name()).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let directory = File::open(directory).map_err(failed)?;
        Ok(ConsoleSocket {
            listener,
            directory,
            path,
        })
    }

    /// Returns a path of the socket that fits into a `sockaddr_un`.
    pub fn short_path(&self) -> String {
        format!(
            "/proc/{}/fd/{}/{}",
            std::process::id(),
            self.directory.as_raw_fd(),
            Self::name()
        )
    }

    /// Returns the PTY master that the runtime has sent.
    pub fn receive(self) -> Result<OwnedFd, ContainerError> {
        let receive = || -> io::Result<OwnedFd> {
            let (connection, _) = self.listener.accept()?;
            connection.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
            control::receive(&connection)?
                .and_then(|(_, mut descriptors)| descriptors.pop())
                .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
        };
        receive().map_err(|error| {
            ContainerError::create(format!(
                "failed to receive a terminal from the runtime: {error}"
            ))
        })
    }
}

impl Drop for ConsoleSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
