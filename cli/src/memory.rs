//! Where this program's memory comes from, and when it gives some back.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{c_char, c_int};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often an agent gives back what only its start or a busy moment needed; it takes it a millisecond.
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);
/// A server does so after its start, and then seldom: it needs most of its code again at once, and the store waits meanwhile.
const SERVER_RELEASE_INTERVAL: Duration = Duration::from_secs(600);

pub async fn release_periodically() {
    let mut pause = RELEASE_INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        if IS_SERVER.load(Ordering::Relaxed) {
            pause = SERVER_RELEASE_INTERVAL;
        }
        trireme_container::release_code_pages();
        // SAFETY: a plain call.
        unsafe { libc::malloc_trim(0) };
    }
}

/// A server makes and drops small objects all day: by the proxy's allocator it binds a pod with a third less processor. All others
/// have the C library's allocator, by which an agent's heap is smaller.
struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Set before the first allocation, and never changed.
static IS_SERVER: AtomicBool = AtomicBool::new(false);

/// Runs first of all, with the program's arguments, as the C library of GNU calls it.
extern "C" fn select_allocator(count: c_int, arguments: *const *const c_char) {
    if count < 2 {
        return;
    }
    // SAFETY: there are so many arguments, each a string that ends.
    let command = unsafe { std::ffi::CStr::from_ptr(*arguments.add(1)) };
    if command == c"server" {
        IS_SERVER.store(true, Ordering::Relaxed);
        trireme_proxy::without_huge_pages();
    }
}

#[cfg(target_env = "gnu")]
#[used]
#[unsafe(link_section = ".init_array")]
static INIT: extern "C" fn(c_int, *const *const c_char) = select_allocator;

macro_rules! chosen {
    ($call:ident($($argument:expr),*)) => {
        if IS_SERVER.load(Ordering::Relaxed) {
            // SAFETY: the caller keeps the same promises to us, and memory goes back to where it came from.
            unsafe { trireme_proxy::Allocator.$call($($argument),*) }
        } else {
            // SAFETY: as above.
            unsafe { System.$call($($argument),*) }
        }
    };
}

// SAFETY: both are allocators, and all of a process's memory comes from the same.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        chosen!(alloc(layout))
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        chosen!(alloc_zeroed(layout))
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        chosen!(realloc(pointer, layout, size))
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        chosen!(dealloc(pointer, layout))
    }
}
