//! The relay: one task per worker thread that forwards small messages for many TCP tunnels at once. It is a fast path
//! that is used only under high load.
//!
//! Waking a tunnel's own task for each message adds about 10% to the CPU time that the kernel needs to move the
//! message. A busy tunnel between two plain TCP sockets therefore hands its sockets to the relay. The relay first reads
//! from all ready sockets and then writes the data. The tunnel's own task takes the sockets back on EOF, on a full
//! socket buffer or on a large message.

use std::any::Any;
use std::cell::RefCell;
use std::io;
use std::net::TcpStream;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Registry, Token};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use slab::Slab;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::{ByteCounter, Outcome, SCRATCH, Side};
use crate::net::write_batch::Socket;
use crate::poll_coalescing;

/// Interval at which a tunnel that has handed its sockets to the shared relay task collects its byte counts from that
/// task. The tunnel takes its sockets back if no data has moved during an interval.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The size of each read in the relay. If a read returns this many bytes, more data may be left in the socket.
const MAX_MESSAGE_BYTES: usize = 16 * 1024;
/// Maximum number of socket events handled before yielding to the worker's other tasks.
const MAX_EVENTS: usize = 128;

/// A tunnel's two sockets. In each two-element array, index 0 refers to the tunnel's first side and index 1 to its
/// second side.
struct Pair {
    sockets: [TcpStream; 2],
    /// Number of bytes read from each of the two sockets that have not yet been added to the tunnel's metrics.
    read: [u64; 2],
    /// For each of the two sockets, the bytes that could not be written because its send buffer was full.
    unsent: [Vec<u8>; 2],
    /// When socket 0 last sent data that socket 1 has not yet answered. This is used to measure the response time.
    request_time: Option<Instant>,
    last_activity: Instant,
    /// True once the shared relay task has stopped reading from these two sockets, so that the tunnel's own task must
    /// take them back.
    stopped: bool,
    failed: Option<Outcome>,
    tunnel: Waker,
}

impl Pair {
    fn stop(&mut self) {
        self.stopped = true;
        self.tunnel.wake_by_ref();
    }

    /// Stores a socket error and stops reading from the pair. The error must be stored for the tunnel's task, because
    /// the kernel reports each error only once.
    #[cold]
    fn fail(&mut self, side: usize, error: Errno) {
        self.failed.get_or_insert(failure(side, &error.into()));
        self.stop();
    }

    fn read(&mut self, from: usize, scratch: &mut [u8], now: Instant) -> usize {
        let read = match recv(&self.sockets[from], &mut *scratch, RecvFlags::empty()) {
            Ok((read, _)) => read,
            Err(Errno::AGAIN) => return 0,
            Err(error) => {
                self.fail(from, error);
                return 0;
            }
        };
        if read == 0 || read == scratch.len() {
            self.stop();
        }
        self.read[from] += read as u64;
        self.last_activity = now;
        if from == 0 {
            self.request_time = Some(now);
        } else if let Some(request_time) = self.request_time.take() {
            poll_coalescing::record_response(now - request_time);
        }
        read
    }

    fn write(&mut self, to: usize, message: &[u8]) {
        let sent = match send(&self.sockets[to], message, SendFlags::NOSIGNAL) {
            Ok(sent) => sent,
            Err(Errno::AGAIN) => 0,
            Err(error) => return self.fail(to, error),
        };
        if sent < message.len() {
            self.unsent[to] = message[sent..].to_vec();
            self.stop();
        }
    }
}

fn failure(side: usize, error: &io::Error) -> Outcome {
    match side {
        0 => Outcome::FirstFailed(error.kind()),
        _ => Outcome::SecondFailed(error.kind()),
    }
}

type Pairs = Rc<RefCell<Slab<Pair>>>;

/// Splits a `mio` event token into the slab key of a socket pair and the index of the socket within that pair (0 or 1).
/// A token is `2 * key + index`.
fn split_token(token: Token) -> (usize, usize) {
    (token.0 / 2, token.0 % 2)
}

/// Data that has been read but not yet forwarded: the token of the socket that it came from, and its byte range in the
/// shared read buffer.
type Message = (Token, Range<usize>);

/// Reads one message from each readable socket and writes it to the other socket of the same tunnel. This function uses
/// rustix instead of libc, because rustix inlines its system calls. The CPU is likely to mispredict function returns
/// right after a system call, and libc's wrappers would add two more returns.
fn forward_ready(
    events: &Events,
    pairs: &mut Slab<Pair>,
    scratch: &mut [u8],
    messages: &mut Vec<Message>,
) {
    let mut events = events.iter().peekable();
    let now = Instant::now();
    while events.peek().is_some() {
        let mut used = 0;
        while let Some(event) = events.next_if(|_| used + MAX_MESSAGE_BYTES <= scratch.len()) {
            let (key, from) = split_token(event.token());
            let pair = &mut pairs[key];
            if pair.stopped || event.is_read_closed() || event.is_error() {
                pair.stop();
                continue;
            }
            let read = pair.read(from, &mut scratch[used..used + MAX_MESSAGE_BYTES], now);
            if read > 0 {
                messages.push((event.token(), used..used + read));
                used += read;
            }
        }
        for (token, message) in messages.drain(..) {
            let (key, from) = split_token(token);
            pairs[key].write(1 - from, &scratch[message]);
        }
    }
}

async fn run(mut poll: AsyncFd<mio::Poll>, pairs: Pairs) {
    let mut events = Events::with_capacity(MAX_EVENTS);
    let mut messages = Vec::new();
    while let Ok(mut ready) = poll.readable_mut().await {
        // The result is ignored, because a poll with a zero timeout cannot be interrupted and has no other way to fail.
        let _ = ready
            .get_inner_mut()
            .poll(&mut events, Some(Duration::ZERO));
        SCRATCH.with_borrow_mut(|scratch| {
            forward_ready(&events, &mut pairs.borrow_mut(), scratch, &mut messages)
        });
        match events.iter().count() {
            MAX_EVENTS => tokio::task::yield_now().await,
            _ => ready.clear_ready(),
        }
    }
}

/// Handle to the task that forwards data for all busy tunnels of one worker thread. The task runs as long as at least
/// one tunnel holds this handle.
struct Relay {
    registry: Registry,
    pairs: Pairs,
    task: AbortHandle,
}

thread_local! {
    static RELAY: RefCell<Weak<Relay>> = RefCell::default();
}

impl Relay {
    fn for_current_worker() -> io::Result<Rc<Relay>> {
        if let Some(relay) = RELAY.with_borrow(Weak::upgrade) {
            return Ok(relay);
        }
        let poll = mio::Poll::new()?;
        let pairs = Pairs::default();
        let registry = poll.registry().try_clone()?;
        // SAFETY: `mio::Poll` owns its descriptor and keeps it open until it is dropped.
        let poll = unsafe { AsyncFd::register_with_interest(poll, Interest::READABLE) }?;
        let relay = Rc::new(Relay {
            registry,
            task: tokio::task::spawn_local(run(poll, pairs.clone())).abort_handle(),
            pairs,
        });
        RELAY.set(Rc::downgrade(&relay));
        Ok(relay)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A tunnel's handle to its two sockets while the shared relay task forwards their data. Dropping the handle closes the
/// sockets.
struct Loan<'a> {
    relay: Rc<Relay>,
    key: usize,
    count: &'a mut dyn ByteCounter,
}

impl<'a> Loan<'a> {
    fn new(relay: Rc<Relay>, sockets: [TcpStream; 2], count: &'a mut dyn ByteCounter) -> Self {
        let key = relay.pairs.borrow().vacant_key();
        let registered = sockets
            .iter()
            .zip(2 * key..)
            .try_for_each(|(socket, token)| {
                let socket = &mut SourceFd(&socket.as_raw_fd());
                (relay.registry).register(socket, Token(token), mio::Interest::READABLE)
            });
        relay.pairs.borrow_mut().insert(Pair {
            sockets,
            read: [0; 2],
            unsent: Default::default(),
            request_time: None,
            last_activity: Instant::now(),
            stopped: registered.is_err(),
            failed: None,
            tunnel: Waker::noop().clone(),
        });
        Loan { relay, key, count }
    }

    async fn stopped(&self) {
        std::future::poll_fn(|context| {
            let pair = &mut self.relay.pairs.borrow_mut()[self.key];
            pair.tunnel.clone_from(context.waker());
            match pair.stopped {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    /// Reports the bytes moved since the last call. Returns false if no bytes were moved.
    fn count(&mut self) -> bool {
        let [forward, backward] = std::mem::take(&mut self.relay.pairs.borrow_mut()[self.key].read);
        self.count.record(forward, backward);
        forward + backward > 0
    }

    /// Removes the tunnel's two sockets from the shared relay task and returns them. Returns `None` if they have
    /// already been removed.
    fn end(&mut self) -> Option<Pair> {
        let pair = self.relay.pairs.borrow_mut().try_remove(self.key)?;
        self.count.record(pair.read[0], pair.read[1]);
        for socket in &pair.sockets {
            // This fails only for a socket that was never registered.
            let _ = (self.relay.registry).deregister(&mut SourceFd(&socket.as_raw_fd()));
        }
        Some(pair)
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        self.end();
    }
}

/// Returns true if the relay can take over this side: it must be a plain TCP socket with no unsent data.
pub fn is_eligible(side: &Side) -> bool {
    let socket = (&*side.io as &dyn Any).downcast_ref::<Socket>();
    side.unsent.is_empty() && socket.is_some_and(Socket::has_sent_all)
}

fn into_socket(side: Side) -> io::Result<TcpStream> {
    let socket = (side.io as Box<dyn Any>).downcast::<Socket>();
    socket.map_err(|_| io::ErrorKind::Unsupported)?.into_std()
}

fn into_side(socket: TcpStream, unsent: Vec<u8>) -> io::Result<Side> {
    let io = Box::new(Socket::new(socket.try_into()?));
    Ok(Side { io, unsent })
}

fn both<T>([first, second]: [io::Result<T>; 2]) -> Result<[T; 2], Outcome> {
    Ok([
        first.map_err(|error| failure(0, &error))?,
        second.map_err(|error| failure(1, &error))?,
    ])
}

/// Hands both connections of a tunnel to the shared relay task, which forwards their data. Both must satisfy
/// [`is_eligible`]. When the relay stops serving the tunnel, returns the connections and the time at which data last
/// moved.
pub async fn lend(
    sides: [Side; 2],
    count: &mut dyn ByteCounter,
) -> Result<([Side; 2], Instant), Outcome> {
    let Ok(relay) = Relay::for_current_worker() else {
        return Ok((sides, Instant::now()));
    };
    let mut loan = Loan::new(relay, both(sides.map(into_socket))?, count);
    while timeout(CHECK_INTERVAL, loan.stopped()).await.is_err()
        && loan.count()
        && poll_coalescing::is_loaded()
    {}
    let pair = loan.end().ok_or(Outcome::Finished)?;
    if let Some(failure) = pair.failed {
        return Err(failure);
    }
    let [first, second] = pair.sockets;
    let [for_first, for_second] = pair.unsent;
    let sides = both([into_side(first, for_first), into_side(second, for_second)])?;
    Ok((sides, pair.last_activity))
}

#[cfg(test)]
mod tests;
