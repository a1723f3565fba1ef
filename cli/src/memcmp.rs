//! Replaces glibc's `memcmp`, which orders all strings and storage keys. glibc's is tuned for long inputs, but a server
//! mostly compares the short keys of JSON objects, which usually differ in their first byte. Tests for equality call
//! `bcmp`, which stays glibc's.

use std::cmp::Ordering;
use std::ffi::{c_int, c_void};

/// # Safety
/// Both pointers must be valid for reading `length` bytes.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn memcmp(left: *const c_void, right: *const c_void, length: usize) -> c_int {
    // C callers pass null pointers for empty inputs.
    if length == 0 {
        return 0;
    }
    // SAFETY: the caller guarantees that both inputs have this length.
    let [left, right] =
        [left, right].map(|start| unsafe { std::slice::from_raw_parts(start.cast(), length) });
    compare(left, right) as c_int
}

/// Compares inputs of equal, non-zero length. It must not compare slices or arrays, because that would call `memcmp`.
fn compare(left: &[u8], right: &[u8]) -> Ordering {
    if left[0] != right[0] {
        return left[0].cmp(&right[0]);
    }

    let (left_words, left_rest) = left.as_chunks();
    let (right_words, right_rest) = right.as_chunks();
    for (left, right) in left_words.iter().zip(right_words) {
        let (left, right) = (u64::from_be_bytes(*left), u64::from_be_bytes(*right));
        if left != right {
            return left.cmp(&right);
        }
    }
    for (left, right) in left_rest.iter().zip(right_rest) {
        if left != right {
            return left.cmp(right);
        }
    }
    Ordering::Equal
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sign(left: &[u8], right: &[u8]) -> c_int {
        // The compiler would replace a direct call with its own implementation.
        let function = std::hint::black_box(memcmp as unsafe extern "C" fn(_, _, _) -> _);
        assert_eq!(left.len(), right.len());
        // SAFETY: both slices have this length.
        unsafe { function(left.as_ptr().cast(), right.as_ptr().cast(), left.len()) }
    }

    #[test]
    fn the_first_different_byte_decides_as_an_unsigned_number() {
        for length in 0..40 {
            let smaller = vec![0x7f; length];
            assert_eq!(sign(&smaller, &smaller.clone()), 0);
            for position in 0..length {
                let mut larger = smaller.clone();
                larger[position] = 0x80;
                larger[position + 1..].fill(0);
                assert_eq!(sign(&smaller, &larger), -1, "{larger:?}");
                assert_eq!(sign(&larger, &smaller), 1, "{larger:?}");
            }
        }
    }
}
