//! Where the proxy's memory comes from: mimalloc, behind a few blocks of each small size that a thread has just given back.
//!
//! A request takes some thirty blocks and returns them. mimalloc hands out all of a page before it reuses one, so each would be
//! cold; the block that was returned last is in the processor's cache still.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ptr::null_mut;

use mimalloc::MiMalloc;

/// Up to each of these sizes, blocks come in such steps. The last holds the state of a request.
const STEPS: [(usize, usize); 3] = [(256, 16), (1024, 64), (LARGEST, 256)];
const LARGEST: usize = 2048;
const SIZES: usize = 32;
/// Of every block that is kept.
const ALIGN: usize = 16;
/// What a thread keeps of one size: half a MiB of all, at worst.
const MAX_CACHED_BYTES: usize = 16 * 1024;

/// The proxy's allocator, and the servers'.
pub struct Allocator;

/// Blocks of one size; each begins with the address of the next.
struct FreeList {
    top: Cell<*mut u8>,
    bytes: Cell<usize>,
}

struct ThreadCache([FreeList; SIZES]);

thread_local! {
    static CACHE: ThreadCache = const {
        ThreadCache([const { FreeList { top: Cell::new(null_mut()), bytes: Cell::new(0) } }; SIZES])
    };
}

/// For each size, in units of [`ALIGN`] and rounded up: the stack that serves it, and its blocks' size.
static CLASSES: [(u16, u16); LARGEST / ALIGN + 1] = {
    let mut classes = [(0, ALIGN as u16); LARGEST / ALIGN + 1];
    let (mut units, mut stack, mut size, mut steps) = (1, 0, ALIGN, 0);
    while units < classes.len() {
        if units * ALIGN > size {
            steps += (size == STEPS[steps].0) as usize;
            (stack, size) = (stack + 1, size + STEPS[steps].1);
        }
        classes[units] = (stack, size as u16);
        units += 1;
    }
    classes
};

#[inline]
fn class(layout: Layout) -> Option<(usize, usize)> {
    let (stack, size) = CLASSES.get(layout.size().div_ceil(ALIGN))?;
    (layout.align() <= ALIGN).then_some((usize::from(*stack), usize::from(*size)))
}

/// What mimalloc is asked for: a block has the whole size of its class, whoever gets it first.
#[inline]
fn class_layout(layout: Layout) -> Layout {
    // SAFETY: the sizes of classes are small, and `ALIGN` is a power of two.
    class(layout).map_or(layout, |(_, size)| unsafe {
        Layout::from_size_align_unchecked(size, ALIGN)
    })
}

/// # Safety
/// As [`GlobalAlloc::alloc`]. Apart, so that taking a block that is kept saves no registers.
#[cold]
#[inline(never)]
unsafe fn alloc_uncached(layout: Layout) -> *mut u8 {
    // SAFETY: the caller's promise.
    unsafe { MiMalloc.alloc(class_layout(layout)) }
}

/// # Safety
/// As [`GlobalAlloc::dealloc`].
#[cold]
#[inline(never)]
unsafe fn dealloc_uncached(block: *mut u8, layout: Layout) {
    // SAFETY: the caller's promise.
    unsafe { MiMalloc.dealloc(block, class_layout(layout)) }
}

impl FreeList {
    #[inline]
    fn pop(&self, size: usize) -> Option<*mut u8> {
        let block = Some(self.top.get()).filter(|top| !top.is_null())?;
        // SAFETY: `push` has written the next address there, and nobody else has the block.
        self.top.set(unsafe { block.cast::<*mut u8>().read() });
        self.bytes.set(self.bytes.get().wrapping_sub(size));
        Some(block)
    }

    /// # Safety
    /// The block is of this stack's size, and nobody else's from now on.
    #[inline]
    unsafe fn push(&self, block: *mut u8, size: usize) -> bool {
        if self.bytes.get() >= MAX_CACHED_BYTES {
            return false;
        }
        // SAFETY: every class has room and alignment for an address.
        unsafe { block.cast::<*mut u8>().write(self.top.replace(block)) };
        self.bytes.set(self.bytes.get().wrapping_add(size));
        true
    }
}

/// Threads come and go with the pods that a node's proxy serves.
impl Drop for ThreadCache {
    fn drop(&mut self) {
        for stack in &self.0 {
            while let Some(block) = stack.pop(0) {
                // SAFETY: the block is mimalloc's, which knows its size by itself.
                unsafe { MiMalloc.dealloc(block, Layout::new::<u128>()) };
            }
        }
    }
}

// SAFETY: every block is mimalloc's and as large as its class; one that is kept is on one stack, and given out once.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let cached = class(layout)
            .and_then(|(stack, size)| CACHE.try_with(|cached| cached.0[stack].pop(size)).ok()?);
        // SAFETY: the caller's promise of a size above zero.
        cached.unwrap_or_else(|| unsafe { alloc_uncached(layout) })
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { MiMalloc.alloc_zeroed(class_layout(layout)) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let cached = class(layout).is_some_and(|(stack, size)| {
            // SAFETY: the caller gives up a block that we made for this layout.
            CACHE.try_with(|cached| unsafe { cached.0[stack].push(block, size) }) == Ok(true)
        });
        if !cached {
            // SAFETY: as above.
            unsafe { dealloc_uncached(block, layout) };
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller promises that this is a layout, and that the block is ours for the old one.
        unsafe {
            let wanted = Layout::from_size_align_unchecked(size, layout.align());
            match (class(layout), class(wanted)) {
                (None, None) => MiMalloc.realloc(block, layout, size),
                (old, new) if old == new => block,
                _ => {
                    let moved = self.alloc(wanted);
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
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    #[test]
    fn every_size_fits_its_class() {
        let mut sizes = [0; SIZES];
        for size in 1..=2048 {
            let (stack, bytes) = class(Layout::from_size_align(size, 8).unwrap()).unwrap();
            assert!(bytes >= size && bytes % ALIGN == 0, "{size}");
            assert!([0, bytes].contains(&std::mem::replace(&mut sizes[stack], bytes)));
        }
        assert!(!sizes.contains(&0));
        assert_eq!(class(Layout::from_size_align(2049, 8).unwrap()), None);
        assert_eq!(class(Layout::from_size_align(64, 64).unwrap()), None);
    }

    #[test]
    fn random_operations_preserve_block_contents() {
        let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
        let mut held: Vec<(*mut u8, Layout, u8)> = Vec::new();
        for iteration in 0..20_000_u32 {
            let size = rng.random_range(1..3000) >> rng.random_range(0..5) | 1;
            // SAFETY: each block is used within its layout, and given back once.
            unsafe {
                let (block, layout) = if held.len() < rng.random_range(1..400) {
                    let layout =
                        Layout::from_size_align(size, 1 << rng.random_range(0..7)).unwrap();
                    (Allocator.alloc(layout), layout)
                } else {
                    let (block, old, mark) = held.swap_remove(rng.random_range(0..held.len()));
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
                held.push((block, layout, iteration as u8));
            }
        }
    }
}
