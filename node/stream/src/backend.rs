//! Backend traits through which streaming sessions start processes and connect to pods.

use std::future::Future;
use std::pin::Pin;

use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

pub type Reader = Pin<Box<dyn AsyncRead + Send>>;
pub type Writer = Pin<Box<dyn AsyncWrite + Send>>;

/// A terminal size in characters, in the format that clients send. Kubernetes ignores the case of the field names, and
/// the JavaScript client sends them in lowercase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct TerminalSize {
    #[serde(rename = "Width", alias = "width")]
    pub width: u16,
    #[serde(rename = "Height", alias = "height")]
    pub height: u16,
}

/// The standard streams, and whether a TTY is wanted, that the client of an exec or attach request asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StreamOptions {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

/// Error for an exec or attach request that selects no stream. The message is the same as in Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("you must specify at least 1 of stdin, stdout, stderr")]
pub struct NoStreams;

impl StreamOptions {
    /// Parses the requested streams from the query string of an exec or attach request. It accepts the API server's
    /// parameter names (`stdin`, `stdout`, `stderr`, `tty`) and the kubelet's (`input`, `output`, `error`, `tty`). With
    /// a TTY, stderr is not a separate stream. Errors use Kubernetes' messages.
    pub fn from_query(query: &str) -> Result<StreamOptions, NoStreams> {
        let mut options = StreamOptions::default();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let on = matches!(value.as_ref(), "1" | "true" | "True" | "TRUE" | "t" | "T");
            match name.as_ref() {
                "stdin" | "input" => options.stdin |= on,
                "stdout" | "output" => options.stdout |= on,
                "stderr" | "error" => options.stderr |= on,
                "tty" => options.tty |= on,
                _ => {}
            }
        }
        if options.tty {
            options.stderr = false;
        }
        if !options.stdin && !options.stdout && !options.stderr {
            return Err(NoStreams);
        }
        Ok(options)
    }
}

/// An error from an exec, attach or port-forward backend. The message is shown to the client, such as `kubectl`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BackendError(pub String);

/// The streams and exit status of a process that a client has exec'd or attached to. Dropping this value tells the
/// `ExecBackend` implementation that the client's session has ended.
pub struct Process {
    /// The process's stdin. It is shut down when the client closes its stdin stream.
    pub stdin: Option<Writer>,
    pub stdout: Option<Reader>,
    pub stderr: Option<Reader>,
    /// Channel for terminal resize events.
    pub resize: Option<mpsc::Sender<TerminalSize>>,
    /// Resolves to the exit code. The future can resolve before all output has been read, in which case the session
    /// drains the remaining output.
    pub exit: Pin<Box<dyn Future<Output = Result<i32, BackendError>> + Send>>,
}

/// Starts the process for an exec, or attaches to a container.
pub trait ExecBackend: Send + 'static {
    /// Starts the process. This is called once the client's streams are open. The returned `Process` only needs to
    /// provide the streams requested in `streams`.
    fn start(
        self,
        streams: StreamOptions,
    ) -> impl Future<Output = Result<Process, BackendError>> + Send;
}

/// Opens connections to a pod's ports.
pub trait PortForwardBackend: Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Send + 'static;

    fn connect(&self, port: u16)
    -> impl Future<Output = Result<Self::Stream, BackendError>> + Send;
}
