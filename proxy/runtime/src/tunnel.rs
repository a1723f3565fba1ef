//! Two connections joined: what arrives on one leaves on the other. Nothing is buffered unless the receiving side is
//! slower, and then one read at most.

mod relay;

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};
use tokio::time::Instant;

use crate::deadline::Deadline;
use crate::net::Stream;
use crate::poll_coalescing;

/// One read takes at most this much, from a worker's buffer.
const READ_BYTES: usize = 64 * 1024;

/// A tunnel is busy after so many answers: lending its sockets and taking them back takes eight system calls.
const BUSY_ROUND_TRIPS: u32 = 8;

thread_local! {
    static SCRATCH: RefCell<Box<[u8]>> = RefCell::new(vec![0_u8; READ_BYTES].into_boxed_slice());
}

/// One of the two connections.
pub struct Side {
    /// The connection.
    pub io: Stream,
    /// What is to be sent on it before anything else.
    pub unsent: Vec<u8>,
}

/// Why a tunnel ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Both sides ended.
    Finished,
    /// The first side failed.
    FirstFailed(io::ErrorKind),
    /// The second side failed.
    SecondFailed(io::ErrorKind),
    /// Nothing moved for too long.
    Idle,
}

/// Counts what moves.
pub trait ByteCounter {
    /// So many bytes went from the first side to the second, and so many back.
    fn record(&mut self, forward: u64, backward: u64);
}

/// Counts nothing.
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

/// Moves bytes one way until it would wait. Ready when this way has ended.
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

/// Reads once and writes as much of it as the other side takes; the rest is kept. 0 says that the reading side ended.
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

/// Joins two connections until both have ended, one fails, or nothing moved for `idle_timeout`.
pub async fn join(
    first: Side,
    second: Side,
    idle_timeout: Option<Duration>,
    count: &mut dyn ByteCounter,
) -> Outcome {
    let mut sides = [first, second];
    let (mut moved, mut relay_after) = (Instant::now(), Instant::now());
    loop {
        if let Some(outcome) =
            copy_bidirectional(&mut sides, idle_timeout, moved, relay_after, count).await
        {
            return outcome;
        }
        // What makes the relay stop may come again at once.
        relay_after = Instant::now() + relay::CHECK_INTERVAL;
        (sides, moved) = match Box::pin(relay::lend(sides, count)).await {
            Ok(returned) => returned,
            Err(outcome) => return outcome,
        };
    }
}

/// Moves bytes until the tunnel ends, or, from `lends_from` on, until the relay would do better. Something `moved` last then.
async fn copy_bidirectional(
    [first, second]: &mut [Side; 2],
    idle_timeout: Option<Duration>,
    mut moved: Instant,
    relay_after: Instant,
    count: &mut dyn ByteCounter,
) -> Option<Outcome> {
    let (mut forward, mut backward) = (Flow::Open, Flow::Open);
    let mut deadline = Deadline::new();
    deadline.set(idle_timeout.map(|timeout| moved + timeout));
    // When the first side spoke last, until the second does.
    let mut request_time: Option<Instant> = None;
    // The relay notices silence after two looks.
    let timeout_allows_relay =
        idle_timeout.is_none_or(|timeout| timeout >= 2 * relay::CHECK_INTERVAL);
    let mut round_trips = 0;
    std::future::poll_fn(|context| {
        // Here, not after a message: that one has left the outbox by now.
        if round_trips >= BUSY_ROUND_TRIPS
            && (forward, backward) == (Flow::Open, Flow::Open)
            && relay::is_eligible(first)
            && relay::is_eligible(second)
            && moved.elapsed() < relay::CHECK_INTERVAL
        {
            return Poll::Ready(None);
        }
        let (mut sent, mut received) = (0, 0);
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
