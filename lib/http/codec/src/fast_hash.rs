//! Fast hashing for keys that are not attacker-controlled, such as counters, addresses and enum values. It is several
//! times cheaper than a hash function that resists HashDoS.

use std::hash::{BuildHasherDefault, Hasher};

/// A multiplicative hasher for integer keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct FastHasher(u64);

/// Builds [`FastHasher`]s. Hashes are the same in every run.
pub type FastHashBuilder = BuildHasherDefault<FastHasher>;

impl Hasher for FastHasher {
    #[inline]
    fn finish(&self) -> u64 {
        // Only the upper bits of the state depend on all input bits. Hash tables use both the upper and the lower bits,
        // so XOR the upper half into the lower half.
        self.0 ^ (self.0 >> 32)
    }

    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    #[inline]
    fn write_u8(&mut self, number: u8) {
        self.write_u64(u64::from(number));
    }

    #[inline]
    fn write_u16(&mut self, number: u16) {
        self.write_u64(u64::from(number));
    }

    #[inline]
    fn write_u32(&mut self, number: u32) {
        self.write_u64(u64::from(number));
    }

    #[inline]
    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0.rotate_left(5) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    #[inline]
    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }

    #[inline]
    fn write_isize(&mut self, number: isize) {
        self.write_u64(number.cast_unsigned() as u64);
    }
}
