//! Entry point of the standalone proxy binary.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Disables transparent huge pages before the first allocation. With huge pages, the heap starts at 6 MiB, although the
/// proxy needs only 1 MiB.
extern "C" fn without_huge_pages() {
    trireme_proxy::without_huge_pages();
}

#[used]
#[unsafe(link_section = ".init_array")]
static EARLY: extern "C" fn() = without_huge_pages;

fn main() -> ExitCode {
    trireme_proxy::main_by_name(std::env::args())
}
