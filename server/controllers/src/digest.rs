//! Stable hashing and seeded randomness: FNV-1a for stored values (`pod-template-hash` must not change between
//! releases), and SplitMix64 for tie-breaking and name suffixes.

/// Returns the 64-bit FNV-1a hash.
pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325u64;
    for byte in bytes {
        hash ^= u64::from(*byte);
        hash = hash.wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash
}

/// Runs one step of SplitMix64, which returns a well-mixed function of its input.
pub fn mix(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The Kubernetes alphabet for generated names. It omits vowels, to avoid forming words, and digits that look like
/// letters.
const NAME_ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Returns five pseudo-random characters of the name alphabet, derived from `seed`.
pub(crate) fn name_suffix(seed: u64) -> String {
    // Derive all five characters from a single call to `mix`. Callers use `mix` to advance the seed between names, so
    // calling `mix` once per character would make each suffix equal to the previous suffix shifted by one character.
    let mut state = mix(seed);
    let mut suffix = String::with_capacity(5);
    for _ in 0..5 {
        suffix.push(char::from(NAME_ALPHABET[(state % 27) as usize]));
        state /= 27;
    }
    suffix
}

/// Encodes a hash for use in a name, as Kubernetes does: each decimal digit is mapped into the name alphabet, which has
/// no vowels or look-alike characters.
pub(crate) fn encode_safe(hash: u64) -> String {
    (hash % 10_000_000_000)
        .to_string()
        .bytes()
        .map(|digit| char::from(NAME_ALPHABET[usize::from(digit) % 27]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_hash_is_stable() {
        // These hashes determine `pod-template-hash`, so changing them would trigger a rollout of every Deployment in
        // every cluster.
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(encode_safe(1_234_567_890), "56789bcdf4");
    }

    #[test]
    fn suffixes_are_valid_name_parts_and_spread() {
        let suffixes: std::collections::BTreeSet<String> = (0..1000).map(name_suffix).collect();
        assert!(suffixes.len() > 990);
        assert!(suffixes.iter().all(|s| s.len() == 5));
    }

    #[test]
    fn consecutive_suffixes_are_not_shifted_copies() {
        let moved = (0..100)
            .filter(|seed| name_suffix(*seed)[1..] == name_suffix(mix(*seed))[..4])
            .count();
        assert_eq!(moved, 0);
    }
}
