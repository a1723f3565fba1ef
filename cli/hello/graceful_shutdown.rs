//! The end when SIGTERM asks for it: nobody is turned away. Clients are told of it a moment after this program is, so it
//! goes on for that moment, asks those that it answers to go, and leaves when the last of them has its answer.

use std::io::Read;
use std::os::fd::IntoRawFd;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering};
use std::time::Duration;

// Of the C library that the standard library is linked with.
unsafe extern "C" {
    fn signal(number: i32, handler: extern "C" fn(i32)) -> usize;
    fn write(descriptor: i32, bytes: *const u8, count: usize) -> isize;
}

const SIGTERM: i32 = 15;
/// How long requests may still come: until the cluster has told its nodes and proxies that this pod ends.
const DRAIN_DELAY: Duration = Duration::from_millis(500);
/// How often is looked whether the last answer is out. The kubelet's grace period bounds the whole.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

static SIGNAL_PIPE: AtomicI32 = AtomicI32::new(-1);
static SHUTTING_DOWN: AtomicBool = AtomicBool::new(false);
static IN_FLIGHT: AtomicUsize = AtomicUsize::new(0);

/// The first process of a container has no default action for SIGTERM: it would be ignored.
extern "C" fn handle_sigterm(_number: i32) {
    let byte = 0_u8;
    // SAFETY: write may be called in a signal handler; the descriptor stays open and the byte is there.
    let _ = unsafe { write(SIGNAL_PIPE.load(Ordering::SeqCst), &byte, 1) };
}

/// From now on SIGTERM ends the program.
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
    // SAFETY: the handler calls nothing that must not be called in one.
    unsafe { signal(SIGTERM, handle_sigterm) };
    Ok(())
}

/// Whether clients are to be asked to go.
pub fn is_shutting_down() -> bool {
    SHUTTING_DOWN.load(Ordering::SeqCst)
}

/// A request that has come and whose answer is not out yet.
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
