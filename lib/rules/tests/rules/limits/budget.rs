//! Test helpers that measure the CPU time and memory that one thread uses, and fail a test that exceeds a limit.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::LazyLock;
use std::time::Duration;

use trireme_model::schema;

thread_local! {
    /// The number of bytes that the thread has allocated and not freed since the measurement began, and the peak of
    /// that number.
    static MEMORY: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Allocation limit at which the test process aborts, so that an unbounded allocation cannot exhaust the machine's
/// memory.
const ABORT_BYTES: isize = 2 << 30;

// SAFETY: all memory comes from the system allocator and goes back to it.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let (live, peak) = MEMORY.get();
        let live = live + layout.size() as isize;
        if live > ABORT_BYTES {
            return std::ptr::null_mut();
        }
        MEMORY.set((live, peak.max(live)));
        // SAFETY: the caller upholds the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        let (live, peak) = MEMORY.get();
        MEMORY.set((live - layout.size() as isize, peak));
        // SAFETY: the caller upholds the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Runs `work` and returns its result and the CPU time that it took on this thread.
pub fn cpu_time<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let now = || {
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: `time` is valid for writing.
        unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    };
    let start = now();
    let result = work();
    (result, now() - start)
}

/// The unit in which tests state their CPU time limits. It is the CPU time that it takes to parse 1.5 MiB of ordinary
/// JSON, but at least 50 ms. The limits therefore scale up on a slow machine or in an unoptimized build.
static UNIT: LazyLock<Duration> = LazyLock::new(|| {
    let json = format!(
        "[{}1]",
        r#"{"name":"abcdefgh","value":"12"},"#.repeat(47_000)
    );
    let (_, time) = cpu_time(|| schema::parse_json(json.as_bytes()));
    time.max(Duration::from_millis(50))
});

/// Runs `work`, and fails if it takes more than `units` times [`UNIT`] of CPU time or more than `mebibytes` of memory.
#[track_caller]
pub fn capped<T>(units: u32, mebibytes: isize, work: impl FnOnce() -> T) -> T {
    let cap = *UNIT * units;
    MEMORY.set((0, 0));
    let (result, time) = cpu_time(work);
    let peak = MEMORY.get().1 >> 20;
    let caller = std::panic::Location::caller();
    println!("{caller}: {time:?} of {cap:?}, {peak} of {mebibytes} MiB");
    assert!(
        time <= cap,
        "the work took {time:?} of CPU time, which exceeds the cap of {cap:?}"
    );
    assert!(
        peak <= mebibytes,
        "the work allocated {peak} MiB at its peak, which exceeds the cap of {mebibytes} MiB"
    );
    result
}
