//! Splits the JSON of a stored object into its members, without decoding them.
//!
//! The input must be valid JSON. The methods return `None` if it has whitespace, which this crate never stores.

use memchr::memchr2;

/// The JSON that has not been read yet.
pub(super) struct Scanner<'a>(&'a [u8]);

impl<'a> Scanner<'a> {
    pub fn new(json: &'a [u8]) -> Scanner<'a> {
        Scanner(json)
    }

    /// Returns the JSON of the next value.
    pub fn value(&mut self) -> Option<&'a [u8]> {
        self.0.split_off(..value_length(self.0)?)
    }

    /// Reads an object. `read_member` receives each name, and must read the member's value.
    pub fn object(
        &mut self,
        mut read_member: impl FnMut(&'a [u8], &mut Self) -> Option<()>,
    ) -> Option<()> {
        self.sequence(b"{", b"}", |scanner| {
            let name = unquote(scanner.value()?)?;
            scanner.expect(b":")?;
            read_member(name, scanner)
        })
    }

    /// Reads a list. `read_item` must read one value.
    pub fn list(&mut self, read_item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.sequence(b"[", b"]", read_item)
    }

    fn sequence(
        &mut self,
        open: &[u8],
        close: &[u8],
        mut read_element: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.expect(open)?;
        if !self.0.starts_with(close) {
            read_element(self)?;
            while self.expect(b",").is_some() {
                read_element(self)?;
            }
        }
        self.expect(close)
    }

    fn expect(&mut self, token: &[u8]) -> Option<()> {
        self.0 = self.0.strip_prefix(token)?;
        Some(())
    }
}

/// Returns the text between the quotes of a JSON string, with its escape sequences.
pub(super) fn unquote(json: &[u8]) -> Option<&[u8]> {
    json.strip_circumfix(b"\"", b"\"")
}

fn value_length(json: &[u8]) -> Option<usize> {
    let mut depth = 0_usize;
    let mut position = 0;
    loop {
        let byte = *json.get(position)?;
        position += match byte {
            b'"' => string_length(&json[position..])?,
            // The value was a number, a boolean or null.
            b',' | b'}' | b']' if depth == 0 => return Some(position),
            _ => 1,
        };
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
        if depth == 0 && matches!(byte, b'"' | b'}' | b']') {
            return Some(position);
        }
    }
}

/// Returns the length of the string at the start of `json`, including its quotes.
fn string_length(json: &[u8]) -> Option<usize> {
    let mut position = 1;
    loop {
        position += memchr2(b'"', b'\\', json.get(position..)?)?;
        match json[position] {
            b'"' => return Some(position + 1),
            _ => position += 2,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::*;

    fn members(json: &str) -> Option<Value> {
        let mut members = Map::new();
        Scanner::new(json.as_bytes()).object(|name, scanner| {
            let name = serde_json::from_slice(&[b"\"", name, b"\""].concat()).unwrap();
            members.insert(name, serde_json::from_slice(scanner.value()?).unwrap());
            Some(())
        })?;
        Some(members.into())
    }

    #[test]
    fn an_object_is_split_where_a_parser_splits_it() {
        for object in [
            json!({}),
            json!({"a": {"b": [{}, "}"]}, "c": "{", "d": [], "e": -1.5e30, "f": null}),
            json!({"a": "\"}", "b\\": "\\", "é}": {"f:x": {}}, "k:{\"name\":\"a\"}": true}),
        ] {
            let json = object.to_string();
            assert_eq!(members(&json), Some(object));

            for (end, _) in json.char_indices() {
                assert_eq!(members(&json[..end]), None, "{}", &json[..end]);
            }
        }
    }

    #[test]
    fn indented_json_is_not_split() {
        assert_eq!(members(&format!("{:#}", json!({"a": {"b": 1}}))), None);
    }
}
