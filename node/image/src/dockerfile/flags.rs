//! Instruction flags: the `--name=value` words that precede an instruction's arguments.

use super::error::{ArgumentError, InvalidBoolean};
use super::words;

/// Flags that can be given more than once.
const REPEATABLE: [&str; 3] = ["mount", "exclude", "device"];

/// The flags of one instruction, with quotes removed and variables not yet expanded.
pub(super) struct Flags(Vec<(String, String)>);

impl Flags {
    /// Returns the flags at the start of `text`, and the text that follows them.
    pub fn parse<'a>(
        text: &'a str,
        escape: char,
        known: &[&'static str],
    ) -> Result<(Flags, &'a str), ArgumentError> {
        let mut flags = Flags(Vec::new());
        let mut rest = text;
        for word in words::split(text, escape) {
            let Some(flag) = word.strip_prefix("--") else {
                break;
            };
            rest = rest[word.len()..].trim_start();
            if flag.is_empty() {
                break;
            }
            let (name, value) = flag.split_once('=').unwrap_or((flag, ""));
            if !known.contains(&name) {
                return Err(ArgumentError::UnsupportedFlag {
                    name: name.to_owned(),
                    supported: known.to_vec(),
                });
            }
            if value.is_empty() && REPEATABLE.contains(&name) {
                return Err(ArgumentError::MissingFlagValue {
                    name: name.to_owned(),
                });
            }
            flags.0.push((name.to_owned(), unquote(value)));
        }
        Ok((flags, rest))
    }

    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = String> + 'a {
        let named = self.0.iter().filter(move |(key, _)| key == name);
        named.map(|(_, value)| value.clone())
    }

    pub fn get(&self, name: &str) -> Option<String> {
        self.all(name).last()
    }

    pub fn boolean(&self, name: &str) -> Result<Option<bool>, InvalidBoolean> {
        self.get(name)
            .map(|value| boolean(name, &value))
            .transpose()
    }
}

/// Parses the value of a Boolean option. An option without a value is true.
pub(crate) fn boolean(name: &str, value: &str) -> Result<bool, InvalidBoolean> {
    match value.to_lowercase().as_str() {
        "" | "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => Err(InvalidBoolean {
            name: name.to_owned(),
            value: value.to_owned(),
        }),
    }
}

fn unquote(value: &str) -> String {
    let mut quote = None;
    let is_content = |character: &char| {
        match quote {
            Some(open) if open == *character => quote = None,
            None if matches!(character, '"' | '\'') => quote = Some(*character),
            _ => return true,
        }
        false
    };
    value.chars().filter(is_content).collect()
}
