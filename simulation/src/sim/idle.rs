//! Idle detection. A host is idle when its runtime waits on a futex for its next timer.

use std::cell::RefCell;
use std::ffi::{c_int, c_long};
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use crate::determinism;

struct State {
    running: bool,
    idle: bool,
    due_ns: u64,
    waker: Option<Waker>,
}

thread_local! {
    static STATE: RefCell<State> = const {
        RefCell::new(State { running: false, idle: false, due_ns: u64::MAX, waker: None })
    };
}

/// Is ready once the runtime has no other work.
fn poll_idle(context: &mut Context<'_>) -> Poll<()> {
    STATE.with_borrow_mut(|state| {
        if state.idle {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    })
}

/// Runs a host's tasks until they are idle, and returns the time at which the next timer is due.
pub fn run(runtime: &Runtime, tasks: &LocalSet) -> u64 {
    STATE.with_borrow_mut(|state| {
        state.running = true;
        state.idle = false;
    });
    runtime.block_on(tasks.run_until(poll_fn(poll_idle)));
    STATE.with_borrow_mut(|state| {
        state.running = false;
        state.due_ns
    })
}

/// Keeps a timer registered with the runtime. A runtime without any timer would park until it is explicitly woken, and
/// would ignore the simulated futex timeout.
pub async fn keep_timer_registered() {
    loop {
        tokio::time::sleep(Duration::from_secs(3_600)).await;
    }
}

/// Intercepts a futex call, or returns `None` if the kernel should handle the call. When a host's runtime waits on a
/// futex, the call immediately reports a timeout without advancing time, and the host yields to the simulator.
///
/// # Safety
/// `until` must be null or point to a valid `timespec`.
pub unsafe fn wait(operation: c_int, until: *const libc::timespec) -> Option<c_long> {
    let operation = operation & !(libc::FUTEX_PRIVATE_FLAG | libc::FUTEX_CLOCK_REALTIME);
    if operation != libc::FUTEX_WAIT_BITSET && operation != libc::FUTEX_WAIT {
        return None;
    }
    let waker = STATE.try_with(|state| {
        let mut state = state.try_borrow_mut().ok()?;
        if !state.running {
            return None;
        }
        // SAFETY: the caller guarantees that `until` is null or valid.
        let until = unsafe { until.as_ref() };
        state.due_ns = until.map_or(u64::MAX, determinism::elapsed_at);
        state.idle = true;
        state.waker.take()
    });
    waker.ok()??.wake();
    // SAFETY: the pointer refers to the calling thread's own `errno`.
    unsafe { *libc::__errno_location() = libc::ETIMEDOUT };
    Some(-1)
}
