//! Attaching to a container's standard streams. This module holds the client that runs in the agent, and the frame
//! format that the client and the container's shim exchange over a Unix socket.
//!
//! A frame consists of a one-byte type, a four-byte big-endian length, and the payload.

use std::os::fd::AsRawFd;
use std::path::Path;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::error::ContainerError;
use crate::exec::{Reader, Terminal, TerminalKind, TerminalSize, Writer};
use crate::spec::ContainerSpec;
use crate::state::ATTACH_SOCKET;

pub(crate) const FRAME_STDIN: u8 = 0;
pub(crate) const FRAME_STDOUT: u8 = 1;
pub(crate) const FRAME_STDERR: u8 = 2;
/// The frame type that an attached client sends when it closes its stdin.
pub(crate) const FRAME_STDIN_CLOSE: u8 = 3;
/// The frame type for a terminal resize. The payload is the number of columns followed by the number of rows, each a
/// big-endian `u16`.
pub(crate) const FRAME_RESIZE: u8 = 4;
pub(crate) const FRAME_HEADER_BYTES: usize = 5;
/// Maximum payload of one frame on the attach socket. It equals the most that the shim reads from a container's stream
/// at once.
pub(crate) const FRAME_MAX_BYTES: usize = 64 * 1024;

/// Bytes buffered per stream before backpressure is applied to the socket.
const STREAM_BUFFER_BYTES: usize = 64 * 1024;
/// Capacity of the resize queue. It can be small because only the latest size matters.
const RESIZE_QUEUE: usize = 4;

pub(crate) fn frame(kind: u8, data: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(FRAME_HEADER_BYTES + data.len());
    bytes.push(kind);
    bytes.extend_from_slice(&(data.len() as u32).to_be_bytes());
    bytes.extend_from_slice(data);
    bytes
}

/// A client attached to a container's standard streams. Dropping the handle detaches.
pub struct AttachHandle {
    /// Writes to the container's stdin. `None` if the container has no stdin. Shutting down or dropping this writer
    /// normally detaches the client. If the container has `stdinOnce` and no TTY, it closes the container's stdin
    /// instead.
    pub stdin: Option<Writer>,
    pub stdout: Option<Reader>,
    /// Reads the container's stderr. `None` if the container has a TTY, which merges stderr into stdout.
    pub stderr: Option<Reader>,
    pub terminal: Option<Terminal>,
    /// The two tasks that copy data over the attach socket. The first copies the container's output, and the second
    /// copies the client's input.
    pumps: [JoinHandle<()>; 2],
}

impl AttachHandle {
    /// Waits until output ends because the container exited or this client was detached.
    pub async fn ended(mut self) {
        let _ = (&mut self.pumps[0]).await;
    }
}

impl Drop for AttachHandle {
    fn drop(&mut self) {
        for pump in &self.pumps {
            pump.abort();
        }
    }
}

/// Connects to the shim's attach socket, whose path may exceed the `sockaddr_un` length limit.
pub(crate) async fn connect(directory: &Path) -> Result<UnixStream, ContainerError> {
    let path = directory.join(ATTACH_SOCKET);
    let handle =
        std::fs::File::open(directory).map_err(|e| ContainerError::io("open", directory, e))?;
    let short = format!("/proc/self/fd/{}/{ATTACH_SOCKET}", handle.as_raw_fd());
    UnixStream::connect(short)
        .await
        .map_err(|e| ContainerError::io("connect to", path, e))
}

pub(crate) async fn attach(
    directory: &Path,
    spec: &ContainerSpec,
) -> Result<AttachHandle, ContainerError> {
    let stdin = spec.stdin;
    let tty = spec.tty;
    let (reader, writer) = connect(directory).await?.into_split();
    let (stdin_near, stdin_far) = tokio::io::duplex(STREAM_BUFFER_BYTES);
    let (stdout_near, stdout_far) = tokio::io::duplex(STREAM_BUFFER_BYTES);
    let (stderr_near, stderr_far) = tokio::io::duplex(STREAM_BUFFER_BYTES);
    let (resize_sender, resize_receiver) = mpsc::channel(RESIZE_QUEUE);
    let pumps = [
        tokio::spawn(pump_output(reader, stdout_far, stderr_far)),
        tokio::spawn(pump_input(
            writer,
            stdin.then_some(stdin_far),
            resize_receiver,
            spec.stdin_once && !tty,
        )),
    ];
    Ok(AttachHandle {
        stdin: stdin.then(|| Box::new(stdin_near) as Writer),
        stdout: Some(Box::new(stdout_near)),
        stderr: (!tty).then(|| Box::new(stderr_near) as Reader),
        terminal: tty.then_some(Terminal(TerminalKind::Attached(resize_sender))),
        pumps,
    })
}

async fn pump_output(
    mut socket: tokio::net::unix::OwnedReadHalf,
    mut stdout: DuplexStream,
    mut stderr: DuplexStream,
) {
    let mut header = [0u8; FRAME_HEADER_BYTES];
    let mut data = Vec::new();
    while socket.read_exact(&mut header).await.is_ok() {
        let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
        if length > FRAME_MAX_BYTES {
            return;
        }
        data.resize(length, 0);
        if socket.read_exact(&mut data).await.is_err() {
            return;
        }
        // If one stream's reader was dropped, discard its data and keep serving the other stream.
        let _ = match header[0] {
            FRAME_STDOUT => stdout.write_all(&data).await,
            FRAME_STDERR => stderr.write_all(&data).await,
            _ => Ok(()),
        };
    }
}

async fn pump_input(
    mut socket: tokio::net::unix::OwnedWriteHalf,
    mut stdin: Option<DuplexStream>,
    mut sizes: mpsc::Receiver<TerminalSize>,
    closes_stdin: bool,
) {
    let mut buffer = vec![0u8; FRAME_MAX_BYTES / 4];
    let mut resizable = true;
    while stdin.is_some() || resizable {
        let input = async {
            match &mut stdin {
                Some(stream) => stream.read(&mut buffer).await,
                None => std::future::pending().await,
            }
        };
        let bytes = tokio::select! {
            size = sizes.recv(), if resizable => match size {
                Some(size) => {
                    let mut data = size.columns.to_be_bytes().to_vec();
                    data.extend_from_slice(&size.rows.to_be_bytes());
                    frame(FRAME_RESIZE, &data)
                }
                None => {
                    resizable = false;
                    continue;
                }
            },
            count = input => match count {
                Ok(count) if count > 0 => frame(FRAME_STDIN, &buffer[..count]),
                // The client's input has reached EOF, and this container keeps its stdin open in that case. Detach now,
                // because nothing else would end the session.
                _ if !closes_stdin => return,
                _ => {
                    stdin = None;
                    frame(FRAME_STDIN_CLOSE, &[])
                }
            },
        };
        if socket.write_all(&bytes).await.is_err() {
            return;
        }
    }
    // The shim treats a closed connection as a detach, so keep the socket open for the lifetime of the handle.
    std::future::pending::<()>().await;
}
