//! Decodes a configuration file as editors save it: UTF-8 or UTF-16, with comments in any legacy encoding.

use anyhow::{Context, Result, bail, ensure};

const BYTE_ORDER_MARK: char = '\u{feff}';

pub fn decode(bytes: &[u8]) -> Result<String> {
    let text = match bytes {
        [0xff, 0xfe, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };
    Ok(text.trim_start_matches(BYTE_ORDER_MARK).to_owned())
}

fn decode_utf16(bytes: &[u8], to_unit: fn([u8; 2]) -> u16) -> Result<String> {
    let (pairs, rest) = bytes.as_chunks();
    ensure!(rest.is_empty(), "the UTF-16 file is truncated");
    let units: Vec<u16> = pairs.iter().copied().map(to_unit).collect();
    String::from_utf16(&units).context("the file is not valid UTF-16")
}

/// Drops a comment that is not UTF-8. Anywhere else the encoding would have to be guessed, so that is an error.
fn decode_utf8(bytes: &[u8]) -> Result<String> {
    let mut text = String::with_capacity(bytes.len());
    for (index, line) in bytes.split_inclusive(|byte| *byte == b'\n').enumerate() {
        let Some(start) = line.utf8_chunks().next() else {
            continue;
        };
        text.push_str(start.valid());
        if start.invalid().is_empty() {
            continue;
        }
        if !ends_in_comment(start.valid()) {
            bail!(
                "line {} is not valid UTF-8; save the file as UTF-8",
                index + 1
            );
        }
        text.push('\n');
    }
    Ok(text)
}

/// Returns true if the start of a line has a `#` that follows white space and is not within quotes.
fn ends_in_comment(start: &str) -> bool {
    let mut quote = None;
    let mut previous = ' ';
    for letter in start.chars() {
        match (quote, letter) {
            (None, '#') if previous.is_whitespace() || previous == BYTE_ORDER_MARK => return true,
            (None, '"' | '\'') => quote = Some(letter),
            (Some(open), _) if letter == open && previous != '\\' => quote = None,
            _ => {}
        }
        previous = letter;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_comments_may_have_a_legacy_encoding() {
        let text = decode(b"# Z\xfcrich\r\nname: \"a\" # caf\xe9\nzone: b").unwrap();
        assert_eq!(text, "# Z\nname: \"a\" # caf\nzone: b");

        for value in [&b"Z\xfcrich"[..], b"\"a # \xfc\"", b"a#\xfc"] {
            let error = decode(&[b"name: a\nzone: ", value].concat()).unwrap_err();
            assert!(error.to_string().starts_with("line 2 "), "{error}");
        }
    }

    #[test]
    fn utf16_is_read_in_both_byte_orders() {
        for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes: Vec<u8> = "\u{feff}zone: é"
                .encode_utf16()
                .flat_map(to_bytes)
                .collect();
            assert_eq!(decode(&bytes).unwrap(), "zone: é");
        }
    }
}
