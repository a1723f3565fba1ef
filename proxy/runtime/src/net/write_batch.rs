//! Small messages of a loaded worker leave together, when it has dealt with all that it had found.
//!
//! Sending runs through as much of the kernel's code as a request does through ours, and each pushes the other out of the
//! processor's caches. Done in a row it is cheaper, and a peer on this machine is woken once for many messages.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;

use crate::poll_coalescing;

/// What is larger goes at once: copying it would cost more than is saved.
const MAX_MESSAGE_BYTES: usize = 2048;
/// How long the last message of a connection that we have closed waits for room, as the kernel's own would (tcp_fin_timeout).
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);

/// What a socket has taken and not given to the kernel yet: one message at most.
struct Unsent {
    /// Open as long as there are bytes.
    socket: RawFd,
    /// Keeps it open for them, once its owner has gone.
    orphaned: Option<OwnedFd>,
    bytes: Vec<u8>,
    /// Why a message was lost; told to who writes next.
    failed: Option<io::ErrorKind>,
    /// Waits until the kernel has room.
    waiting: Option<AbortHandle>,
}

type Message = Rc<RefCell<Unsent>>;

#[derive(Default)]
struct WriteBatch {
    messages: Vec<Message>,
    /// Of the task that sends them.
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
    /// Gives the kernel what it takes. The one error is that it has no room.
    fn send(&mut self) -> io::Result<()> {
        while !self.bytes.is_empty() {
            // SAFETY: there are bytes, so the socket is open.
            let socket = unsafe { BorrowedFd::borrow_raw(self.socket) };
            match send(socket, &self.bytes, SendFlags::NOSIGNAL) {
                Ok(sent) if sent < self.bytes.len() => drop(self.bytes.drain(..sent)),
                Ok(_) => self.bytes = Vec::new(),
                Err(Errno::AGAIN) => return Err(io::ErrorKind::WouldBlock.into()),
                Err(error) => self.fail(&error.into()),
            }
        }
        Ok(())
    }

    fn duplicate_socket(&self) -> io::Result<OwnedFd> {
        // SAFETY: it is asked for only while there are bytes, so the socket is open.
        unsafe { BorrowedFd::borrow_raw(self.socket) }.try_clone_to_owned()
    }

    /// Gives up what waits, and the connection with it: its peer must not wait for the rest.
    fn fail(&mut self, error: &io::Error) {
        // SAFETY: a plain call, made only while there are bytes, so that the socket is ours.
        unsafe { libc::shutdown(self.socket, libc::SHUT_WR) };
        (self.bytes, self.failed) = (Vec::new(), Some(error.kind()));
    }
}

/// Sends a message whose socket is full, whether or not its owner looks at that again.
fn send_later(message: &Message) -> io::Result<()> {
    let mut unsent = message.borrow_mut();
    let socket = TcpStream::from_std(unsent.duplicate_socket()?.into())?;
    let (message, is_orphaned) = (message.clone(), unsent.orphaned.is_some());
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

/// Sends this thread's messages, for ever. It is woken by the first, and has its turn after the tasks that were woken before.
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

/// A connection whose small messages may wait in the outbox. Flushing does not hurry them; ending it does.
pub struct Socket {
    /// Dropped first, while the socket is open.
    unsent: Owned,
    stream: TcpStream,
}

/// A message as long as its socket has an owner.
struct Owned(Message);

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
            unsent: Owned(Rc::new(RefCell::new(unsent))),
        }
    }

    /// Nothing waits, and nothing was lost.
    pub fn has_sent_all(&self) -> bool {
        let unsent = self.unsent.0.borrow();
        unsent.bytes.is_empty() && unsent.failed.is_none()
    }

    /// Takes it from the runtime.
    pub fn into_std(self) -> io::Result<std::net::TcpStream> {
        drop(self.unsent);
        self.stream.into_std()
    }

    /// Ready when nothing waits.
    fn poll_sent(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut unsent = self.unsent.0.borrow_mut();
        while !unsent.bytes.is_empty() {
            ready!(self.stream.poll_write_ready(context))?;
            let _ = self.stream.try_io(Interest::WRITABLE, || unsent.send());
        }
        Poll::Ready(unsent.failed.map_or(Ok(()), |kind| Err(kind.into())))
    }

    /// False on a thread that has no outbox.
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

impl Drop for Owned {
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

/// Runs a test where the outbox is used.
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

    /// With our end of a connection on a loaded worker, and the other.
    fn connected(test: impl AsyncFnOnce(Socket, TcpStream)) {
        on_a_loaded_worker(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let ours = TcpStream::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            SockRef::from(&ours).set_send_buffer_size(8192).unwrap();
            let other = listener.accept().await.unwrap().0;
            tokio::task::yield_now().await;
            test(Socket::new(ours), other).await;
        });
    }

    /// Writes until a message finds no room; returns all that was taken.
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
        connected(async |mut ours, mut other| {
            let accepted = fill(&mut ours).await;
            let mut arrived = vec![0; accepted.len()];
            other.read_exact(&mut arrived).await.unwrap();
            assert!(arrived == accepted);
        });
    }

    #[test]
    fn accepted_bytes_arrive_before_eof() {
        for dropped in [false, true] {
            connected(async |mut ours, mut other| {
                let (mut accepted, mut arrived) = (fill(&mut ours).await, Vec::new());
                let ending = async {
                    if !dropped {
                        ours.write_all(&[1; 5000]).await.unwrap();
                        ours.write_all(b"last").await.unwrap();
                        ours.shutdown().await.unwrap();
                        accepted.extend([1; 5000].iter().chain(b"last"));
                    }
                    drop(ours);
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
        connected(async |mut ours, other| {
            fill(&mut ours).await;
            drop(other);
            while !ours.unsent.0.borrow().bytes.is_empty() {
                tokio::task::yield_now().await;
            }
            assert!(matches!(ours.write(b"next").now_or_never(), Some(Err(_))));
        });
    }
}
