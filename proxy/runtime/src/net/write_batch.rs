//! Write batching: under load, a worker defers small writes and sends them together after it has processed all ready
//! events.
//!
//! A `send` system call runs about as much kernel code as the proxy runs to handle a request. If a worker alternates
//! between sending and handling requests, the kernel code and the proxy code evict each other from the CPU caches.
//! Back-to-back sends are therefore cheaper. In addition, a peer on the same host is woken only once for many messages.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{SendFlags, Shutdown, send, shutdown};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;

use crate::poll_coalescing;

/// Maximum size of a write that is batched. Larger writes are sent immediately, because copying them would cost more
/// than batching saves.
const MAX_MESSAGE_BYTES: usize = 2048;
/// How long the proxy keeps trying to send batched bytes after their connection was closed, while the kernel's send
/// buffer is full. The value matches the kernel's `tcp_fin_timeout`.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);

/// Data that was written to a [`Socket`] but has not yet been passed to the kernel. At most one message is pending per
/// socket.
struct Unsent {
    /// The socket to which the pending bytes must be sent. The descriptor is guaranteed to be open as long as the
    /// `bytes` field is not empty.
    socket: RawFd,
    /// A duplicate of the socket's file descriptor, created if the connection is dropped while bytes are still pending.
    /// It keeps the socket open until those bytes are sent.
    orphaned: Option<OwnedFd>,
    bytes: Vec<u8>,
    /// The error with which a deferred send failed, losing the pending bytes. The next write to the socket returns this
    /// error.
    failed: Option<io::ErrorKind>,
    /// Task that waits for the socket to become writable.
    waiting: Option<AbortHandle>,
}

type Message = Rc<RefCell<Unsent>>;

#[derive(Default)]
struct WriteBatch {
    messages: Vec<Message>,
    /// Waker of the task that sends the batch.
    sender: Option<Waker>,
}

thread_local! {
    static WRITE_BATCH: RefCell<WriteBatch> = RefCell::default();
}

impl WriteBatch {
    fn add(&mut self, message: &Message) {
        if let Some(sender) = self.sender.as_ref().filter(|_| self.messages.is_empty()) {
            sender.wake_by_ref();
        }
        self.messages.push(message.clone());
    }
}

impl Unsent {
    /// Returns the socket. Panics unless bytes are pending, because the socket may be closed otherwise.
    fn socket(&self) -> BorrowedFd<'_> {
        assert!(!self.bytes.is_empty(), "no bytes are pending");
        // SAFETY: the descriptor is open while bytes are pending. Before the `Socket` closes it, `UnsentGuard` sends the
        // bytes, discards them, or switches to the duplicate in `orphaned`.
        unsafe { BorrowedFd::borrow_raw(self.socket) }
    }

    /// Sends as many of the pending bytes as the kernel accepts. Returns `WouldBlock` if the send buffer is full. Any
    /// other error is stored in `failed` instead of being returned.
    fn send(&mut self) -> io::Result<()> {
        while !self.bytes.is_empty() {
            match send(self.socket(), &self.bytes, SendFlags::NOSIGNAL) {
                Ok(sent) if sent < self.bytes.len() => drop(self.bytes.drain(..sent)),
                Ok(_) => self.bytes = Vec::new(),
                Err(Errno::AGAIN) => return Err(io::ErrorKind::WouldBlock.into()),
                Err(error) => self.fail(&error.into()),
            }
        }
        Ok(())
    }

    fn duplicate_socket(&self) -> io::Result<OwnedFd> {
        self.socket().try_clone_to_owned()
    }

    /// Drops the pending bytes and shuts down the write side, so that the peer does not wait for the rest.
    fn fail(&mut self, error: &io::Error) {
        let _ = shutdown(self.socket(), Shutdown::Write);
        (self.bytes, self.failed) = (Vec::new(), Some(error.kind()));
    }
}

/// Spawns a task that sends the pending bytes in `message` once the socket is writable. The bytes are thus sent even if
/// the code that wrote them never polls the socket again.
fn send_later(message: &Message) -> io::Result<()> {
    let mut unsent = message.borrow_mut();
    let socket = TcpStream::from_std(unsent.duplicate_socket()?.into())?;
    let message = message.clone();
    let is_orphaned = unsent.orphaned.is_some();
    let task = tokio::task::spawn_local(async move {
        let sending = socket.async_io(Interest::WRITABLE, || message.borrow_mut().send());
        let _ = tokio::time::timeout(
            if is_orphaned {
                LINGER_TIMEOUT
            } else {
                Duration::MAX
            },
            sending,
        )
        .await;
    });
    if let Some(earlier) = unsent.waiting.replace(task.abort_handle()) {
        earlier.abort();
    }
    Ok(())
}

/// Runs the task that sends this thread's deferred socket writes as one batch. This function never returns. The first
/// deferred write wakes the task, but Tokio runs it only after all tasks that were already scheduled. The writes of
/// those tasks therefore join the same batch.
pub async fn run() {
    std::future::poll_fn(|context| {
        WRITE_BATCH.with_borrow_mut(|batch| {
            batch.sender = Some(context.waker().clone());
            for message in batch.messages.drain(..) {
                let full = message.borrow_mut().send().is_err();
                if full && let Err(error) = send_later(&message) {
                    message.borrow_mut().fail(&error);
                }
            }
        });
        Poll::Pending
    })
    .await
}

/// A TCP connection whose small writes may be batched. `flush` does not force the batched writes to be sent, but
/// `shutdown` does.
pub struct Socket {
    /// The bytes that were written but not yet sent. This field is declared before `stream`, so that its `Drop` code
    /// runs while the socket is still open.
    unsent: UnsentGuard,
    stream: TcpStream,
}

/// A `Socket`'s reference to its written but unsent bytes. If bytes are still pending when the guard is dropped, they
/// are left to the thread's write batch, which sends them later.
struct UnsentGuard(Message);

impl Socket {
    pub fn new(stream: TcpStream) -> Self {
        let unsent = Unsent {
            socket: stream.as_raw_fd(),
            orphaned: None,
            bytes: Vec::new(),
            failed: None,
            waiting: None,
        };
        Self {
            stream,
            unsent: UnsentGuard(Rc::new(RefCell::new(unsent))),
        }
    }

    /// Returns true if everything written to this socket has been passed to the kernel: no bytes are waiting in the
    /// write batch, and no deferred send has failed.
    pub fn has_sent_all(&self) -> bool {
        let unsent = self.unsent.0.borrow();
        unsent.bytes.is_empty() && unsent.failed.is_none()
    }

    /// Deregisters the socket from the runtime and returns it.
    pub fn into_std(self) -> io::Result<std::net::TcpStream> {
        drop(self.unsent);
        self.stream.into_std()
    }

    /// Returns `Ready` when no bytes are pending.
    fn poll_sent(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut unsent = self.unsent.0.borrow_mut();
        while !unsent.bytes.is_empty() {
            ready!(self.stream.poll_write_ready(context))?;
            let _ = self.stream.try_io(Interest::WRITABLE, || unsent.send());
        }
        Poll::Ready(unsent.failed.map_or(Ok(()), |kind| Err(kind.into())))
    }

    /// Copies `bytes` into this thread's write batch, to be sent later. Returns false, and queues nothing, if the task
    /// that sends the batches is not running on this thread.
    fn enqueue(&self, bytes: &[u8]) -> bool {
        WRITE_BATCH.with_borrow_mut(|batch| {
            if batch.sender.is_some() {
                self.unsent.0.borrow_mut().bytes = bytes.to_vec();
                batch.add(&self.unsent.0);
            }
            batch.sender.is_some()
        })
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_sent(context))?;
        if bytes.len() <= MAX_MESSAGE_BYTES && poll_coalescing::is_loaded() && self.enqueue(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_sent(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Drop for UnsentGuard {
    fn drop(&mut self) {
        let mut unsent = self.0.borrow_mut();
        if let Some(waiting) = unsent.waiting.take() {
            waiting.abort();
        }
        if unsent.send().is_ok() {
            return;
        }
        match unsent.duplicate_socket() {
            Ok(socket) => {
                (unsent.socket, unsent.orphaned) = (socket.as_raw_fd(), Some(socket));
                let _ = WRITE_BATCH.try_with(|batch| batch.borrow_mut().add(&self.0));
            }
            Err(error) => unsent.fail(&error),
        }
    }
}

/// Runs a test on a worker with write batching active.
#[cfg(test)]
pub fn on_a_loaded_worker(test: impl Future<Output = ()>) {
    use tokio::runtime::{Builder, LocalOptions};
    let mut runtime = Builder::new_current_thread();
    let runtime = runtime.enable_all().build_local(LocalOptions::default());
    runtime.unwrap().block_on(async {
        tokio::task::spawn_local(run());
        poll_coalescing::simulate_load();
        let limit = Duration::from_secs(60);
        tokio::time::timeout(limit, test).await.unwrap();
    });
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use socket2::SockRef;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// Runs a test with both ends of a TCP connection, on a worker with write batching active.
    fn connected(test: impl AsyncFnOnce(Socket, TcpStream)) {
        on_a_loaded_worker(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let socket = TcpStream::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            SockRef::from(&socket).set_send_buffer_size(8192).unwrap();
            let other = listener.accept().await.unwrap().0;
            tokio::task::yield_now().await;
            test(Socket::new(socket), other).await;
        });
    }

    /// Writes until the kernel's send buffer is full and returns all accepted bytes.
    async fn fill(socket: &mut Socket) -> Vec<u8> {
        let mut accepted = Vec::new();
        while socket.unsent.0.borrow().bytes.is_empty() {
            let message = [(accepted.len() % 251) as u8; 1500];
            socket.write_all(&message).await.unwrap();
            accepted.extend(message);
            assert!(
                !socket.unsent.0.borrow().bytes.is_empty(),
                "the message should be batched"
            );
            tokio::task::yield_now().await;
        }
        accepted
    }

    #[test]
    fn accepted_bytes_arrive_without_further_polling() {
        connected(async |mut socket, mut other| {
            let accepted = fill(&mut socket).await;
            let mut arrived = vec![0; accepted.len()];
            other.read_exact(&mut arrived).await.unwrap();
            assert!(arrived == accepted);
        });
    }

    #[test]
    fn accepted_bytes_arrive_before_eof() {
        for dropped in [false, true] {
            connected(async |mut socket, mut other| {
                let mut accepted = fill(&mut socket).await;
                let mut arrived = Vec::new();
                let ending = async {
                    if !dropped {
                        socket.write_all(&[1; 5000]).await.unwrap();
                        socket.write_all(b"last").await.unwrap();
                        socket.shutdown().await.unwrap();
                        accepted.extend([1; 5000].iter().chain(b"last"));
                    }
                    drop(socket);
                };
                tokio::join!(ending, other.read_to_end(&mut arrived))
                    .1
                    .unwrap();
                assert!(arrived == accepted, "{dropped}");
            });
        }
    }

    #[test]
    fn lost_message_fails_next_write() {
        connected(async |mut socket, other| {
            fill(&mut socket).await;
            drop(other);
            while !socket.unsent.0.borrow().bytes.is_empty() {
                tokio::task::yield_now().await;
            }
            assert!(matches!(socket.write(b"next").now_or_never(), Some(Err(_))));
        });
    }
}
