//! The few DER operations that the `rcgen` crate lacks.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rcgen::SigningKey;

pub const INTEGER: u8 = 0x02;
pub const BIT_STRING: u8 = 0x03;
pub const OCTET_STRING: u8 = 0x04;
pub const OBJECT_IDENTIFIER: u8 = 0x06;
pub const UTF8_STRING: u8 = 0x0c;
pub const SEQUENCE: u8 = 0x30;
pub const SET: u8 = 0x31;

/// The bytes that one line of PEM encodes.
const LINE_BYTES: usize = 48;

pub fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let mut der = vec![tag];
    match u8::try_from(content.len()) {
        Ok(short) if short < 0x80 => der.push(short),
        _ => {
            let length = content.len().to_be_bytes();
            let zeros = length.iter().take_while(|byte| **byte == 0).count();
            der.push(0x80 | (length.len() - zeros) as u8);
            der.extend_from_slice(&length[zeros..]);
        }
    }
    der.extend(content);
    der
}

/// Returns the header length and content length of the first DER element.
fn sizes(der: &[u8]) -> Option<(usize, usize)> {
    let first = usize::from(*der.get(1)?);
    if first < 0x80 {
        return Some((2, first));
    }
    let header = 2 + (first & 0x7f);
    let length = der.get(2..header)?;
    let length = length.iter().try_fold(0_usize, |length, byte| {
        length.checked_mul(256)?.checked_add(usize::from(*byte))
    });
    Some((header, length?))
}

/// Splits a DER sequence into its elements, including their headers.
pub fn elements(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let (header, length) = sizes(sequence)?;
    let mut rest = sequence.get(header..header.checked_add(length)?)?;
    let mut found = Vec::new();
    while !rest.is_empty() {
        let (header, length) = sizes(rest)?;
        let (one, others) = rest.split_at_checked(header.checked_add(length)?)?;
        found.push(one);
        rest = others;
    }
    Some(found)
}

/// Returns an element without its header.
pub fn content(element: &[u8]) -> Option<&[u8]> {
    element.get(sizes(element)?.0..)
}

/// Encodes whole bytes as a bit string, which starts with the number of unused bits in its last byte.
pub fn bit_string(bytes: &[u8]) -> Vec<u8> {
    element(BIT_STRING, &[&[0], bytes])
}

/// Replaces fields in the signed part of a certificate or a CSR, each given by its index. Signs the result again if it
/// has changed.
pub fn with_fields(
    signed: &[u8],
    fields: &[(usize, &[u8])],
    key: &impl SigningKey,
) -> Result<Vec<u8>, rcgen::Error> {
    let broken = || rcgen::Error::CouldNotParseCertificate;
    let parts = elements(signed).ok_or_else(broken)?;
    let [original, algorithm, _] = parts.as_slice() else {
        return Err(broken());
    };

    let mut all = elements(original).ok_or_else(broken)?;
    for (index, value) in fields {
        *all.get_mut(*index).ok_or_else(broken)? = value;
    }
    let changed = element(SEQUENCE, &all);
    if changed == *original {
        return Ok(signed.to_vec());
    }
    let signature = bit_string(&key.sign(&changed)?);
    Ok(element(SEQUENCE, &[&changed, algorithm, &signature]))
}

pub fn pem(label: &str, der: &[u8]) -> String {
    let lines = der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line));
    let lines = lines.collect::<Vec<_>>().join("\n");
    format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n")
}
