//! Validation of the OpenAPI `format` keyword, such as `date-time` or `ipv4`.

use std::net::{Ipv4Addr, Ipv6Addr};

use base64::Engine;

use crate::{name, time, uri};

/// The values of the `format` keyword that a CRD schema can use for strings. They are listed without dashes, so
/// `date-time` appears as `datetime`.
const STRING_FORMATS: [&str; 26] = [
    "bsonobjectid",
    "uri",
    "email",
    "hostname",
    "ipv4",
    "ipv6",
    "cidr",
    "mac",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
    "isbn",
    "isbn10",
    "isbn13",
    "creditcard",
    "ssn",
    "hexcolor",
    "rgbcolor",
    "byte",
    "password",
    "date",
    "duration",
    "datetime",
    "k8sshortname",
    "k8slongname",
];

/// Returns true if `format` is supported for the schema type `kind`.
pub fn is_known(kind: &str, format: &str) -> bool {
    match kind {
        "" | "string" => STRING_FORMATS.contains(&strip_dashes(format).as_str()),
        "integer" => matches!(format, "int32" | "int64"),
        "number" => matches!(format, "float" | "double"),
        _ => false,
    }
}

fn strip_dashes(format: &str) -> String {
    format.replace('-', "")
}

/// Returns true if a string has the given format. An unknown format accepts every string.
pub fn matches_format(format: &str, text: &str) -> bool {
    match strip_dashes(format).as_str() {
        "bsonobjectid" => text.len() == 24 && hexadecimal(text),
        "uri" => uri::parse_request_uri(text).is_ok(),
        "email" => email(text),
        "hostname" => hostname(text),
        "ipv4" => text.parse::<Ipv4Addr>().is_ok(),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => cidr(text),
        "mac" => mac(text),
        "uuid" => uuid(text, None),
        "uuid3" => uuid(text, Some('3')),
        "uuid4" => uuid(text, Some('4')),
        "uuid5" => uuid(text, Some('5')),
        "isbn" => isbn10(text) || isbn13(text),
        "isbn10" => isbn10(text),
        "isbn13" => isbn13(text),
        "creditcard" => credit_card(text),
        "ssn" => social_security(text),
        "hexcolor" => {
            let digits = text.strip_prefix('#').unwrap_or(text);
            matches!(digits.len(), 3 | 6) && hexadecimal(digits)
        }
        "rgbcolor" => color(text),
        "byte" => {
            let engine = &base64::engine::general_purpose::STANDARD;
            !text.is_empty() && engine.decode(text).is_ok()
        }
        "date" => time::date(text).is_some(),
        "duration" => time::duration(text).is_some(),
        "datetime" => time::date_time(text).is_some(),
        "k8sshortname" => name::label(text).is_empty(),
        "k8slongname" => name::subdomain(text).is_empty(),
        _ => true,
    }
}

fn hexadecimal(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn digits(text: &str) -> Vec<u32> {
    text.chars().filter_map(|ch| ch.to_digit(10)).collect()
}

/// Returns true for an email address, with or without a display name.
fn email(text: &str) -> bool {
    let address = match text.trim().strip_suffix('>') {
        Some(with_display_name) => match with_display_name.rsplit_once('<') {
            Some((_, address)) => address,
            None => return false,
        },
        None => text.trim(),
    };
    let Some((local, domain)) = address.rsplit_once('@') else {
        return false;
    };
    let plain = |ch: char| !ch.is_whitespace() && !"()<>[]:;@\\,\"".contains(ch);
    let dotted = |part: &str| {
        let mut atoms = part.split('.');
        atoms.all(|atom| !atom.is_empty() && atom.chars().all(plain))
    };
    dotted(local) && (dotted(domain) || domain.starts_with('[') && domain.ends_with(']'))
}

fn hostname(text: &str) -> bool {
    let part = |part: &str| {
        let letters = |ch: char| ch.is_alphanumeric() || ch == '-';
        (1..=63).contains(&part.len())
            && part.chars().all(letters)
            && !part.starts_with('-')
            && !part.ends_with('-')
    };
    let is_valid = text.len() <= 255 && text.split('.').all(part);
    // The top-level domain of a name with several labels must be alphabetic.
    let last = text.rsplit_once('.').map(|(_, last)| last);
    is_valid && last.is_none_or(|last| last.len() > 1 && last.chars().all(char::is_alphabetic))
}

fn cidr(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else {
        return false;
    };
    let digits = !bits.is_empty() && bits.bytes().all(|byte| byte.is_ascii_digit());
    let bits: u32 = bits.parse().unwrap_or(u32::MAX);
    digits
        && (address.parse::<Ipv4Addr>().is_ok() && bits <= 32
            || address.parse::<Ipv6Addr>().is_ok() && bits <= 128)
}

/// Returns true for a MAC address of 6, 8 or 20 bytes. It can be written as pairs of hex digits separated by colons or
/// dashes, or as groups of four hex digits separated by dots.
fn mac(text: &str) -> bool {
    let (separator, size) = match (text.as_bytes().get(2), text.as_bytes().get(4)) {
        (Some(b':'), _) => (':', 2),
        (Some(b'-'), _) => ('-', 2),
        (_, Some(b'.')) => ('.', 4),
        _ => return false,
    };
    let parts: Vec<&str> = text.split(separator).collect();
    let bytes = parts.len() * size / 2;
    let is_valid = |part: &&str| part.len() == size && hexadecimal(part);
    matches!(bytes, 6 | 8 | 20) && parts.iter().all(is_valid)
}

/// Returns true for a UUID: groups of 8, 4, 4, 4 and 12 hex digits, with or without dashes.
fn uuid(text: &str, version: Option<char>) -> bool {
    let mut rest = text;
    for (index, length) in [8, 4, 4, 4, 12].into_iter().enumerate() {
        if index > 0 {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
        let Some((group, after)) = rest.split_at_checked(length) else {
            return false;
        };
        let first = group.chars().next();
        let variant = || first.is_some_and(|first| "89abAB".contains(first));
        let fits = match (index, version) {
            (2, Some(_)) => first == version,
            (3, Some('4' | '5')) => variant(),
            _ => true,
        };
        if !fits || !hexadecimal(group) {
            return false;
        }
        rest = after;
    }
    rest.is_empty()
}

fn normalize_isbn(text: &str) -> String {
    let is_significant = |ch: &char| !ch.is_whitespace() && *ch != '-';
    text.chars().filter(is_significant).collect()
}

fn isbn10(text: &str) -> bool {
    let text = normalize_isbn(text);
    let Some((body, last)) = text.split_at_checked(9) else {
        return false;
    };
    let check = match last {
        "X" => 10,
        _ => match last.parse::<u32>() {
            Ok(check) if last.len() == 1 => check,
            _ => return false,
        },
    };
    let body = digits(body);
    let sum: u32 = (1..).zip(&body).map(|(weight, digit)| weight * digit).sum();
    body.len() == 9 && (sum + 10 * check).is_multiple_of(11)
}

fn isbn13(text: &str) -> bool {
    let text = normalize_isbn(text);
    let found = digits(&text);
    let weighted = |(index, digit): (usize, &u32)| if index % 2 == 0 { *digit } else { 3 * digit };
    let sum: u32 = found.iter().enumerate().map(weighted).sum();
    text.len() == 13 && found.len() == 13 && sum.is_multiple_of(10)
}

/// Returns true for a card number with a known issuer prefix and length and a valid Luhn checksum.
fn credit_card(text: &str) -> bool {
    let found = digits(text);
    let number: String = found.iter().map(u32::to_string).collect();
    let starts = |all: &[&str]| all.iter().any(|start| number.starts_with(start));
    let has_known_issuer = match number.len() {
        13 => starts(&["4"]),
        14 => starts(&["300", "301", "302", "303", "304", "305", "36", "38"]),
        15 => starts(&["34", "37", "2131", "1800"]),
        16 => starts(&["4", "51", "52", "53", "54", "55", "6011", "65", "35"]),
        _ => false,
    };
    let doubled = |(index, digit): (usize, &u32)| match (index % 2, *digit) {
        (0, digit) => digit,
        (_, digit) if digit > 4 => 2 * digit - 9,
        (_, digit) => 2 * digit,
    };
    let sum: u32 = found.iter().rev().enumerate().map(doubled).sum();
    has_known_issuer && sum.is_multiple_of(10)
}

/// Returns true for a US social security number such as `123-45-6789`, separated by dashes or spaces.
fn social_security(text: &str) -> bool {
    text.len() == 11
        && text.chars().enumerate().all(|(index, ch)| match index {
            3 | 6 => matches!(ch, '-' | ' '),
            _ => ch.is_ascii_digit(),
        })
}

/// Returns true for an RGB color such as `rgb(0, 100, 255)`.
fn color(text: &str) -> bool {
    let inner = text
        .strip_prefix("rgb(")
        .and_then(|rest| rest.strip_suffix(')'));
    let Some(inner) = inner else {
        return false;
    };
    let parts: Vec<&str> = inner.split(',').map(str::trim).collect();
    let byte = |part: &&str| {
        part.parse::<u8>()
            .is_ok_and(|byte| byte.to_string() == **part)
    };
    parts.len() == 3 && parts.iter().all(byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_validated_against_formats() {
        for (format, valid, invalid) in [
            ("date-time", "2026-01-02T03:04:05Z", "2026-01-02"),
            ("date", "2026-01-02", "2026-02-30"),
            ("duration", "1h30m", "soon"),
            ("ipv4", "10.0.0.1", "10.0.0.256"),
            ("ipv6", "fd00::1", "10.0.0.1"),
            ("cidr", "10.0.0.0/8", "10.0.0.0/33"),
            ("mac", "00:1a:2b:3c:4d:5e", "00:1a:2b"),
            ("uuid", "A1B2C3D4-0000-4000-8000-000000000000", "a1b2"),
            (
                "uuid4",
                "a1b2c3d400004000a000000000000000",
                "a1b2c3d4-0000-3000-a000-000000000000",
            ),
            ("uri", "https://example.com/a", "a b"),
            ("email", "Ann <ann@example.com>", "ann.example.com"),
            ("hostname", "db-1.example.com", "-db"),
            ("byte", "aGk=", "a?"),
            ("isbn", "978-0321751041", "978-0321751042"),
            ("isbn10", "0321751043", "0321751044"),
            ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
            ("ssn", "111-11-1111", "11-111-1111"),
            ("hexcolor", "#fFf", "#ffff"),
            ("rgbcolor", "rgb(1, 2, 255)", "rgb(1, 2, 256)"),
            ("k8s-short-name", "a-b", "a.b"),
            ("k8s-long-name", "a.b", "A.b"),
        ] {
            assert!(is_known("string", format), "{format}");
            assert!(matches_format(format, valid), "{format} {valid}");
            assert!(!matches_format(format, invalid), "{format} {invalid}");
        }
        assert!(matches_format("something-else", "x"));
        assert!(is_known("integer", "int32") && !is_known("string", "int32"));
    }
}
