//! Finds the end of a JSON object or list.
//!
//! Stored objects consist of short tokens, so a loop over the tokens spends its time on mispredicted branches. This module
//! handles 64 bytes at a time, as masks with one bit for each byte. The method is from Langdale and Lemire, "Parsing
//! Gigabytes of JSON per Second" (2019).

const BLOCK_BYTES: usize = 64;

/// Returns the length of the object or list at the start of `json`.
pub(super) fn length(json: &[u8]) -> Option<usize> {
    // `find_end` ignores empty containers, so it would miss the end of this one.
    if let [_, b'}' | b']', ..] = json {
        return Some(2);
    }

    let (blocks, rest) = json.as_chunks::<BLOCK_BYTES>();
    let mut state = State::default();
    for (index, block) in blocks.iter().enumerate() {
        if let Some(length) = state.find_end(block) {
            return Some(index * BLOCK_BYTES + length);
        }
    }

    let mut padded = [b' '; BLOCK_BYTES];
    padded[..rest.len()].copy_from_slice(rest);
    Some(blocks.len() * BLOCK_BYTES + state.find_end(&padded)?)
}

/// The state at the start of a block.
#[derive(Default)]
struct State {
    depth: u32,
    is_in_string: bool,
    is_escaped: bool,
}

impl State {
    /// Returns the number of bytes up to the end of the container, if that is in this block.
    fn find_end(&mut self, block: &[u8; BLOCK_BYTES]) -> Option<usize> {
        let escaped = self.escaped_bytes(mask(block, |byte| byte == b'\\'));
        let strings = self.string_bytes(mask(block, |byte| byte == b'"') & !escaped);
        let opening = mask(block, |byte| matches!(byte, b'{' | b'[')) & !strings;
        let closing = mask(block, |byte| matches!(byte, b'}' | b']')) & !strings;

        // Most brackets in `managedFields` belong to empty objects, which do not change the depth.
        let empty = opening & (closing >> 1);
        let mut brackets = (opening | closing) & !(empty | empty << 1);
        while brackets != 0 {
            let position = brackets.trailing_zeros();
            let is_opening = opening & (1 << position) != 0;
            self.depth = self.depth + 2 * u32::from(is_opening) - 1;
            if self.depth == 0 {
                return Some(position as usize + 1);
            }
            brackets &= brackets - 1;
        }
        None
    }

    /// Returns the bytes that follow a backslash which is not itself escaped.
    fn escaped_bytes(&mut self, backslashes: u64) -> u64 {
        let mut escaped = u64::from(std::mem::take(&mut self.is_escaped));
        let mut remaining = backslashes & !escaped;
        while remaining != 0 {
            let backslash = 1 << remaining.trailing_zeros();
            let next: u64 = backslash << 1;
            self.is_escaped = next == 0;
            escaped |= next;
            remaining &= !(backslash | next);
        }
        escaped
    }

    /// Returns the bytes that follow an odd number of quotes.
    fn string_bytes(&mut self, quotes: u64) -> u64 {
        let mut strings = quotes ^ u64::from(self.is_in_string);
        for shift in [1, 2, 4, 8, 16, 32] {
            strings ^= strings << shift;
        }
        self.is_in_string = strings >> 63 == 1;
        strings
    }
}

/// Returns one bit for each byte that matches.
fn mask(block: &[u8; BLOCK_BYTES], is_match: impl Fn(u8) -> bool) -> u64 {
    /// Multiplying by this moves the lowest bit of each of eight bytes into the highest byte.
    const GATHER: u64 = 0x0102_0408_1020_4080;

    let flags = block.map(|byte| u8::from(is_match(byte)));
    let mut mask = 0;
    for (index, flags) in flags.as_chunks().0.iter().enumerate() {
        let bits = u64::from_le_bytes(*flags).wrapping_mul(GATHER) >> 56;
        mask |= bits << (8 * index);
    }
    mask
}
