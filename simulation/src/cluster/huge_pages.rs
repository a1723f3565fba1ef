//! Restores the huge pages of a forked heap.
//!
//! The first write to a shared huge page splits it into small pages, which are then copied with one page fault each. The
//! page faults and the additional TLB misses cost more than copying the whole heap once.

use std::ffi::c_void;
use std::ops::Range;

const HUGE_PAGE_BYTES: usize = 2 << 20;
/// The allocator reserves its arenas in larger mappings than this. Stacks and libraries are smaller.
const MIN_ARENA_BYTES: usize = 512 << 20;

/// Gives this process a private huge page for each part of its heap that is in use. Does nothing before Linux 6.1.
pub fn restore() {
    let mappings = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    for arena in mappings.lines().filter_map(parse_arena) {
        let pages = arena.start.div_ceil(HUGE_PAGE_BYTES)..arena.end / HUGE_PAGE_BYTES;
        pages
            .map(|number| (number * HUGE_PAGE_BYTES) as *mut c_void)
            .filter(|page| is_resident(*page))
            .for_each(copy);
    }
}

/// Returns the addresses in a line of `/proc/self/maps`, if it describes an arena.
fn parse_arena(line: &str) -> Option<Range<usize>> {
    let (addresses, _) = line.split_once(" rw-p ")?;
    let (start, end) = addresses.split_once('-')?;
    let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
    (range.len() >= MIN_ARENA_BYTES).then_some(range)
}

fn is_resident(page: *mut c_void) -> bool {
    let mut flags = 0;
    // SAFETY: the range has one page, so the call writes one byte.
    unsafe { libc::mincore(page, 1, &mut flags) };
    flags & 1 != 0
}

fn copy(page: *mut c_void) {
    // SAFETY: neither call changes the contents or the validity of any memory.
    unsafe {
        // The kernel collapses only a huge page that a write fault has split.
        libc::madvise(page, 1, libc::MADV_POPULATE_WRITE);
        libc::madvise(page, HUGE_PAGE_BYTES, libc::MADV_COLLAPSE);
    }
}
