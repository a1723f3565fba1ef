//! The global allocator: mimalloc with a small cache of freed blocks in front of it. Each thread has one LIFO list per
//! small size class.
//!
//! A request allocates and frees about thirty blocks. mimalloc hands out every block of a page before it reuses a freed
//! block, so the blocks from mimalloc are rarely in the CPU cache. In contrast, this allocator hands out the most
//! recently freed block first, and that block is usually still in the CPU cache.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::{c_int, c_long};
use std::ptr::null_mut;
use std::time::Duration;

use mimalloc::MiMalloc;

/// Defines the allocator's size classes as (upper bound, step) pairs in bytes. For example, `(256, 16)` defines one
/// class every 16 bytes up to 256 bytes. The largest class is large enough for the state of one HTTP request.
const STEPS: [(usize, usize); 3] = [(256, 16), (1024, 64), (MAX_CLASS_BYTES, 256)];
const MAX_CLASS_BYTES: usize = 2048;
const CLASS_COUNT: usize = 32;
/// Alignment of every cached block.
const ALIGN: usize = 16;
/// Bytes that a thread caches per size class.
const MAX_CACHED_BYTES: usize = 16 * 1024;
/// The class of the B-tree nodes of JSON objects caches more, because a server's request decodes hundreds of objects.
const JSON_OBJECT_BYTES: usize = 640;
const MAX_CACHED_JSON_OBJECTS: usize = 400;

/// The global allocator of the proxy and of the control plane servers. Its methods are not inlined, because LTO would
/// copy them into every allocation site.
pub struct Allocator;

/// mimalloc's `mi_option_purge_delay`, for which its Rust bindings have no constant.
const PURGE_DELAY_OPTION: c_int = 15;

unsafe extern "C" {
    safe fn mi_collect(force: bool);
    fn mi_option_set_default(option: c_int, value: c_long);
}

impl Allocator {
    /// Sets how long free pages are kept for reuse before they are returned to the kernel.
    ///
    /// # Safety
    /// No other thread may be using the allocator.
    pub unsafe fn set_purge_delay(delay: Duration) {
        let milliseconds = c_long::try_from(delay.as_millis()).unwrap_or(c_long::MAX);
        // SAFETY: the caller guarantees that no other thread reads the option.
        unsafe { mi_option_set_default(PURGE_DELAY_OPTION, milliseconds) };
    }

    /// Returns the pages whose purge delay has passed to the kernel. Otherwise only freeing another page does that.
    pub fn purge() {
        mi_collect(false);
    }
}

/// The free list of one size class. Each free block starts with the address of the next free block.
struct FreeList {
    top: Cell<*mut u8>,
    /// The number of further blocks that the list accepts.
    vacancies: Cell<usize>,
}

/// Enables the thread's cache until it is dropped.
struct CacheGuard;

thread_local! {
    /// Has no destructor, because each access would have to check whether that is registered.
    static CACHE: [FreeList; CLASS_COUNT] = const {
        [const { FreeList { top: Cell::new(null_mut()), vacancies: Cell::new(0) } }; CLASS_COUNT]
    };
    static CACHE_GUARD: CacheGuard = CacheGuard::new();
}

/// Lookup table from an allocation size to its size class. The table index is the size divided by [`ALIGN`], rounded
/// up. Each entry holds the index of the class's free list and the class's block size.
static CLASSES: [(u16, u16); MAX_CLASS_BYTES / ALIGN + 1] = {
    let mut classes = [(0, ALIGN as u16); MAX_CLASS_BYTES / ALIGN + 1];
    let mut units = 1;
    let mut index = 0;
    let mut size = ALIGN;
    let mut steps = 0;
    while units < classes.len() {
        if units * ALIGN > size {
            steps += (size == STEPS[steps].0) as usize;
            index += 1;
            size += STEPS[steps].1;
        }
        classes[units] = (index, size as u16);
        units += 1;
    }
    classes
};

#[inline]
fn class(layout: Layout) -> Option<(usize, usize)> {
    let (index, size) = CLASSES.get(layout.size().div_ceil(ALIGN))?;
    (layout.align() <= ALIGN).then_some((usize::from(*index), usize::from(*size)))
}

/// Returns the layout to request from mimalloc. The size is rounded up to its size class, so that any allocation of
/// that class can reuse the block.
#[inline]
fn class_layout(layout: Layout) -> Layout {
    // SAFETY: class sizes are small, and `ALIGN` is a power of two.
    class(layout).map_or(layout, |(_, size)| unsafe {
        Layout::from_size_align_unchecked(size, ALIGN)
    })
}

/// Allocates a block from mimalloc. This function is not inlined, so that the caller's fast path, which takes a block
/// from the cache, needs no register spills.
///
/// # Safety
/// The requirements of [`GlobalAlloc::alloc`] apply.
#[cold]
#[inline(never)]
unsafe fn alloc_uncached(layout: Layout) -> *mut u8 {
    // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`.
    unsafe { MiMalloc.alloc(class_layout(layout)) }
}

/// Returns a block to mimalloc.
///
/// # Safety
/// The requirements of [`GlobalAlloc::dealloc`] apply.
#[cold]
#[inline(never)]
unsafe fn dealloc_uncached(block: *mut u8, layout: Layout) {
    // The first access creates the guard. An access fails once the exiting thread has dropped it.
    let _ = CACHE_GUARD.try_with(|_| ());
    // SAFETY: the caller upholds the contract of `GlobalAlloc::dealloc`.
    unsafe { MiMalloc.dealloc(block, class_layout(layout)) }
}

impl FreeList {
    #[inline]
    fn pop(&self) -> Option<*mut u8> {
        let block = Some(self.top.get()).filter(|top| !top.is_null())?;
        // SAFETY: `push` wrote the address of the next free block at the start of this block, and the list owns this
        // block exclusively.
        self.top.set(unsafe { block.cast::<*mut u8>().read() });
        self.vacancies.set(self.vacancies.get().wrapping_add(1));
        Some(block)
    }

    /// Caches a block. Returns false if the list is full.
    ///
    /// # Safety
    /// The block must belong to this list's size class, and the caller must give up ownership of it.
    #[inline]
    unsafe fn push(&self, block: *mut u8) -> bool {
        let Some(vacancies) = self.vacancies.get().checked_sub(1) else {
            return false;
        };
        // SAFETY: the blocks of every size class have sufficient size and alignment to hold a pointer.
        unsafe { block.cast::<*mut u8>().write(self.top.replace(block)) };
        self.vacancies.set(vacancies);
        true
    }
}

impl CacheGuard {
    fn new() -> CacheGuard {
        for (index, size) in CLASSES {
            let capacity = match usize::from(size) {
                JSON_OBJECT_BYTES => MAX_CACHED_JSON_OBJECTS,
                size => MAX_CACHED_BYTES / size,
            };
            CACHE.with(|lists| lists[usize::from(index)].vacancies.set(capacity));
        }
        CacheGuard
    }
}

/// Returns a thread's cached blocks to mimalloc when the thread exits. The per-node proxy starts and stops one thread
/// per pod, so the blocks would otherwise leak.
impl Drop for CacheGuard {
    fn drop(&mut self) {
        CACHE.with(|lists| {
            for list in lists {
                while let Some(block) = list.pop() {
                    // SAFETY: the block was allocated by mimalloc, which does not need the layout to free it.
                    unsafe { MiMalloc.dealloc(block, Layout::new::<u128>()) };
                }
                list.vacancies.set(0);
            }
        });
    }
}

// SAFETY: every block comes from mimalloc and is as large as its size class, so it fits any allocation of that class. A
// cached block is on exactly one free list and is removed from that list when it is allocated.
unsafe impl GlobalAlloc for Allocator {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let cached = class(layout).and_then(|(index, _)| CACHE.with(|lists| lists[index].pop()));
        // SAFETY: the caller guarantees a non-zero size.
        cached.unwrap_or_else(|| unsafe { alloc_uncached(layout) })
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller guarantees a non-zero size.
        unsafe { MiMalloc.alloc_zeroed(class_layout(layout)) }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let cached = class(layout).is_some_and(|(index, _)| {
            // SAFETY: the caller gives up a block that this allocator returned for `layout`.
            CACHE.with(|lists| unsafe { lists[index].push(block) })
        });
        if !cached {
            // SAFETY: the caller gives up a block that this allocator returned for `layout`.
            unsafe { dealloc_uncached(block, layout) };
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new size forms a valid layout and that this allocator returned the
        // block for the old layout.
        unsafe {
            let new_layout = Layout::from_size_align_unchecked(size, layout.align());
            match (class(layout), class(new_layout)) {
                (None, None) => MiMalloc.realloc(block, layout, size),
                (old, new) if old == new => block,
                _ => {
                    let moved = self.alloc(new_layout);
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn the_purge_delay_option_has_its_documented_default() {
        unsafe extern "C" {
            safe fn mi_option_get(option: c_int) -> c_long;
        }
        assert_eq!(mi_option_get(PURGE_DELAY_OPTION), 1000);
    }

    #[test]
    fn a_thread_caches_a_bounded_number_of_blocks_until_its_guard_is_dropped() {
        let layout = Layout::new::<[u8; JSON_OBJECT_BYTES]>();
        let (index, _) = class(layout).unwrap();
        // SAFETY: each block is freed once, with its layout.
        let churn = || unsafe {
            for block in [(); 2 * MAX_CACHED_JSON_OBJECTS].map(|()| Allocator.alloc(layout)) {
                Allocator.dealloc(block, layout);
            }
        };
        let take_cached = || CACHE.with(|lists| std::iter::from_fn(|| lists[index].pop()).count());

        churn();
        assert_eq!(take_cached(), MAX_CACHED_JSON_OBJECTS);
        churn();
        drop(CacheGuard);
        assert_eq!(take_cached(), 0);
        churn();
        assert_eq!(take_cached(), 0);
    }

    #[test]
    fn every_size_fits_its_class() {
        let mut sizes = [0; CLASS_COUNT];
        for size in 1..=2048 {
            let (index, bytes) = class(Layout::from_size_align(size, 8).unwrap()).unwrap();
            assert!(bytes >= size && bytes % ALIGN == 0, "{size}");
            assert!([0, bytes].contains(&std::mem::replace(&mut sizes[index], bytes)));
        }
        assert!(!sizes.contains(&0));
        assert_eq!(class(Layout::from_size_align(2049, 8).unwrap()), None);
        assert_eq!(class(Layout::from_size_align(64, 64).unwrap()), None);
    }

    #[test]
    fn random_operations_preserve_block_contents() {
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        let mut live_blocks: Vec<(*mut u8, Layout, u8)> = Vec::new();
        for iteration in 0..20_000_u32 {
            let size = rng.random_range(1..3000) >> rng.random_range(0..5) | 1;
            // SAFETY: each block is accessed only within its layout and freed once.
            unsafe {
                let (block, layout) = if live_blocks.len() < rng.random_range(1..400) {
                    let layout =
                        Layout::from_size_align(size, 1 << rng.random_range(0..7)).unwrap();
                    (Allocator.alloc(layout), layout)
                } else {
                    let (block, old, mark) =
                        live_blocks.swap_remove(rng.random_range(0..live_blocks.len()));
                    let marked = |block, size| {
                        let bytes = std::slice::from_raw_parts(block, size);
                        bytes.iter().all(|byte: &u8| *byte == mark)
                    };
                    assert!(marked(block, old.size()), "iteration {iteration}");
                    if rng.random() {
                        Allocator.dealloc(block, old);
                        continue;
                    }
                    let block = Allocator.realloc(block, old, size);
                    assert!(marked(block, size.min(old.size())), "iteration {iteration}");
                    (block, Layout::from_size_align(size, old.align()).unwrap())
                };
                assert_eq!(block.addr() % layout.align(), 0);
                block.write_bytes(iteration as u8, size);
                live_blocks.push((block, layout, iteration as u8));
            }
        }
    }
}
