//! Splits the JSON of a stored object into its members, without decoding them.
//!
//! Invariant: valid JSON is split where a parser splits it. No input causes a panic, and truncated input gives `None`.
//!
//! Non-goal: validation. Use a parser for JSON that comes from a user.

#![forbid(unsafe_code)]

mod container;

use memchr::memchr2;

/// The JSON that has not been read yet.
pub struct Scanner<'a>(&'a [u8]);

impl<'a> Scanner<'a> {
    pub fn new(json: &'a [u8]) -> Scanner<'a> {
        Scanner(json)
    }

    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    /// Returns the first byte of the next token.
    pub fn peek(&mut self) -> Option<u8> {
        self.0 = self.0.trim_ascii_start();
        self.0.first().copied()
    }

    /// Returns the JSON of the next value.
    pub fn value(&mut self) -> Option<&'a [u8]> {
        let length = match self.peek()? {
            b'"' => string_length(self.0)?,
            b'{' | b'[' => container::length(self.0)?,
            _ => self.0.iter().position(|byte| b",}]".contains(byte))?,
        };
        self.0.split_off(..length)
    }

    /// Reads an object. `read_member` receives each name with its escape sequences, and must read the member's value.
    pub fn object(
        &mut self,
        mut read_member: impl FnMut(&'a [u8], &mut Self) -> Option<()>,
    ) -> Option<()> {
        self.sequence(b'{', b'}', |scanner| read_member(scanner.name()?, scanner))
    }

    /// Reads a list. `read_item` must read one value.
    pub fn list(&mut self, read_item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.sequence(b'[', b']', read_item)
    }

    /// Enters an object, and advances to the value of one of its members.
    pub fn member(mut self, name: &str) -> Option<Scanner<'a>> {
        self.expect(b'{')?;
        while self.name()? != name.as_bytes() {
            self.value()?;
            self.expect(b',')?;
        }
        Some(self)
    }

    fn name(&mut self) -> Option<&'a [u8]> {
        let name = unquote(self.value()?)?;
        self.expect(b':')?;
        Some(name)
    }

    fn sequence(
        &mut self,
        open: u8,
        close: u8,
        mut read_element: impl FnMut(&mut Self) -> Option<()>,
    ) -> Option<()> {
        self.expect(open)?;
        if self.peek()? != close {
            read_element(self)?;
            while self.expect(b',').is_some() {
                read_element(self)?;
            }
        }
        self.expect(close)
    }

    fn expect(&mut self, token: u8) -> Option<()> {
        (self.peek()? == token).then(|| self.0 = &self.0[1..])
    }
}

/// Returns the text between the quotes of a JSON string, with its escape sequences.
pub fn unquote(json: &[u8]) -> Option<&[u8]> {
    json.strip_circumfix(b"\"", b"\"")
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
    use rand::rngs::SmallRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};
    use serde_json::{Map, Value, json};

    use super::*;

    fn members(json: &[u8]) -> Option<Value> {
        let mut members = Map::new();
        Scanner::new(json).object(|name, scanner| {
            let name = serde_json::from_slice(&[b"\"", name, b"\""].concat()).unwrap();
            members.insert(name, serde_json::from_slice(scanner.value()?).unwrap());
            Some(())
        })?;
        Some(members.into())
    }

    /// Returns text that consists mostly of JSON's own syntax.
    fn random_text(random: &mut SmallRng) -> String {
        let characters = [
            '"', '\\', '\\', '{', '}', '[', ']', ',', ':', '\n', 'a', 'ݻ',
        ];
        let length = *[0, 1, 3, 10, 70].choose(random).unwrap();
        (0..length)
            .map(|_| characters.choose(random).unwrap())
            .collect()
    }

    fn random_object(random: &mut SmallRng, depth: u32) -> Value {
        (0..random.random_range(0..5))
            .map(|_| (random_text(random), random_value(random, depth)))
            .collect()
    }

    fn random_value(random: &mut SmallRng, depth: u32) -> Value {
        match random.random_range(0..if depth == 0 { 3 } else { 6 }) {
            0 => Value::Null,
            1 => json!(-1.5),
            2 => random_text(random).into(),
            3 => (0..random.random_range(0..4))
                .map(|_| random_value(random, depth - 1))
                .collect(),
            _ => random_object(random, depth - 1),
        }
    }

    #[test]
    fn an_object_is_split_where_a_parser_splits_it() {
        let random = &mut SmallRng::seed_from_u64(1);
        for _ in 0..2000 {
            let object = random_object(random, 4);
            for text in [format!("{object}"), format!("{object:#}")] {
                assert_eq!(members(text.as_bytes()).as_ref(), Some(&object), "{text}");

                let end = random.random_range(0..text.len());
                assert_eq!(members(&text.as_bytes()[..end]), None, "{end} of {text}");
            }
        }
    }

    #[test]
    fn a_member_is_found_only_in_the_object_itself() {
        let json = br#"{"a": {"c": 1}, "b": "\"c\":2", "c": 3, "d": {"e": 4}}"#;
        let find = |name| Scanner::new(json).member(name)?.value();
        assert_eq!(find("c"), Some(&b"3"[..]));
        assert_eq!(find("e"), None);
    }
}
