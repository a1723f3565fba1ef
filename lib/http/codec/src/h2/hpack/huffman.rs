//! HPACK Huffman coding (RFC 7541, Appendix B). The code is canonical, so it is fully determined by its code lengths.

/// Code length in bits for each byte value. The last entry is EOS, which must not occur in a string.
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28,
    28, // Code lengths of bytes 0 to 15.
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28,
    28, // Code lengths of bytes 16 to 31.
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, // Code lengths of bytes 32 to 47.
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, // Code lengths of bytes 48 to 63.
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, // Code lengths of bytes 64 to 79.
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, // Code lengths of bytes 80 to 95.
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, // Code lengths of bytes 96 to 111.
    6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, // Code lengths of bytes 112 to 127.
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24,
    23, // Code lengths of bytes 128 to 143.
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23,
    24, // Code lengths of bytes 144 to 159.
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23,
    23, // Code lengths of bytes 160 to 175.
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22,
    23, // Code lengths of bytes 176 to 191.
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24,
    25, // Code lengths of bytes 192 to 207.
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27,
    27, // Code lengths of bytes 208 to 223.
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26,
    23, // Code lengths of bytes 224 to 239.
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27,
    26, // Code lengths of bytes 240 to 255.
    30,
];

const LONGEST: usize = 30;
const EOS: u16 = 256;

struct Tables {
    /// The code of each symbol, right-aligned.
    codes: [u32; 257],
    /// Lookup table indexed by the next eight bits: the symbol and its code length, or length 0 if the code is longer
    /// than eight bits.
    short: [(u8, u8); 256],
    /// Three arrays for decoding long Huffman codes, all indexed by code length. `first` holds the first code of each
    /// length. `count` holds the number of codes of that length. `start` holds the index in `order` of the first symbol
    /// with that length.
    first: [u32; LONGEST + 1],
    count: [u32; LONGEST + 1],
    start: [u16; LONGEST + 1],
    /// Symbols sorted by code.
    order: [u16; 257],
}

#[allow(clippy::cast_possible_truncation)]
const fn tables() -> Tables {
    let mut tables = Tables {
        codes: [0; 257],
        short: [(0, 0); 256],
        first: [0; LONGEST + 1],
        count: [0; LONGEST + 1],
        start: [0; LONGEST + 1],
        order: [0; 257],
    };
    let mut code = 0_u32;
    let mut placed = 0;
    let mut length = 1;
    while length <= LONGEST {
        tables.first[length] = code;
        tables.start[length] = placed as u16;
        let mut octet = 0;
        while octet < 257 {
            if LENGTHS[octet] as usize == length {
                tables.codes[octet] = code;
                tables.order[placed] = octet as u16;
                if length <= 8 {
                    let spare = 8 - length;
                    let mut at = (code as usize) << spare;
                    let end = at + (1 << spare);
                    while at < end {
                        tables.short[at] = (octet as u8, length as u8);
                        at += 1;
                    }
                }
                tables.count[length] += 1;
                placed += 1;
                code += 1;
            }
            octet += 1;
        }
        code <<= 1;
        length += 1;
    }

    // Check at compile time that the code lengths form a complete prefix code, in which every bit pattern decodes to a
    // symbol.
    assert!(
        code as u64 == 1 << (LONGEST + 1),
        "the Huffman code is incomplete"
    );
    tables
}

static TABLES: Tables = tables();

/// Decodes a string and appends it to `out`. Returns `None` if the encoding is invalid.
#[must_use]
pub fn decode(input: &[u8], out: &mut Vec<u8>) -> Option<()> {
    // No code is shorter than five bits, which bounds the decoded length.
    out.reserve(input.len() * 8 / 5);
    let mut rest = input;
    // Unconsumed bits, left-aligned, and their count.
    let mut window = 0_u64;
    let mut bits = 0_u32;
    loop {
        if bits <= 32 {
            if let Some((word, after)) = rest.split_first_chunk() {
                window |= u64::from(u32::from_be_bytes(*word)) << (32 - bits);
                bits += 32;
                rest = after;
            } else {
                for byte in std::mem::take(&mut rest) {
                    window |= u64::from(*byte) << (56 - bits);
                    bits += 8;
                }
            }
        }

        let (octet, length) = TABLES.short[(window >> 56) as usize];
        let (octet, length) = if length > 0 {
            (octet, u32::from(length))
        } else {
            match long(window) {
                Some((octet, length)) if length <= bits => (u8::try_from(octet).ok()?, length),
                _ => return padding(window, bits),
            }
        };
        if length > bits {
            return padding(window, bits);
        }

        out.push(octet);
        window <<= length;
        bits -= length;
    }
}

/// Checks that the remaining bits are valid padding: fewer than eight, all ones (RFC 7541 §5.2).
fn padding(window: u64, bits: u32) -> Option<()> {
    (bits < 8 && window.leading_ones() == bits).then_some(())
}

/// Decodes a code longer than eight bits.
fn long(window: u64) -> Option<(u16, u32)> {
    for length in 9..=LONGEST {
        let code = u32::try_from(window >> (64 - length)).ok()?;
        let at = code.wrapping_sub(TABLES.first[length]);
        if at < TABLES.count[length] {
            let index = usize::from(TABLES.start[length]) + usize::try_from(at).ok()?;
            let octet = TABLES.order[index];
            return (octet != EOS).then_some((octet, u32::try_from(length).ok()?));
        }
    }
    None
}

/// Returns the encoded length of a string in bytes.
#[must_use]
pub fn encoded_bytes(input: &[u8]) -> usize {
    let bits: usize = input
        .iter()
        .map(|octet| usize::from(LENGTHS[usize::from(*octet)]))
        .sum();
    bits.div_ceil(8)
}

/// Encodes a string and appends it to `out`.
pub fn encode(input: &[u8], out: &mut Vec<u8>) {
    let mut window = 0_u64;
    let mut bits = 0;
    for octet in input {
        let length = LENGTHS[usize::from(*octet)];
        window = (window << length) | u64::from(TABLES.codes[usize::from(*octet)]);
        bits += length;
        while bits >= 8 {
            bits -= 8;
            out.push(((window >> bits) & 0xff) as u8);
        }
    }
    if bits > 0 {
        let padding = 8 - bits;
        let last = (window << padding) | ((1 << padding) - 1);
        out.push((last & 0xff) as u8);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc_examples() {
        let cases: [(&[u8], &[u8]); 3] = [
            (
                b"www.example.com",
                &[
                    0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff,
                ],
            ),
            (b"no-cache", &[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf]),
            (b"302", &[0x64, 0x02]),
        ];
        for (plain, encoded) in cases {
            let mut out = Vec::new();
            encode(plain, &mut out);
            assert_eq!(out, encoded);
            assert_eq!(encoded_bytes(plain), encoded.len());
            let mut decoded = Vec::new();
            assert_eq!(decode(encoded, &mut decoded), Some(()));
            assert_eq!(decoded, plain);
        }
    }

    #[test]
    fn all_bytes_round_trip() {
        let all: Vec<u8> = (0..=255).collect();
        let mut encoded = Vec::new();
        let mut decoded = Vec::new();
        encode(&all, &mut encoded);
        assert_eq!(decode(&encoded, &mut decoded), Some(()));
        assert_eq!(decoded, all);
    }

    #[test]
    fn rejects_invalid_encodings() {
        let mut out = Vec::new();
        // Four invalid inputs: EOS inside a string, a full byte of padding, padding that consists of zero bits, and a
        // truncated code.
        for input in [
            &[0xff, 0xff, 0xff, 0xff][..],
            &[0x64, 0x02, 0xff],
            &[0x00],
            &[0xff, 0xc0],
        ] {
            out.clear();
            assert_eq!(decode(input, &mut out), None, "{input:x?} {out:x?}");
        }
    }
}
