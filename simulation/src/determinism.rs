//! Overrides the C library's entropy and clocks, so that the seed determines both during a simulation.
//!
//! Rust's standard library and the `ring`, `rand`, `uuid` and `jiff` crates all end up calling `getrandom`,
//! `clock_gettime` or `syscall`. This binary defines its own versions of those three functions, which forward to the
//! kernel outside a simulation. An idle async runtime also calls `syscall`, to wait on a futex; [`sim::wait`] handles
//! those calls.

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use crate::sim;

/// Wall-clock time at the start of a simulation: 2026-01-01T00:00:00Z.
const EPOCH_SECONDS: u64 = 1_767_225_600;

/// The speed of a clock without skew. Clock speeds are in millionths of the speed of simulated time.
const TRUE_RATE_PPM: u64 = 1_000_000;

static SIMULATED: AtomicBool = AtomicBool::new(false);
static ENTROPY: AtomicU64 = AtomicU64::new(0);
static ELAPSED_NS: AtomicU64 = AtomicU64::new(0);
static CLOCK_RATE_PPM: AtomicU64 = AtomicU64::new(TRUE_RATE_PPM);
static WALL_CLOCK_ERROR_S: AtomicI64 = AtomicI64::new(0);

/// Switches this process to simulated time and to entropy derived from the seed.
pub fn begin(seed: u64) {
    ENTROPY.store(
        seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ 0x5452_4952_454D_4500,
        Ordering::Relaxed,
    );
    SIMULATED.store(true, Ordering::SeqCst);
}

/// Sets the simulated clock.
pub fn set_elapsed_ns(elapsed_ns: u64) {
    ELAPSED_NS.store(elapsed_ns, Ordering::Relaxed);
}

pub fn elapsed_ns() -> u64 {
    ELAPSED_NS.load(Ordering::Relaxed)
}

pub fn elapsed_ms() -> u64 {
    elapsed_ns() / 1_000_000
}

/// The deviation of a host's clocks from simulated time.
#[derive(Clone, Copy, Default)]
pub struct Clock {
    /// The speed of all clocks, if they are skewed.
    pub rate_ppm: Option<u64>,
    /// The number of seconds by which the wall clock is ahead. The monotonic clocks are not affected.
    pub wall_error_s: i64,
}

/// Calls `act` while the C library's clocks show the time of a host. Calls cannot be nested.
pub fn with_clock<R>(clock: Clock, act: impl FnOnce() -> R) -> R {
    CLOCK_RATE_PPM.store(clock.rate_ppm.unwrap_or(TRUE_RATE_PPM), Ordering::Relaxed);
    WALL_CLOCK_ERROR_S.store(clock.wall_error_s, Ordering::Relaxed);
    let result = act();
    CLOCK_RATE_PPM.store(TRUE_RATE_PPM, Ordering::Relaxed);
    WALL_CLOCK_ERROR_S.store(0, Ordering::Relaxed);
    result
}

fn clock_rate_ppm() -> u128 {
    CLOCK_RATE_PPM.load(Ordering::Relaxed).into()
}

/// Converts an absolute time from `clock_gettime` to nanoseconds since the start of the simulation.
pub fn elapsed_at(time: &libc::timespec) -> u64 {
    let host_ns =
        (time.tv_sec as u64).saturating_sub(EPOCH_SECONDS) * 1_000_000_000 + time.tv_nsec as u64;
    // Round up, so that a host never wakes before its own clock has reached its deadline.
    (u128::from(host_ns) * u128::from(TRUE_RATE_PPM)).div_ceil(clock_rate_ppm()) as u64
}

fn simulated() -> bool {
    SIMULATED.load(Ordering::Relaxed)
}

/// Returns the next pseudorandom number (SplitMix64).
fn entropy() -> u64 {
    const STEP: u64 = 0x9E37_79B9_7F4A_7C15;
    trireme_controllers::mix(ENTROPY.fetch_add(STEP, Ordering::Relaxed))
}

/// Fills `buffer` with pseudorandom bytes that are derived from the simulation's seed.
///
/// # Safety
/// `buffer` must be writable for `length` bytes.
unsafe fn fill(buffer: *mut c_void, length: usize) {
    // SAFETY: the caller guarantees that the buffer is writable for `length` bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for chunk in bytes.chunks_mut(8) {
        chunk.copy_from_slice(&entropy().to_le_bytes()[..chunk.len()]);
    }
}

/// Makes a raw system call.
///
/// # Safety
/// The arguments must be valid for the system call.
unsafe fn raw_syscall(number: c_long, a: [c_long; 6]) -> c_long {
    let result: c_long;
    #[cfg(target_arch = "x86_64")]
    // SAFETY: this follows the Linux system call convention, and the caller guarantees valid arguments.
    unsafe {
        std::arch::asm!("syscall", inlateout("rax") number => result,
            in("rdi") a[0], in("rsi") a[1], in("rdx") a[2], in("r10") a[3], in("r8") a[4], in("r9") a[5],
            lateout("rcx") _, lateout("r11") _, options(nostack));
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: this follows the Linux system call convention, and the caller guarantees valid arguments.
    unsafe {
        std::arch::asm!("svc 0", in("x8") number, inlateout("x0") a[0] => result,
            in("x1") a[1], in("x2") a[2], in("x3") a[3], in("x4") a[4], in("x5") a[5], options(nostack));
    }
    if (-4095..0).contains(&result) {
        // SAFETY: the pointer refers to the calling thread's own `errno`.
        unsafe { *libc::__errno_location() = -result as c_int };
        return -1;
    }
    result
}

/// Replaces the C library's `getrandom`.
///
/// # Safety
/// The requirements of the C library's function apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    let buffer = buffer as c_long;
    let length = length as c_long;
    // SAFETY: the caller's arguments are forwarded unchanged.
    unsafe { syscall(libc::SYS_getrandom, buffer, length, flags.into(), 0, 0, 0) as isize }
}

/// Replaces the C library's `clock_gettime`.
///
/// # Safety
/// The requirements of the C library's function apply.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut libc::timespec) -> c_int {
    if simulated() {
        let now_ns =
            (u128::from(elapsed_ns()) * clock_rate_ppm() / u128::from(TRUE_RATE_PPM)) as u64;
        let error_s = match clock {
            libc::CLOCK_REALTIME => WALL_CLOCK_ERROR_S.load(Ordering::Relaxed),
            _ => 0,
        };
        // SAFETY: the caller guarantees that `time` is writable.
        unsafe {
            (*time).tv_sec = (EPOCH_SECONDS + now_ns / 1_000_000_000) as libc::time_t + error_s;
            (*time).tv_nsec = (now_ns % 1_000_000_000) as c_long;
        }
        return 0;
    }
    // SAFETY: the caller's arguments are forwarded unchanged.
    unsafe {
        raw_syscall(
            libc::SYS_clock_gettime,
            [c_long::from(clock), time as c_long, 0, 0, 0, 0],
        ) as c_int
    }
}

/// Replaces the C library's `syscall`.
///
/// # Safety
/// The requirements of the C library's function apply. The C function is variadic. This fixed signature is still
/// compatible, because both supported architectures pass variadic integer arguments in the same registers and stack
/// slots as fixed arguments.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(
    number: c_long,
    a: c_long,
    b: c_long,
    c: c_long,
    d: c_long,
    e: c_long,
    f: c_long,
) -> c_long {
    if number == libc::SYS_getrandom && simulated() {
        // SAFETY: the caller guarantees that the buffer is writable.
        unsafe { fill(a as *mut c_void, b as usize) };
        return b;
    }
    if number == libc::SYS_futex && simulated() {
        // SAFETY: the fourth argument of a futex wait is a pointer to its timeout, or null.
        let result = unsafe { sim::wait(b as c_int, d as *const libc::timespec) };
        if let Some(result) = result {
            return result;
        }
    }
    // SAFETY: the caller's arguments are forwarded unchanged.
    unsafe { raw_syscall(number, [a, b, c, d, e, f]) }
}

/// Disables address space layout randomization, because some hashers are seeded from addresses. Call it in a child
/// process before `exec`.
pub fn disable_aslr() -> std::io::Result<()> {
    nix::sys::personality::set(nix::sys::personality::Persona::ADDR_NO_RANDOMIZE)?;
    Ok(())
}
