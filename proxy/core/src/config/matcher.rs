//! Matchers of strings, headers, paths, query parameters and fractions.

use std::fmt;
use std::sync::Arc;

use ::http::HeaderName;

use super::ConfigError;

/// A regular expression with RE2 syntax that must match the entire input, as in Envoy.
#[derive(Clone)]
pub struct Regex {
    source: Arc<str>,
    anchored: Arc<regex::Regex>,
    unanchored: Arc<regex::Regex>,
}

impl Regex {
    /// Compiles `source`.
    ///
    /// # Errors
    /// [`ConfigError::Regex`] if the pattern is invalid or exceeds the size limit.
    pub fn new(source: &str) -> Result<Regex, ConfigError> {
        let failed = |error: trireme_re2::Error| ConfigError::Regex {
            pattern: source.to_owned(),
            reason: error.to_string(),
        };
        let anchored = trireme_re2::compile_full_match(source).map_err(failed)?;
        let unanchored =
            trireme_re2::compile_with_limit(source, trireme_re2::MAX_PROXY_COMPILED_BYTES);
        let anchored = Arc::new(anchored);
        let unanchored = Arc::new(unanchored.map_err(failed)?);
        Ok(Regex {
            source: Arc::from(source),
            anchored,
            unanchored,
        })
    }

    /// Returns the pattern.
    #[must_use]
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Returns true if the pattern matches all of `text`.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        self.anchored.is_match(text)
    }

    /// Replaces every match in `text`. `substitution` uses RE2 syntax: `\1` is a group, `\0` the whole match and `\\` a
    /// backslash.
    #[must_use]
    pub fn replace_all(&self, text: &str, substitution: &str) -> String {
        let mut out = String::with_capacity(text.len());
        let mut last = 0;
        for found in self.unanchored.captures_iter(text) {
            let Some(all) = found.get(0) else { continue };
            out.push_str(&text[last..all.start()]);
            let mut chars = substitution.chars();
            while let Some(ch) = chars.next() {
                if ch != '\\' {
                    out.push(ch);
                    continue;
                }
                match chars.next() {
                    Some(digit @ '0'..='9') => {
                        let group = digit as usize - '0' as usize;
                        out.push_str(found.get(group).map_or("", |part| part.as_str()));
                    }
                    Some(other) => out.push(other),
                    None => {}
                }
            }
            last = all.end();
        }
        out.push_str(&text[last..]);
        out
    }
}

impl fmt::Debug for Regex {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "Regex({:?})", self.source)
    }
}

impl PartialEq for Regex {
    fn eq(&self, other: &Regex) -> bool {
        self.source == other.source
    }
}

/// A pattern that a string must match.
#[derive(Clone, Debug, PartialEq)]
pub enum StringMatch {
    /// The string equals this value.
    Exact(Arc<str>),
    /// The string starts with this value.
    Prefix(Arc<str>),
    /// The string ends with this value.
    Suffix(Arc<str>),
    /// The string contains this value.
    Contains(Arc<str>),
    /// The entire string matches the regular expression. `ignore_case` has no effect.
    Regex(Regex),
}

/// Envoy's `StringMatcher`.
#[derive(Clone, Debug, PartialEq)]
pub struct StringMatcher {
    /// The pattern to match.
    pub pattern: StringMatch,
    /// Whether matching is ASCII case-insensitive.
    pub ignore_case: bool,
}

/// A pattern that a request path must match.
#[derive(Clone, Debug, PartialEq)]
pub enum PathMatch {
    /// The path without its query string starts with this value.
    Prefix(Arc<str>),
    /// The path without its query string equals this value.
    Exact(Arc<str>),
    /// The entire path without its query string matches the regular expression.
    Regex(Regex),
    /// The path without its query string equals this value, or starts with this value followed by `/`. The value has no
    /// trailing slash.
    SeparatedPrefix(Arc<str>),
    /// Matches CONNECT requests.
    Connect,
    /// A pattern of Envoy's URI template matcher, compiled to a regular expression.
    Template(Regex),
}

/// Envoy's `HeaderMatcher`. Pseudo-headers are spelled `:path`, `:method`, `:authority`,
/// `:scheme`.
#[derive(Clone, Debug, PartialEq)]
pub struct HeaderMatcher {
    /// The lowercase header name.
    pub name: Arc<str>,
    /// The header's `name` in parsed form, for lookups in the request or response headers. It is `None` for `host` and
    /// for pseudo-headers such as `:path`.
    pub key: Option<HeaderName>,
    /// The condition on the value.
    pub matcher: HeaderMatch,
    /// Whether the result is inverted.
    pub invert: bool,
    /// Whether an absent header is treated as if it were present with an empty value.
    pub treat_missing_as_empty: bool,
}

impl HeaderMatcher {
    /// Creates a matcher for header `name`, with `invert` and `treat_missing_as_empty` off.
    #[must_use]
    pub fn new(name: &str, matcher: HeaderMatch) -> HeaderMatcher {
        let name = name.to_ascii_lowercase();
        let key = if name.starts_with(':') || name == "host" {
            None
        } else {
            HeaderName::from_bytes(name.as_bytes()).ok()
        };
        HeaderMatcher {
            key,
            name: Arc::from(name),
            matcher,
            invert: false,
            treat_missing_as_empty: false,
        }
    }
}

/// A condition on a header's value. If the header has several values, one match is sufficient.
#[derive(Clone, Debug, PartialEq)]
pub enum HeaderMatch {
    /// The header is present (true) or absent (false).
    Present(bool),
    /// The value matches the string matcher.
    String(StringMatcher),
    /// The value is a decimal integer in `[start, end)`.
    Range {
        /// Inclusive lower bound.
        start: i64,
        /// Exclusive upper bound.
        end: i64,
    },
}

/// Envoy's `QueryParameterMatcher`.
#[derive(Clone, Debug, PartialEq)]
pub struct QueryMatcher {
    /// The parameter's name.
    pub name: Arc<str>,
    /// The condition on the parameter's first value.
    pub matcher: QueryMatch,
}

/// A condition on a query parameter.
#[derive(Clone, Debug, PartialEq)]
pub enum QueryMatch {
    /// The parameter is present (true) or absent (false).
    Present(bool),
    /// The value matches the string matcher.
    String(StringMatcher),
}

/// A fraction of requests, like Envoy's `FractionalPercent`. The denominator is 100, 10,000 or 1,000,000.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fraction {
    /// The number of selected requests per `denominator`.
    pub numerator: u32,
    /// The denominator: 100, 10,000 or 1,000,000.
    pub denominator: u32,
}

impl Fraction {
    /// Selects every request.
    pub const ALL: Fraction = Fraction::percent(100);
    /// Selects no request.
    pub const NONE: Fraction = Fraction::percent(0);

    /// Creates a fraction from a whole percentage.
    #[must_use]
    pub const fn percent(percent: u32) -> Fraction {
        Fraction {
            numerator: percent,
            denominator: 100,
        }
    }

    /// Returns true if this fraction selects a request, given a uniformly distributed `random` number for that request.
    /// As in Envoy, the test is `random % denominator < numerator`.
    #[must_use]
    pub fn covers(self, random: u64) -> bool {
        self.denominator != 0 && random % u64::from(self.denominator) < u64::from(self.numerator)
    }
}
