//! Word splitting and variable expansion with Docker's shell-like rules for quotes, escapes and `${...}`.

use super::error::ExpansionError;
use super::pattern;

/// Maximum nesting of expansions such as `${a:-${b:-c}}`. It bounds stack use and is far above real usage.
const MAX_DEPTH: usize = 50;

/// Maximum number of bytes that variable expansion may add to one word or heredoc. It equals Linux's limit on one
/// environment variable or argument. Without this limit, repeating `ENV a=$a$a` would grow a value exponentially.
pub(super) const MAX_EXPANDED_BYTES: usize = 128 * 1024;

/// Splits `text` at unquoted whitespace, preserving quotes and escapes.
pub(crate) fn split(text: &str, escape: char) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character.is_whitespace() && quote.is_none() {
            if !word.is_empty() {
                words.push(std::mem::take(&mut word));
            }
            continue;
        }
        word.push(character);
        if character == escape && quote != Some('\'') {
            word.extend(characters.next());
        } else if quote == Some(character) {
            quote = None;
        } else if quote.is_none() && matches!(character, '"' | '\'') {
            quote = Some(character);
        }
    }
    if !word.is_empty() {
        words.push(word);
    }
    words
}

/// Removes quotes and escapes from `word` and expands the variable references in it. The `value` callback returns the
/// value of a variable by name.
pub(crate) fn expand(
    word: &str,
    escape: char,
    value: &dyn Fn(&str) -> Option<String>,
) -> Result<String, ExpansionError> {
    let characters: Vec<char> = word.chars().collect();
    let mut reader = Reader::new(&characters, escape, value);
    reader.read_until(None)
}

/// Expands variables in the text of a heredoc, where quotes have no special meaning.
pub(crate) fn expand_text(
    text: &str,
    escape: char,
    value: &dyn Fn(&str) -> Option<String>,
) -> Result<String, ExpansionError> {
    let characters: Vec<char> = text.chars().collect();
    let mut reader = Reader::new(&characters, escape, value);
    let mut out = String::new();
    while let Some(character) = reader.next() {
        match (character, reader.peek()) {
            ('$', _) => out.push_str(&reader.variable()?),
            (first, Some(escaped)) if first == escape && (escaped == '$' || escaped == escape) => {
                out.push(escaped);
                reader.position += 1;
            }
            (other, _) => out.push(other),
        }
    }
    Ok(out)
}

struct Reader<'a> {
    characters: &'a [char],
    position: usize,
    escape: char,
    value: &'a dyn Fn(&str) -> Option<String>,
    depth: usize,
    expanded_bytes: usize,
}

impl<'a> Reader<'a> {
    fn new(
        characters: &'a [char],
        escape: char,
        value: &'a dyn Fn(&str) -> Option<String>,
    ) -> Self {
        Reader {
            characters,
            position: 0,
            escape,
            value,
            depth: 0,
            expanded_bytes: 0,
        }
    }

    fn peek(&self) -> Option<char> {
        self.characters.get(self.position).copied()
    }

    fn next(&mut self) -> Option<char> {
        let character = self.peek()?;
        self.position += 1;
        Some(character)
    }

    /// Reads and expands input up to and including the next unquoted `end` character. If `end` is `None`, reads to the
    /// end of the input.
    fn read_until(&mut self, end: Option<char>) -> Result<String, ExpansionError> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(ExpansionError::TooDeep { limit: MAX_DEPTH });
        }

        let mut text = String::new();
        loop {
            match self.next() {
                None if end.is_none() => break,
                None => return Err(ExpansionError::UnclosedBrace),
                found if found == end => break,
                Some('\'') => loop {
                    match self.next() {
                        Some('\'') => break,
                        Some(character) => text.push(character),
                        None => return Err(ExpansionError::UnclosedQuote('\'')),
                    }
                },
                Some('"') => self.quoted(&mut text)?,
                Some('$') => text.push_str(&self.variable()?),
                Some(character) if character == self.escape => match self.next() {
                    Some(character) => text.push(character),
                    // An escape character at the very end of the input escapes nothing, so keep it as a literal
                    // character.
                    None => text.push(character),
                },
                Some(character) => text.push(character),
            }
        }
        self.depth -= 1;
        Ok(text)
    }

    fn quoted(&mut self, text: &mut String) -> Result<(), ExpansionError> {
        loop {
            match self.next() {
                Some('"') => return Ok(()),
                Some('$') => text.push_str(&self.variable()?),
                Some(character) if character == self.escape => match self.peek() {
                    Some(escaped) if escaped == '"' || escaped == '$' || escaped == self.escape => {
                        text.push(escaped);
                        self.position += 1;
                    }
                    _ => text.push(character),
                },
                Some(character) => text.push(character),
                None => return Err(ExpansionError::UnclosedQuote('"')),
            }
        }
    }

    fn name(&mut self) -> String {
        let begin = self.position;
        while self.peek().is_some_and(|character| {
            character == '_'
                || character.is_ascii_alphabetic()
                || (character.is_ascii_digit() && self.position > begin)
        }) {
            self.position += 1;
        }
        self.characters[begin..self.position].iter().collect()
    }

    fn lookup(&mut self, name: &str) -> Result<Option<String>, ExpansionError> {
        let value = (self.value)(name);
        self.count_expansion(value.as_ref().map_or(0, String::len))?;
        Ok(value)
    }

    fn count_expansion(&mut self, bytes: usize) -> Result<(), ExpansionError> {
        self.expanded_bytes = self.expanded_bytes.saturating_add(bytes);
        if self.expanded_bytes > MAX_EXPANDED_BYTES {
            return Err(ExpansionError::TooLarge {
                limit: MAX_EXPANDED_BYTES,
            });
        }
        Ok(())
    }

    /// Expands a variable reference such as `$name` or `${name}`. The caller has already consumed the `$`.
    fn variable(&mut self) -> Result<String, ExpansionError> {
        if self.peek() != Some('{') {
            let name = self.name();
            return Ok(match name.is_empty() {
                true => "$".to_owned(),
                false => self.lookup(&name)?.unwrap_or_default(),
            });
        }

        self.position += 1;
        let name = self.name();
        if name.is_empty() {
            return Err(ExpansionError::MissingName);
        }

        let value = self.lookup(&name)?;
        let colon = self.peek() == Some(':');
        if colon {
            self.position += 1;
        }

        // In the forms with a colon, such as `${name:-default}`, an empty variable is treated as unset.
        let set = value.clone().filter(|value| !colon || !value.is_empty());
        let value = value.unwrap_or_default();
        match self.next() {
            Some('}') if !colon => Ok(value),
            Some('-') => {
                let other = self.read_until(Some('}'))?;
                Ok(set.unwrap_or(other))
            }
            Some('+') => {
                let other = self.read_until(Some('}'))?;
                Ok(set.map(|_| other).unwrap_or_default())
            }
            Some('?') => {
                let message = self.read_until(Some('}'))?;
                match set {
                    Some(value) => Ok(value),
                    None if message.is_empty() => Err(ExpansionError::Unset { name }),
                    None => Err(ExpansionError::UnsetWithMessage { name, message }),
                }
            }
            Some(side @ ('#' | '%')) if !colon => {
                let longest = self.peek() == Some(side);
                if longest {
                    self.position += 1;
                }
                let cut = self.read_until(Some('}'))?;
                Ok(pattern::strip(&value, &cut, side == '#', longest)?)
            }
            Some('/') if !colon => {
                let all = self.peek() == Some('/');
                if all {
                    self.position += 1;
                }
                let (old, new) = self.replacement()?;
                pattern::replace(&value, &old, &new, all, |bytes| self.count_expansion(bytes))
            }
            _ => Err(ExpansionError::UnsupportedForm { name }),
        }
    }

    /// Parses the `old/new}` part of `${name/old/new}`. If there is no slash, `new` is empty.
    fn replacement(&mut self) -> Result<(String, String), ExpansionError> {
        let rest = &self.characters[self.position..];
        let slash = rest.iter().position(|character| *character == '/');
        let end = rest.iter().position(|character| *character == '}');
        match (slash, end) {
            (Some(slash), Some(end)) if slash < end => {
                let old = self.read_until(Some('/'))?;
                Ok((old, self.read_until(Some('}'))?))
            }
            _ => Ok((self.read_until(Some('}'))?, String::new())),
        }
    }
}
