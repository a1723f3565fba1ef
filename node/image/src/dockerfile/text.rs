//! Decodes Dockerfile text, handling byte order marks, UTF-16, and CRLF or CR line endings.

use super::error::{DecodeError, DockerfileError};

/// Maximum size of a Dockerfile.
const MAX_BYTES: usize = 4 * 1024 * 1024;

/// Decodes the bytes and normalizes line endings to LF.
pub(super) fn decode(bytes: &[u8]) -> Result<String, DockerfileError> {
    if bytes.len() > MAX_BYTES {
        return Err(DockerfileError::new(
            1,
            DecodeError::TooLarge {
                bytes: bytes.len(),
                limit: MAX_BYTES,
            },
        ));
    }

    let text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err(DockerfileError::new(1, DecodeError::Utf32));
        }
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest)?,
        // The file has no byte order mark. A zero byte after or before its first ASCII character indicates
        // little-endian or big-endian UTF-16, respectively.
        [letter, 0, ..] if *letter != 0 => decode_utf16(bytes, u16::from_le_bytes)?,
        [0, letter, ..] if *letter != 0 => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };

    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    match text.lines().position(|line| line.contains('\0')) {
        Some(index) => Err(DockerfileError::new(index + 1, DecodeError::NulByte)),
        None => Ok(text),
    }
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, DockerfileError> {
    let units = bytes.chunks(2).map(|pair| match pair {
        [one, other] => unit([*one, *other]),
        // A leftover byte at the end of the file is not a complete UTF-16 code unit. Map it to an unpaired surrogate,
        // so that decoding fails.
        _ => 0xd800,
    });
    let mut text = String::new();
    for character in char::decode_utf16(units) {
        let Ok(character) = character else {
            return Err(DockerfileError::new(
                text.matches('\n').count() + 1,
                DecodeError::InvalidUtf16,
            ));
        };
        text.push(character);
    }
    Ok(text)
}

/// Decodes a Dockerfile as UTF-8. Invalid bytes are rejected, except in the Dockerfile's comment lines, where they are
/// harmless.
fn decode_utf8(bytes: &[u8]) -> Result<String, DockerfileError> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Ok(text.to_owned());
    }
    let mut text = String::with_capacity(bytes.len());
    for (index, line) in bytes.split_inclusive(|byte| *byte == b'\n').enumerate() {
        match std::str::from_utf8(line) {
            Ok(line) => text.push_str(line),
            Err(_) if line.trim_ascii_start().starts_with(b"#") => {
                text.push_str(&String::from_utf8_lossy(line));
            }
            Err(error) => {
                let byte = line.get(error.valid_up_to()).copied().unwrap_or_default();
                return Err(DockerfileError::new(
                    index + 1,
                    DecodeError::InvalidUtf8 { byte },
                ));
            }
        }
    }
    Ok(text)
}
