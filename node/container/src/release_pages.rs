//! Reduces the process's RSS by releasing its resident code pages.

use std::ffi::{c_int, c_void};

use libc::{dl_phdr_info, size_t};

/// Releases the read-only pages of the binary and its shared libraries. Most of these pages are used only at startup,
/// but they would count towards RSS until the host comes under memory pressure. The pages stay in the page cache, so
/// any page that is needed again is faulted back in within microseconds.
pub fn release_code_pages() {
    // SAFETY: `unmap` has the required callback signature and ignores the data pointer.
    unsafe { libc::dl_iterate_phdr(Some(unmap), std::ptr::null_mut()) };
}

/// `dl_iterate_phdr` callback, invoked for each loaded object. No object is unloaded during the iteration.
unsafe extern "C" fn unmap(object: *mut dl_phdr_info, _: size_t, _: *mut c_void) -> c_int {
    // SAFETY: the dynamic loader passes a valid `dl_phdr_info` and program header table.
    let (base, segments) = unsafe {
        let object = &*object;
        let count = usize::from(object.dlpi_phnum);
        let segments = std::slice::from_raw_parts(object.dlpi_phdr, count);
        (object.dlpi_addr, segments)
    };
    let page = rustix::param::page_size() as u64;
    let read_only = segments
        .iter()
        .filter(|segment| segment.p_type == libc::PT_LOAD && segment.p_flags & libc::PF_W == 0);
    for segment in read_only {
        let start = (base + segment.p_vaddr) / page * page;
        let end = (base + segment.p_vaddr + segment.p_memsz) / page * page;
        let address = std::ptr::with_exposed_provenance_mut(start as usize);
        // SAFETY: these pages are file-backed and unmodified, so the next access reloads the same contents. A failed
        // call has no effect.
        unsafe { libc::madvise(address, (end - start) as usize, libc::MADV_DONTNEED) };
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the file-backed RSS in KiB, as reported by the kernel.
    fn mapped_kib() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("RssFile:"));
        let number = line.and_then(|line| line.split_whitespace().nth(1));
        number.and_then(|text| text.parse().ok()).unwrap()
    }

    #[test]
    fn releasing_code_pages_reduces_rss() {
        let text = std::hint::black_box("constants are in the program's file, too");
        let before = mapped_kib();
        release_code_pages();
        let after = mapped_kib();
        assert!(after < before, "{before} KiB before, {after} KiB after");
        assert_eq!(text.split(' ').count(), 7);
    }
}
