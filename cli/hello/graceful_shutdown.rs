//! Graceful shutdown on SIGTERM, without dropping requests. Clients learn of the pod's termination slightly later than
//! this process does. The process therefore keeps serving briefly, sends `connection: close`, and exits after the last
//! response.

use std::io::Read;
use std::os::fd::IntoRawFd;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::time::Duration;

// Provided by the C library that `std` links.
unsafe extern "C" {
    fn signal(number: i32, handler: extern "C" fn(i32)) -> usize;
    fn write(descriptor: i32, bytes: *const u8, count: usize) -> isize;
}

const SIGTERM: i32 = 15;
/// How long new requests can still arrive after SIGTERM. Nodes and proxies need this time to learn that the pod is
/// terminating and to stop sending it requests.
const DRAIN_DELAY: Duration = Duration::from_millis(500);
/// Interval at which shutdown checks whether requests are still in flight. The kubelet's termination grace period
/// bounds the total wait.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

static SIGNAL_PIPE: AtomicI32 = AtomicI32::new(-1);
static SHUTTING_DOWN: AtomicBool = AtomicBool::new(false);
static IN_FLIGHT: AtomicUsize = AtomicUsize::new(0);

/// SIGTERM handler. Without a handler the signal would be ignored, because the kernel applies no default signal actions
/// to PID 1 of a container.
extern "C" fn handle_sigterm(_number: i32) {
    let byte = 0_u8;
    // SAFETY: `write` is async-signal-safe, the descriptor stays open, and the buffer is valid.
    let _ = unsafe { write(SIGNAL_PIPE.load(Ordering::SeqCst), &byte, 1) };
}

/// Installs the SIGTERM handler that shuts the process down.
pub fn install() -> std::io::Result<()> {
    let (mut reader, writer) = std::io::pipe()?;
    SIGNAL_PIPE.store(writer.into_raw_fd(), Ordering::SeqCst);
    std::thread::Builder::new()
        .stack_size(64 * 1024)
        .spawn(move || {
            let _ = reader.read_exact(&mut [0]);
            SHUTTING_DOWN.store(true, Ordering::SeqCst);
            std::thread::sleep(DRAIN_DELAY);
            while IN_FLIGHT.load(Ordering::SeqCst) > 0 {
                std::thread::sleep(POLL_INTERVAL);
            }
            std::process::exit(0);
        })?;
    // SAFETY: the handler only calls async-signal-safe functions.
    unsafe { signal(SIGTERM, handle_sigterm) };
    Ok(())
}

/// Returns true if shutdown has started, so that connections should be closed.
pub fn is_shutting_down() -> bool {
    SHUTTING_DOWN.load(Ordering::SeqCst)
}

/// Guard that counts a request as in flight until its response is sent.
pub struct InFlightRequest(());

impl InFlightRequest {
    pub fn begin() -> InFlightRequest {
        IN_FLIGHT.fetch_add(1, Ordering::SeqCst);
        InFlightRequest(())
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        IN_FLIGHT.fetch_sub(1, Ordering::SeqCst);
    }
}
