//! Tunnels, which copy bytes between two connections in both directions. Data is buffered only if the receiving side is
//! slower than the sending side. The buffer then holds the data of at most one read.

mod relay;

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::FutureExt as _;
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::time::Instant;
use trireme_http_codec::Deadline;
use trireme_http_codec::h1::server::{Upgrade, Upgraded};

use crate::net::Stream;
use crate::poll_coalescing;

/// Maximum size of one read into the worker's scratch buffer.
const READ_BYTES: usize = 64 * 1024;

/// Number of round trips after which a tunnel counts as busy. A busy tunnel may hand its sockets to the `relay` task,
/// which forwards data for many tunnels more cheaply. The threshold exists because handing the sockets over and taking
/// them back costs eight system calls.
const BUSY_ROUND_TRIPS: u32 = 8;

thread_local! {
    static SCRATCH: RefCell<Box<[u8]>> = RefCell::new(vec![0_u8; READ_BYTES].into_boxed_slice());
}

/// One of a tunnel's two connections.
pub struct Side {
    /// The connection's byte stream.
    pub io: Stream,
    /// Bytes that must be written to this side before any others.
    pub unsent: Vec<u8>,
}

/// The reason that a tunnel ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Both sides closed.
    Finished,
    /// I/O failed on the connection that was passed to `join` as `first`.
    FirstFailed(io::ErrorKind),
    /// I/O failed on the connection that was passed to `join` as `second`.
    SecondFailed(io::ErrorKind),
    /// The idle timeout expired.
    Idle,
}

/// Receives a tunnel's byte counts.
pub trait ByteCounter {
    /// Records bytes relayed from the first side to the second (`forward`) and in the opposite direction (`backward`).
    fn record(&mut self, forward: u64, backward: u64);
}

/// A counter that discards the byte counts.
pub struct NoopCounter;

impl ByteCounter for NoopCounter {
    fn record(&mut self, _forward: u64, _backward: u64) {}
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    Open,
    Ending,
    Ended,
}

enum CopyError {
    Reading(io::ErrorKind),
    Writing(io::ErrorKind),
}

/// Copies bytes in one direction until a read or write would block. Returns `Ready` when that direction has ended.
fn poll_flow(
    context: &mut Context<'_>,
    flow: &mut Flow,
    from: &mut Stream,
    to: &mut Stream,
    unsent: &mut Vec<u8>,
    moved: &mut u64,
) -> Poll<Result<(), CopyError>> {
    let writing = |error: io::Error| CopyError::Writing(error.kind());
    loop {
        let mut sent = 0;
        while sent < unsent.len() {
            match Pin::new(&mut *to).poll_write(context, &unsent[sent..]) {
                Poll::Ready(Ok(0)) => {
                    return Poll::Ready(Err(CopyError::Writing(io::ErrorKind::WriteZero)));
                }
                Poll::Ready(Ok(written)) => sent += written,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(writing(error))),
                Poll::Pending => {
                    unsent.drain(..sent);
                    return Poll::Pending;
                }
            }
        }

        if sent > 0 {
            *unsent = Vec::new();
        }
        match flow {
            Flow::Open => {}
            Flow::Ending => {
                ready!(Pin::new(&mut *to).poll_shutdown(context)).map_err(writing)?;
                *flow = Flow::Ended;
                return Poll::Ready(Ok(()));
            }
            Flow::Ended => return Poll::Ready(Ok(())),
        }

        ready!(Pin::new(&mut *to).poll_flush(context)).map_err(writing)?;
        let read = ready!(poll_copy_once(context, from, to, unsent))?;
        *moved += read as u64;
        if read == 0 {
            *flow = Flow::Ending;
        }
    }
}

/// Reads once and writes as much as the other side accepts, buffering the rest. Returns 0 at EOF.
fn poll_copy_once(
    context: &mut Context<'_>,
    from: &mut Stream,
    to: &mut Stream,
    unsent: &mut Vec<u8>,
) -> Poll<Result<usize, CopyError>> {
    SCRATCH.with_borrow_mut(|scratch| {
        let mut buffer = ReadBuf::new(scratch);
        ready!(Pin::new(from).poll_read(context, &mut buffer))
            .map_err(|error| CopyError::Reading(error.kind()))?;
        let read = buffer.filled();
        if read.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let sent = match Pin::new(to).poll_write(context, read) {
            Poll::Ready(Ok(0)) => {
                return Poll::Ready(Err(CopyError::Writing(io::ErrorKind::WriteZero)));
            }
            Poll::Ready(Ok(written)) => written,
            Poll::Ready(Err(error)) => return Poll::Ready(Err(CopyError::Writing(error.kind()))),
            Poll::Pending => 0,
        };
        unsent.extend_from_slice(&read[sent..]);
        Poll::Ready(Ok(read.len()))
    })
}

/// Returns the HTTP/1.1 upgrade that joins the client's connection with `upstream`. `early` is the data that was read
/// from `upstream` after its response head.
pub fn upgrade(upstream: Stream, early: BytesMut, idle_timeout: Option<Duration>) -> Upgrade {
    let tunnel = move |client: Upgraded| {
        let downstream = Side {
            io: client.io,
            unsent: client.unsent,
        };
        let upstream = Side {
            io: upstream,
            unsent: client.unread.to_vec(),
        };
        async move {
            join(downstream, upstream, idle_timeout, &mut NoopCounter).await;
        }
        .boxed_local()
    };
    Upgrade {
        early,
        tunnel: Box::new(tunnel),
    }
}

/// Relays between two connections until both close, one fails, or no data moves for `idle_timeout`.
pub async fn join(
    first: Side,
    second: Side,
    idle_timeout: Option<Duration>,
    count: &mut dyn ByteCounter,
) -> Outcome {
    let mut sides = [first, second];
    let mut moved = Instant::now();
    let mut relay_after = Instant::now();
    loop {
        if let Some(outcome) =
            copy_bidirectional(&mut sides, idle_timeout, moved, relay_after, count).await
        {
            return outcome;
        }
        // The tunnel is about to hand its sockets to the shared relay task. Allow no further handover for one check
        // interval, because whatever makes the relay give the sockets back may recur immediately.
        relay_after = Instant::now() + relay::CHECK_INTERVAL;
        (sides, moved) = match Box::pin(relay::lend(sides, count)).await {
            Ok(returned) => returned,
            Err(outcome) => return outcome,
        };
    }
}

/// Copies bytes between a tunnel's two connections and returns how the tunnel ended. Returns `None` instead if the
/// tunnel becomes busy enough to hand its sockets to the shared relay task, but not before `relay_after`. `moved` is
/// the time at which data was last transferred.
async fn copy_bidirectional(
    [first, second]: &mut [Side; 2],
    idle_timeout: Option<Duration>,
    mut moved: Instant,
    relay_after: Instant,
    count: &mut dyn ByteCounter,
) -> Option<Outcome> {
    let mut forward = Flow::Open;
    let mut backward = Flow::Open;
    let mut deadline = Deadline::new();
    deadline.set(idle_timeout.map(|timeout| moved + timeout));

    // When the `first` connection last sent data that the `second` connection has not yet answered. This is used to
    // measure round trips.
    let mut request_time: Option<Instant> = None;
    // Do not hand the sockets to the shared relay task if the idle timeout is short. It can take two check intervals to
    // notice that a relayed tunnel is idle, so a shorter timeout could not be enforced.
    let timeout_allows_relay =
        idle_timeout.is_none_or(|timeout| timeout >= 2 * relay::CHECK_INTERVAL);
    let mut round_trips = 0;
    std::future::poll_fn(|context| {
        // Check whether to hand the sockets to the shared relay task, which accepts only sockets without unsent data.
        // Do this before copying, because a message that was just written may still be waiting in the thread's write
        // batch. By the start of the next poll, that batch has been sent.
        if round_trips >= BUSY_ROUND_TRIPS
            && (forward, backward) == (Flow::Open, Flow::Open)
            && relay::is_eligible(first)
            && relay::is_eligible(second)
            && moved.elapsed() < relay::CHECK_INTERVAL
        {
            return Poll::Ready(None);
        }
        let mut sent = 0;
        let mut received = 0;
        let forward_result = poll_flow(
            context,
            &mut forward,
            &mut first.io,
            &mut second.io,
            &mut second.unsent,
            &mut sent,
        );
        let backward_result = poll_flow(
            context,
            &mut backward,
            &mut second.io,
            &mut first.io,
            &mut first.unsent,
            &mut received,
        );
        count.record(sent, received);
        match (forward_result, backward_result) {
            (Poll::Ready(Err(CopyError::Reading(kind))), _)
            | (_, Poll::Ready(Err(CopyError::Writing(kind)))) => {
                return Poll::Ready(Some(Outcome::FirstFailed(kind)));
            }
            (Poll::Ready(Err(CopyError::Writing(kind))), _)
            | (_, Poll::Ready(Err(CopyError::Reading(kind)))) => {
                return Poll::Ready(Some(Outcome::SecondFailed(kind)));
            }
            (Poll::Ready(Ok(())), Poll::Ready(Ok(()))) => {
                return Poll::Ready(Some(Outcome::Finished));
            }
            _ => {}
        }
        if sent + received > 0 {
            let now = Instant::now();
            moved = now;
            deadline.set(idle_timeout.map(|timeout| now + timeout));
            if received > 0
                && let Some(request_time) = request_time.take()
            {
                poll_coalescing::record_response(now - request_time);
                let busy =
                    timeout_allows_relay && now >= relay_after && poll_coalescing::is_loaded();
                round_trips = if busy {
                    BUSY_ROUND_TRIPS.min(round_trips + 1)
                } else {
                    0
                };
            }
            if sent > 0 {
                request_time = Some(now);
            }
        }
        deadline.poll(context).map(|()| Some(Outcome::Idle))
    })
    .await
}
