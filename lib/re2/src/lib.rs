//! Regular expressions as Go and RE2 understand them, which is what users of Kubernetes and of Envoy write.
//!
//! The crate `regex` reads nearly the same language. What differs is put into its words: the classes `\d`, `\s` and `\w`
//! mean ASCII only, a brace that counts nothing is a plain letter, and so is a bracket within a class.

#![forbid(unsafe_code)]

mod cost;

use regex::{Regex, RegexBuilder};

pub use cost::Cost;

/// Longest pattern. A longer one rarely compiles within [`SIZE_MAX`], but would be parsed first.
pub const MAX_PATTERN_BYTES: usize = 64 * 1024;

/// Limit on [`Cost::classes`]: 500 Unicode classes, or 20 that are case-folded over all of Unicode.
pub const MAX_CLASS_COST: u64 = 500_000;

/// Most bytes that one compiled expression may take. Definitions of 1000 kinds have thousands of them.
const SIZE_MAX: usize = 1024 * 1024;

/// Most bytes of one that proxies match requests by: a table of a thousand routes stays within tens of megabytes. Who
/// admits objects for proxies goes by the same limit.
pub const PROXY_SIZE_MAX: usize = 256 * 1024;

/// The reason that a pattern does not compile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("error parsing regexp: its {bytes} bytes exceed the limit of {MAX_PATTERN_BYTES}")]
    TooLong { bytes: usize },
    #[error(
        "error parsing regexp: too many Unicode or case-insensitive classes: their cost of {cost} exceeds the limit of \
         {MAX_CLASS_COST}"
    )]
    TooManyClasses { cost: u64 },
    #[error("error parsing regexp: {reason}: `{pattern}`")]
    Invalid { pattern: String, reason: String },
}

/// Compiles a pattern. The error is one line.
pub fn compile(pattern: &str) -> Result<Regex, Error> {
    compile_within(pattern, SIZE_MAX)
}

/// The pattern for the whole of a text, as a proxy has it.
pub fn compile_whole(pattern: &str) -> Result<Regex, Error> {
    // What is wrong is told of the pattern as it was written.
    compile_within(pattern, PROXY_SIZE_MAX)?;
    compile_within(&format!(r"\A(?:{pattern})\z"), PROXY_SIZE_MAX)
}

/// The same, with at most so many bytes when compiled.
pub fn compile_within(pattern: &str, size_max: usize) -> Result<Regex, Error> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(Error::TooLong {
            bytes: pattern.len(),
        });
    }
    let cost = Cost::of(pattern).classes;
    if cost > MAX_CLASS_COST {
        return Err(Error::TooManyClasses { cost });
    }
    RegexBuilder::new(&translated(pattern))
        .size_limit(size_max)
        .dfa_size_limit(size_max)
        .build()
        .map_err(|error| {
            let shown = error.to_string();
            let why = shown.lines().last().unwrap_or_default();
            let why = why.strip_prefix("error: ").unwrap_or(why);
            Error::Invalid {
                pattern: pattern.to_owned(),
                reason: why.to_owned(),
            }
        })
}

fn translated(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len());
    let mut rest = pattern;
    let mut class = false;
    while let Some(letter) = rest.chars().next() {
        let length = letter.len_utf8();
        match letter {
            '\\' => {
                let escaped = rest[1..].chars().next();
                let taken = 1 + escaped.map_or(0, char::len_utf8);
                // A class by its name: `\p{Greek}`.
                let named = matches!(escaped, Some('p' | 'P')) && rest[taken..].starts_with('{');
                let taken = match named {
                    true => rest.find('}').map_or(rest.len(), |end| end + 1),
                    false => taken,
                };
                match escaped.and_then(|escaped| ascii_class(escaped, class)) {
                    Some(meant) => out.push_str(meant),
                    None => out.push_str(&rest[..taken]),
                }
                rest = &rest[taken..];
                continue;
            }
            '[' if class && rest.starts_with("[:") => {
                // A class by its name: `[:alpha:]`.
                let end = length + posix_class(&rest[1..]).map_or(0, str::len);
                out.push_str(&rest[..end]);
                rest = &rest[end..];
                continue;
            }
            '[' if class => out.push_str("\\["),
            '[' => {
                class = true;
                out.push('[');
                // A closing bracket that comes first is a plain letter.
                let first = rest[1..].strip_prefix('^');
                out.push_str(if first.is_some() { "^" } else { "" });
                let inner = first.unwrap_or(&rest[1..]);
                rest = match inner.strip_prefix(']') {
                    Some(after) => {
                        out.push_str("\\]");
                        after
                    }
                    None => inner,
                };
                continue;
            }
            ']' if class => {
                class = false;
                out.push(']');
            }
            '&' | '~' if class => {
                out.push('\\');
                out.push(letter);
            }
            '{' if !class && repetition(&rest[1..]).is_none() => out.push_str("\\{"),
            _ => out.push(letter),
        }
        rest = &rest[length..];
    }
    out
}

/// What a class stands for, in a class or alone.
fn ascii_class(letter: char, within: bool) -> Option<&'static str> {
    Some(match (letter, within) {
        ('d', false) => "[0-9]",
        ('d', true) => "0-9",
        ('D', _) => "[^0-9]",
        ('s', false) => "[\\t\\n\\f\\r ]",
        ('s', true) => "\\t\\n\\f\\r ",
        ('S', _) => "[^\\t\\n\\f\\r ]",
        ('w', false) => "[0-9A-Za-z_]",
        ('w', true) => "0-9A-Za-z_",
        ('W', _) => "[^0-9A-Za-z_]",
        ('b', false) => "(?-u:\\b)",
        ('/', _) => "/",
        _ => return None,
    })
}

/// Returns the bounds of a counted repetition (`2`, `2,` or `2,3`), given the text after its opening brace.
fn repetition(rest: &str) -> Option<&str> {
    let end = rest.find(|it: char| !it.is_ascii_digit() && it != ',')?;
    let bounds = &rest[..end];
    let is_valid = rest[end..].starts_with('}')
        && bounds.starts_with(|it: char| it.is_ascii_digit())
        && bounds.matches(',').count() <= 1;
    is_valid.then_some(bounds)
}

/// Returns `:alpha:]` or `:^alpha:]`, given the text after an opening bracket inside a class.
fn posix_class(rest: &str) -> Option<&str> {
    let name = rest.strip_prefix(':')?;
    let after = name.trim_start_matches(|it: char| it.is_ascii_lowercase() || it == '^');
    let after = after.strip_prefix(":]")?;
    Some(&rest[..rest.len() - after.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_they_mean_in_go() {
        for (pattern, text, fits) in [
            (r"^\d+$", "12", true),
            (r"^\d+$", "١٢", false),
            (r"^[\w.-]+$", "a_b.c-d", true),
            (r"^\w+$", "é", false),
            (r"^[^\s]+$", "a b", false),
            (r"^${VAR}", "x", false),
            (r"^\$\{a{2}}$", "${aa}", true),
            ("^{}$", "{}", true),
            ("^[[a]+$", "[a", true),
            ("^[]a]+$", "]a", true),
            ("^[[:alpha:]]+$", "ab", true),
            (r"^\p{Greek}{2}[\P{L}]$", "αβ1", true),
            ("^[a&&b]+$", "a&b", true),
            ("^a\\/b$", "a/b", true),
        ] {
            let compiled = compile(pattern).expect(pattern);
            assert_eq!(compiled.is_match(text), fits, "{pattern} {text}");
        }
    }

    #[test]
    fn what_is_no_pattern_is_told_in_one_line() {
        let why = compile("a(").map(|_| ()).expect_err("an open group");
        assert_eq!(
            why.to_string(),
            "error parsing regexp: unclosed group: `a(`"
        );
        assert!(compile("(?:(?:(?:a{1000}){1000}){1000})").is_err());
        assert!(compile_whole(r"/v\w{8}/[^/]+").is_ok_and(|it| it.is_match("/vabcdefgh/x")));
        assert!(compile_whole("a{1000}{1000}").is_err());
    }
}
