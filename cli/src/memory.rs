//! Memory management of the process: selects the global allocator, loads a server's code into the page cache, and
//! periodically returns unused memory to the kernel.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{c_char, c_int, c_long};
use std::io::BufReader;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Interval at which a process releases memory that was only needed at startup or during a burst of activity.
/// Releasing the memory takes about a millisecond.
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);
/// An agent uses this interval until `RELEASE_INTERVAL` has passed. It loads the state of the cluster's network in those
/// seconds, and the code that only its startup needs would add to that peak.
const AGENT_STARTUP_RELEASE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a server drops its code pages, after the first time. A server immediately faults most of those
/// pages back in, which stalls its datastore, so the interval is long.
const SERVER_CODE_RELEASE_INTERVAL: Duration = Duration::from_secs(600);
/// Time for which a server keeps free pages. With mimalloc's default of one second, faulting them back in is a tenth of
/// the cost of a large list.
const SERVER_PURGE_DELAY_MS: c_long = 10_000;
const PREFETCH_CHUNK_BYTES: usize = 256 << 10;

/// Reads the binary into the page cache. Otherwise the first use of each feature, such as the first rollout after a
/// reboot, makes all requests wait while the API server's thread reads its code from the disk.
fn prefetch_binary() -> std::io::Result<u64> {
    let file = std::fs::File::open("/proc/self/exe")?;
    std::io::copy(
        &mut BufReader::with_capacity(PREFETCH_CHUNK_BYTES, file),
        &mut std::io::sink(),
    )
}

/// Runs for the lifetime of a server or node agent.
pub async fn manage() {
    if IS_SERVER.load(Ordering::Relaxed)
        && let Ok(Err(error)) = tokio::task::spawn_blocking(prefetch_binary).await
    {
        tracing::debug!(%error, "failed to read the binary into the page cache");
    }
    let start = Instant::now();
    let mut keep_code_until = start;
    loop {
        let is_starting_agent =
            !IS_SERVER.load(Ordering::Relaxed) && start.elapsed() < RELEASE_INTERVAL;
        let interval = match is_starting_agent {
            true => AGENT_STARTUP_RELEASE_INTERVAL,
            false => RELEASE_INTERVAL,
        };
        tokio::time::sleep(interval).await;
        if Instant::now() >= keep_code_until {
            trireme_container::release_code_pages();
            if IS_SERVER.load(Ordering::Relaxed) {
                keep_code_until = Instant::now() + SERVER_CODE_RELEASE_INTERVAL;
            }
        }
        if IS_SERVER.load(Ordering::Relaxed) {
            // Otherwise only freeing another page returns those whose purge delay has passed.
            mimalloc::collect(false);
        }
        // SAFETY: `malloc_trim` has no preconditions.
        unsafe { libc::malloc_trim(0) };
    }
}

/// The global allocator. Servers constantly allocate small objects, so they use mimalloc. All other commands use the
/// system allocator, which keeps a node agent's heap smaller.
///
/// Its methods are never inlined, because LTO would copy both allocators into every allocation site.
struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// True if this process is a server. Set before the first allocation and never changed.
static IS_SERVER: AtomicBool = AtomicBool::new(false);

/// Selects the allocator before `main`. glibc passes the process's arguments to `.init_array` functions.
extern "C" fn select_allocator(count: c_int, arguments: *const *const c_char) {
    if count < 2 {
        return;
    }
    // SAFETY: `arguments` has `count` elements, each a NUL-terminated string.
    let command = unsafe { std::ffi::CStr::from_ptr(*arguments.add(1)) };
    if command == c"server" {
        IS_SERVER.store(true, Ordering::Relaxed);
        trireme_proxy::without_huge_pages();
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, SERVER_PURGE_DELAY_MS);
    }
}

#[cfg(target_env = "gnu")]
#[used]
#[unsafe(link_section = ".init_array")]
static INIT: extern "C" fn(c_int, *const *const c_char) = select_allocator;

macro_rules! chosen {
    ($call:ident($($argument:expr),*)) => {
        // SAFETY: the caller upholds the `GlobalAlloc` contract, and the choice of allocator never changes.
        unsafe {
            match IS_SERVER.load(Ordering::Relaxed) {
                true => mimalloc::MiMalloc.$call($($argument),*),
                false => System.$call($($argument),*),
            }
        }
    };
}

// SAFETY: mimalloc and the system allocator both implement `GlobalAlloc`, and a process uses only one of them.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        chosen!(alloc(layout))
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        chosen!(alloc_zeroed(layout))
    }

    #[inline(never)]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        chosen!(realloc(pointer, layout, size))
    }

    #[inline(never)]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        chosen!(dealloc(pointer, layout))
    }
}
