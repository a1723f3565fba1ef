//! Regular expressions with Go and RE2 syntax, as used in Kubernetes and Envoy configuration.
//!
//! Patterns are translated for the `regex` crate, whose syntax is almost the same. RE2 differs in three ways: `\d`,
//! `\s` and `\w` match only ASCII characters; a brace that does not start a repetition is a literal; and `[` inside a
//! class is a literal.

#![forbid(unsafe_code)]

mod cost;

use regex::{Regex, RegexBuilder};

pub use cost::Cost;

/// Maximum length of a pattern. A longer pattern rarely compiles within `MAX_COMPILED_BYTES`, and rejecting it by
/// length avoids the cost of parsing it.
pub const MAX_PATTERN_BYTES: usize = 64 * 1024;

/// Limit on the estimated cost of building a pattern's character classes ([`Cost::classes`]). It allows 500 Unicode
/// classes such as `\pL`, or 20 case-insensitive classes that each span all of Unicode.
pub const MAX_CLASS_COST: u64 = 500_000;

/// Maximum size of one compiled regular expression. The limit bounds total memory, because a cluster with 1,000 CRDs
/// has thousands of regular expressions.
const MAX_COMPILED_BYTES: usize = 1024 * 1024;

/// Maximum compiled size of a regular expression in the mesh proxy. The limit keeps a table of 1,000 routes within tens
/// of megabytes. Validation of mesh resources applies the same limit.
pub const MAX_PROXY_COMPILED_BYTES: usize = 256 * 1024;

/// The reason that a pattern does not compile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "error parsing regexp: the pattern has {bytes} bytes, which exceeds the limit of {MAX_PATTERN_BYTES}"
    )]
    TooLong { bytes: usize },
    #[error(
        "error parsing regexp: too many Unicode or case-insensitive classes: their cost of {cost} exceeds the limit of \
         {MAX_CLASS_COST}"
    )]
    TooManyClasses { cost: u64 },
    #[error("error parsing regexp: {reason}: `{pattern}`")]
    Invalid { pattern: String, reason: String },
}

/// Compiles a pattern. The error message is a single line.
pub fn compile(pattern: &str) -> Result<Regex, Error> {
    compile_with_limit(pattern, MAX_COMPILED_BYTES)
}

/// Compiles a pattern that must match the entire input. The compiled size is limited to `MAX_PROXY_COMPILED_BYTES`, the
/// limit of the mesh proxy.
pub fn compile_full_match(pattern: &str) -> Result<Regex, Error> {
    // Compile the unanchored pattern first, so that errors quote it as the user wrote it.
    compile_with_limit(pattern, MAX_PROXY_COMPILED_BYTES)?;
    compile_with_limit(&format!(r"\A(?:{pattern})\z"), MAX_PROXY_COMPILED_BYTES)
}

/// Compiles a pattern with a limit on the compiled size in bytes.
pub fn compile_with_limit(pattern: &str, size_limit: usize) -> Result<Regex, Error> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(Error::TooLong {
            bytes: pattern.len(),
        });
    }
    let cost = Cost::of(pattern).classes;
    if cost > MAX_CLASS_COST {
        return Err(Error::TooManyClasses { cost });
    }
    RegexBuilder::new(&translate(pattern))
        .size_limit(size_limit)
        .dfa_size_limit(size_limit)
        .build()
        .map_err(|error| {
            let message = error.to_string();
            let reason = message.lines().last().unwrap_or_default();
            let reason = reason.strip_prefix("error: ").unwrap_or(reason);
            Error::Invalid {
                pattern: pattern.to_owned(),
                reason: reason.to_owned(),
            }
        })
}

fn translate(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len());
    let mut rest = pattern;
    let mut class = false;
    while let Some(ch) = rest.chars().next() {
        let length = ch.len_utf8();
        match ch {
            '\\' => {
                let escaped = rest[1..].chars().next();
                let escape_len = 1 + escaped.map_or(0, char::len_utf8);
                // A named Unicode class such as `\p{Greek}` extends to the closing brace.
                let is_named_class =
                    matches!(escaped, Some('p' | 'P')) && rest[escape_len..].starts_with('{');
                let escape_len = match is_named_class {
                    true => rest.find('}').map_or(rest.len(), |end| end + 1),
                    false => escape_len,
                };
                match escaped.and_then(|escaped| ascii_class(escaped, class)) {
                    Some(replacement) => out.push_str(replacement),
                    None => out.push_str(&rest[..escape_len]),
                }
                rest = &rest[escape_len..];
                continue;
            }
            '[' if class && rest.starts_with("[:") => {
                // Copy a POSIX class such as `[:alpha:]` to the output unchanged.
                let end = length + posix_class(&rest[1..]).map_or(0, str::len);
                out.push_str(&rest[..end]);
                rest = &rest[end..];
                continue;
            }
            '[' if class => out.push_str("\\["),
            '[' => {
                class = true;
                out.push('[');
                // A `]` at the start of a class is a literal.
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
                out.push(ch);
            }
            '{' if !class && repetition(&rest[1..]).is_none() => out.push_str("\\{"),
            _ => out.push(ch),
        }
        rest = &rest[length..];
    }
    out
}

/// Returns the ASCII-only equivalent of an escape such as `\d`, for use inside or outside a bracketed class.
fn ascii_class(ch: char, in_class: bool) -> Option<&'static str> {
    Some(match (ch, in_class) {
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
    let end = rest.find(|character: char| !character.is_ascii_digit() && character != ',')?;
    let bounds = &rest[..end];
    let is_valid = rest[end..].starts_with('}')
        && bounds.starts_with(|first: char| first.is_ascii_digit())
        && bounds.matches(',').count() <= 1;
    is_valid.then_some(bounds)
}

/// Returns the rest of a POSIX class, such as `:alpha:]` or `:^alpha:]`, if `rest` starts with it. `rest` is the text
/// that follows a `[` inside a bracketed class.
fn posix_class(rest: &str) -> Option<&str> {
    let name = rest.strip_prefix(':')?;
    let after = name
        .trim_start_matches(|character: char| character.is_ascii_lowercase() || character == '^');
    let after = after.strip_prefix(":]")?;
    Some(&rest[..rest.len() - after.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_like_go() {
        for (pattern, text, expected) in [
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
            assert_eq!(compiled.is_match(text), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn invalid_pattern_yields_single_line_error() {
        let reason = compile("a(")
            .map(|_| ())
            .expect_err("unclosed group should not compile");
        assert_eq!(
            reason.to_string(),
            "error parsing regexp: unclosed group: `a(`"
        );
        assert!(compile("(?:(?:(?:a{1000}){1000}){1000})").is_err());
        assert!(
            compile_full_match(r"/v\w{8}/[^/]+").is_ok_and(|regex| regex.is_match("/vabcdefgh/x"))
        );
        assert!(compile_full_match("a{1000}{1000}").is_err());
    }
}
