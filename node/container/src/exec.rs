//! The agent's side of running an additional process in a container (exec).
//!
//! The agent spawns its own binary as a helper process, which starts the command through libcontainer. Without a TTY,
//! pipes connect the agent directly to the command. With a TTY, the helper passes the PTY master to the agent over a
//! control socket. Dropping the exec handle closes that socket, which makes the helper kill the command, unless
//! it is to [outlive its client](ExecSpec::outlives_client).

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::mpsc;

use crate::control::{ControlSocket, HelperReply};
use crate::error::ContainerError;
use crate::spec::User;
use crate::terminal::PtyStream;

/// A process to run in a running container.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ExecSpec {
    pub args: Vec<String>,
    /// Environment variables that the process gets in addition to the container's own.
    #[serde(default)]
    pub env: Vec<(String, String)>,
    /// The user to run as. Defaults to the container's user.
    #[serde(default)]
    pub user: Option<User>,
    #[serde(default)]
    pub stdin: bool,
    #[serde(default)]
    pub tty: bool,
    /// The initial terminal size.
    #[serde(default)]
    pub size: Option<TerminalSize>,
    /// If true, the process keeps running when its handle is dropped or the agent exits, as under containerd. Its input
    /// ends, and its output is discarded.
    #[serde(default)]
    pub outlives_client: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    pub columns: u16,
    pub rows: u16,
}

/// Exit status of an exec'd process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecStatus {
    /// The process's exit code, or 128 plus the signal number.
    pub exit_code: i32,
    pub signal: Option<i32>,
}

pub type Reader = Box<dyn AsyncRead + Send + Unpin>;
pub type Writer = Box<dyn AsyncWrite + Send + Unpin>;

/// Handle for resizing the terminal of an exec or a container.
#[derive(Clone)]
pub struct Terminal(pub(crate) TerminalKind);

#[derive(Clone)]
pub(crate) enum TerminalKind {
    Local(Arc<OwnedFd>),
    /// The terminal of an attached container. The container's shim owns the PTY, so resize events are sent to the shim
    /// over the attach socket.
    Attached(mpsc::Sender<TerminalSize>),
}

impl Terminal {
    pub async fn resize(&self, size: TerminalSize) {
        match &self.0 {
            TerminalKind::Local(master) => crate::terminal::set_size(master, size),
            TerminalKind::Attached(sender) => {
                // A send error means that the shim closed the connection, so there is nothing to resize.
                let _ = sender.send(size).await;
            }
        }
    }
}

/// A running exec. Its streams may be moved out of the handle. The handle itself must live until `wait` returns,
/// because dropping it kills or abandons the process.
pub struct ExecHandle {
    /// Writes to the process's stdin. `None` if the exec did not request stdin. Dropping the writer closes stdin.
    pub stdin: Option<Writer>,
    pub stdout: Option<Reader>,
    /// Reads the process's stderr. `None` if the exec has a TTY, which merges stderr into stdout.
    pub stderr: Option<Reader>,
    pub terminal: Option<Terminal>,
    /// PID in the host's PID namespace.
    pub pid: u32,
    pub(crate) control: ControlSocket,
    pub(crate) helper: tokio::process::Child,
    pub(crate) container: String,
}

impl ExecHandle {
    /// Waits for the process to exit. The caller must read the streams concurrently, because a process blocked on a
    /// full pipe never exits.
    pub async fn wait(&mut self) -> Result<ExecStatus, ContainerError> {
        let reply = self.control.receive().await;
        let _ = self.helper.wait().await;
        match reply {
            Ok(Some((HelperReply::Exited(status), _))) => Ok(status),
            Ok(Some((HelperReply::Failed(error), _))) => Err(error),
            Ok(Some((HelperReply::Started { .. }, _))) => Err(ContainerError::shim(
                &self.container,
                "waiting for an exec",
                "unexpected reply from the exec helper",
            )),
            Ok(None) => Err(ContainerError::shim(
                &self.container,
                "waiting for an exec",
                "the exec helper exited without replying",
            )),
            Err(e) => Err(ContainerError::shim(
                &self.container,
                "waiting for an exec",
                e,
            )),
        }
    }

    pub(crate) fn from_pty(
        master: OwnedFd,
        pid: u32,
        want_stdin: bool,
        control: ControlSocket,
        helper: tokio::process::Child,
        container: String,
    ) -> Result<Self, ContainerError> {
        let master = Arc::new(master);
        let failed =
            |e: std::io::Error| ContainerError::shim(&container, "opening an exec's terminal", e);
        let stream = PtyStream::new(&master).map_err(failed)?;
        let writer: Option<Writer> = if want_stdin {
            Some(Box::new(PtyStream::new(&master).map_err(failed)?))
        } else {
            None
        };
        Ok(ExecHandle {
            stdin: writer,
            stdout: Some(Box::new(stream)),
            stderr: None,
            terminal: Some(Terminal(TerminalKind::Local(master))),
            pid,
            control,
            helper,
            container,
        })
    }
}

/// Exit status and output of a finished exec, for exec probes and lifecycle hooks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecOutput {
    pub status: ExecStatus,
    /// Combined stdout and stderr, truncated to the requested limit.
    pub output: Vec<u8>,
}

/// Runs an exec to completion, keeping at most `output_limit_bytes` of output and discarding the rest. Kills the
/// process if `timeout` expires.
pub(crate) async fn collect(
    mut handle: ExecHandle,
    timeout: Duration,
    output_limit_bytes: usize,
) -> Result<ExecOutput, ContainerError> {
    handle.stdin = None;
    let stdout = handle.stdout.take();
    let stderr = handle.stderr.take();
    let run = async {
        // Read up to the full output limit from each of stdout and stderr. The combined output is truncated to the
        // limit afterwards.
        let (first, second, status) = tokio::join!(
            read_limited(stdout, output_limit_bytes),
            read_limited(stderr, output_limit_bytes),
            handle.wait()
        );
        let mut output = first;
        output.extend_from_slice(&second);
        output.truncate(output_limit_bytes);
        status.map(|status| ExecOutput { status, output })
    };
    match tokio::time::timeout(timeout, run).await {
        Ok(result) => result,
        // The command timed out. Returning drops the exec handle, which makes the exec helper process kill the command.
        Err(_) => Err(ContainerError::Timeout {
            operation: "command".to_string(),
            timeout_ms: timeout.as_millis() as u64,
        }),
    }
}

async fn read_limited(stream: Option<Reader>, limit: usize) -> Vec<u8> {
    let Some(mut stream) = stream else {
        return Vec::new();
    };
    let mut output = Vec::new();
    let mut buffer = [0u8; 4096];
    while let Ok(count) = stream.read(&mut buffer).await {
        if count == 0 {
            break;
        }
        let remaining = limit.saturating_sub(output.len());
        output.extend_from_slice(&buffer[..count.min(remaining)]);
    }
    output
}
