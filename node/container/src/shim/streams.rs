//! Stdio forwarding in the shim: container output goes to the log and to attached clients, and client input goes to the
//! container.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use jiff::Timestamp;
use nix::errno::Errno;

use crate::attach::{
    FRAME_HEADER_BYTES, FRAME_MAX_BYTES, FRAME_RESIZE, FRAME_STDERR, FRAME_STDIN,
    FRAME_STDIN_CLOSE, FRAME_STDOUT, frame,
};
use crate::exec::TerminalSize;
use crate::shim::log::{LineSplitter, LogFile};
use crate::terminal;

/// Maximum output queued for an attached client. A client that exceeds the limit is disconnected, because a slow client
/// must not block the container's output.
const CLIENT_QUEUE_BYTES: usize = 1024 * 1024;
/// Maximum number of clients attached to one container.
const MAX_CLIENTS: usize = 16;
/// Maximum amount of input that is queued for a container that is not reading its stdin. When the queue is full,
/// attached clients are blocked from sending more input.
const STDIN_QUEUE_BYTES: usize = 64 * 1024;
/// Size of one read from the container, equal to the pipe capacity.
const READ_BYTES: usize = 64 * 1024;

/// Binds a Unix socket in `directory`, even if its path exceeds the `sockaddr_un` length limit.
pub(crate) fn bind_in(directory: &Path, name: &str) -> std::io::Result<UnixListener> {
    let handle = std::fs::File::open(directory)?;
    UnixListener::bind(format!("/proc/self/fd/{}/{name}", handle.as_raw_fd()))
}

/// One output stream of the container.
pub(crate) struct Output {
    pub descriptor: OwnedFd,
    kind: u8,
    splitter: LineSplitter,
}

impl Output {
    pub fn stdout(descriptor: OwnedFd) -> Self {
        Output {
            descriptor,
            kind: FRAME_STDOUT,
            splitter: LineSplitter::new("stdout"),
        }
    }

    pub fn stderr(descriptor: OwnedFd) -> Self {
        Output {
            descriptor,
            kind: FRAME_STDERR,
            splitter: LineSplitter::new("stderr"),
        }
    }

    /// Reads the available container output and forwards it to the container's log file and to the attached clients.
    /// Returns false at EOF.
    pub fn pump(&mut self, log: &mut LogFile, clients: &mut [Client]) -> bool {
        let mut buffer = vec![0u8; READ_BYTES];
        match nix::unistd::read(&self.descriptor, &mut buffer) {
            Err(Errno::EAGAIN | Errno::EINTR) => true,
            Ok(0) | Err(_) => {
                self.finish(log);
                false
            }
            Ok(count) => {
                let bytes = &buffer[..count];
                log.write(&self.splitter.push(bytes, Timestamp::now()));
                for client in clients.iter_mut() {
                    client.queue(&frame(self.kind, bytes));
                }
                true
            }
        }
    }

    /// Writes any unterminated last line when the shim stops reading.
    pub fn finish(&mut self, log: &mut LogFile) {
        log.write(&self.splitter.finish(Timestamp::now()));
    }
}

/// The container's stdin pipe or PTY master, with its write queue.
pub(crate) struct Input {
    descriptor: Option<OwnedFd>,
    queue: VecDeque<u8>,
    closing: bool,
    once: bool,
    pub is_terminal: bool,
}

impl Input {
    pub fn new(descriptor: Option<OwnedFd>, once: bool, is_terminal: bool) -> Self {
        Input {
            descriptor,
            queue: VecDeque::new(),
            closing: false,
            once,
            is_terminal,
        }
    }

    /// Returns the descriptor to poll for writing, if input is queued.
    pub fn wants_write(&self) -> Option<BorrowedFd<'_>> {
        let descriptor = self.descriptor.as_ref()?;
        (!self.queue.is_empty()).then_some(descriptor.as_fd())
    }

    pub fn is_full(&self) -> bool {
        self.queue.len() >= STDIN_QUEUE_BYTES
    }

    fn push(&mut self, bytes: &[u8]) {
        if self.descriptor.is_some() && !self.closing {
            self.queue.extend(bytes);
        }
    }

    /// Handles an attached client closing its stdin. For a `stdinOnce` container without a terminal, this closes the
    /// container's stdin after the queued input is written.
    fn client_closed(&mut self) {
        if self.once && !self.is_terminal {
            self.closing = true;
            self.flush();
        }
    }

    fn resize(&self, size: TerminalSize) {
        if self.is_terminal
            && let Some(master) = &self.descriptor
        {
            terminal::set_size(master, size);
        }
    }

    pub fn flush(&mut self) {
        while let Some(descriptor) = &self.descriptor
            && !self.queue.is_empty()
        {
            let (front, _) = self.queue.as_slices();
            match nix::unistd::write(descriptor, front) {
                Ok(count @ 1..) => drop(self.queue.drain(..count)),
                Err(Errno::EAGAIN) => return,
                Err(Errno::EINTR) => {}
                // The container closed its stdin, so discard the input.
                Ok(_) | Err(_) => {
                    self.queue.clear();
                    self.descriptor = None;
                }
            }
        }
        if self.closing && self.queue.is_empty() {
            self.descriptor = None;
        }
    }
}

/// A client that is attached to the container's standard streams, for example through `kubectl attach`.
pub(crate) struct Client {
    pub stream: UnixStream,
    outgoing: VecDeque<u8>,
    incoming: Vec<u8>,
    closed_stdin: bool,
    pub disconnected: bool,
}

/// Accepts pending clients, dropping any beyond `MAX_CLIENTS`.
pub(crate) fn accept(listener: &UnixListener, clients: &mut Vec<Client>) {
    while let Ok((stream, _)) = listener.accept() {
        if clients.len() >= MAX_CLIENTS || stream.set_nonblocking(true).is_err() {
            continue;
        }
        clients.push(Client {
            stream,
            outgoing: VecDeque::new(),
            incoming: Vec::new(),
            closed_stdin: false,
            disconnected: false,
        });
    }
}

impl Client {
    fn queue(&mut self, bytes: &[u8]) {
        if self.outgoing.len() + bytes.len() > CLIENT_QUEUE_BYTES {
            self.disconnected = true;
            return;
        }
        self.outgoing.extend(bytes);
        self.flush();
    }

    pub fn wants_write(&self) -> bool {
        !self.outgoing.is_empty()
    }

    pub fn flush(&mut self) {
        while !self.disconnected && !self.outgoing.is_empty() {
            let (front, _) = self.outgoing.as_slices();
            match self.stream.write(front) {
                Ok(count) => {
                    self.outgoing.drain(..count);
                }
                Err(e) if e.kind() == ErrorKind::WouldBlock => return,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(_) => self.disconnected = true,
            }
        }
    }

    /// Reads once from the attached client's socket, and applies every complete frame of the attach protocol to the
    /// container's `input`.
    pub fn receive(&mut self, input: &mut Input) {
        let mut buffer = [0u8; 16 * 1024];
        match self.stream.read(&mut buffer) {
            Ok(0) => self.disconnected = true,
            Ok(count) => {
                self.incoming.extend_from_slice(&buffer[..count]);
                self.handle_frames(input);
            }
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(_) => self.disconnected = true,
        }
        if self.disconnected {
            self.close_stdin(input);
        }
    }

    fn close_stdin(&mut self, input: &mut Input) {
        if !self.closed_stdin {
            self.closed_stdin = true;
            input.client_closed();
        }
    }

    fn handle_frames(&mut self, input: &mut Input) {
        let mut used = 0;
        while let Some(header) = self.incoming.get(used..used + FRAME_HEADER_BYTES) {
            let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
            let kind = header[0];
            if length > FRAME_MAX_BYTES {
                self.disconnected = true;
                break;
            }

            let start = used + FRAME_HEADER_BYTES;
            let Some(data) = self.incoming.get(start..start + length) else {
                break;
            };
            used = start + length;
            match kind {
                FRAME_STDIN => input.push(data),
                FRAME_STDIN_CLOSE => {
                    if !self.closed_stdin {
                        self.closed_stdin = true;
                        input.client_closed();
                    }
                }
                FRAME_RESIZE if length == 4 => input.resize(TerminalSize {
                    columns: u16::from_be_bytes([data[0], data[1]]),
                    rows: u16::from_be_bytes([data[2], data[3]]),
                }),
                _ => {
                    self.disconnected = true;
                    break;
                }
            }
        }
        self.incoming.drain(..used);
        input.flush();
    }
}
