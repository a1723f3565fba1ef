//! Memory that the program itself takes.

use std::ffi::{c_int, c_void};

use libc::{dl_phdr_info, size_t};

/// Lets go of the parts of the program and its libraries that nobody is using. Most of them served the start, and would count
/// as this process's until the machine runs short. They stay in the system's cache of files, from where whatever is needed
/// again is mapped in microseconds.
pub fn release_code_pages() {
    // SAFETY: `unmap` is such a function as is asked for, and needs no data.
    unsafe { libc::dl_iterate_phdr(Some(unmap), std::ptr::null_mut()) };
}

/// The loader calls this with each loaded object, and unloads none meanwhile.
unsafe extern "C" fn unmap(object: *mut dl_phdr_info, _: size_t, _: *mut c_void) -> c_int {
    // SAFETY: the loader describes the object as it is.
    let (base, segments) = unsafe {
        let object = &*object;
        let count = usize::from(object.dlpi_phnum);
        let segments = std::slice::from_raw_parts(object.dlpi_phdr, count);
        (object.dlpi_addr, segments)
    };
    // SAFETY: only asks.
    let page = u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096);
    let read_only = segments
        .iter()
        .filter(|segment| segment.p_type == libc::PT_LOAD && segment.p_flags & libc::PF_W == 0);
    for segment in read_only {
        let begin = (base + segment.p_vaddr) / page * page;
        let end = (base + segment.p_vaddr + segment.p_memsz) / page * page;
        let address = std::ptr::with_exposed_provenance_mut(begin as usize);
        // SAFETY: nobody has written to these pages, so whoever reads them next finds them as they were, in the file. A
        // refusal changes nothing.
        unsafe { libc::madvise(address, (end - begin) as usize, libc::MADV_DONTNEED) };
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pages of files, from the kernel's own count.
    fn mapped_kib() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("RssFile:"));
        let number = line.and_then(|line| line.split_whitespace().nth(1));
        number.and_then(|it| it.parse().ok()).unwrap()
    }

    #[test]
    fn releasing_code_pages_reduces_rss() {
        let words = std::hint::black_box("constants are in the program's file, too");
        let before = mapped_kib();
        release_code_pages();
        let after = mapped_kib();
        assert!(after < before, "{before} KiB before, {after} KiB after");
        assert_eq!(words.split(' ').count(), 7);
    }
}
