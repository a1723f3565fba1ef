//! Glob patterns (`*`, `?`, `[a-z]`, and `**` for any number of directories) and `.dockerignore` rules. They are
//! compiled to regular expressions, so matching takes linear time for any pattern.

use regex::Regex;

use super::error::{DockerfileError, ExpansionError, PatternError};

/// Maximum pattern length, equal to Linux's `PATH_MAX`.
pub(super) const MAX_PATTERN_BYTES: usize = 4096;

/// Maximum number of rules in a `.dockerignore`. Each is compiled and matched against every file in the build context.
pub(super) const MAX_IGNORE_RULES: usize = 10_000;

/// Returns true if a `COPY` or `ADD` source is a glob.
pub(crate) fn has_wildcards(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Compiles a glob for a single path component.
pub(crate) fn name(pattern: &str) -> Result<Regex, PatternError> {
    compile(&format!("^{}$", expression(pattern, "[^/]")?), pattern)
}

fn compile(expression: &str, pattern: &str) -> Result<Regex, PatternError> {
    Regex::new(&format!("(?s){expression}")).map_err(|_| PatternError::Invalid(pattern.to_owned()))
}

/// Translates a glob to a regular expression. `any` is the character class that `*` and `?` match.
fn expression(pattern: &str, any: &str) -> Result<String, PatternError> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(PatternError::TooLong {
            limit: MAX_PATTERN_BYTES,
        });
    }

    let mut out = String::new();
    let mut characters = pattern.chars().peekable();
    let literal = |out: &mut String, character: char| {
        out.push_str(&regex::escape(character.encode_utf8(&mut [0; 4])));
    };
    while let Some(character) = characters.next() {
        match character {
            '*' if characters.peek() == Some(&'*') => {
                characters.next();
                // `**/` also matches zero directories.
                if characters.peek() == Some(&'/') {
                    characters.next();
                    out.push_str("(?:.*/)?");
                } else {
                    out.push_str(".*");
                }
            }
            '*' => {
                out.push_str(any);
                out.push('*');
            }
            '?' => out.push_str(any),
            '[' => {
                let rest: String = characters.clone().collect();
                // Find the `]` that ends the glob's character class. Skip the first character of the class, which may
                // be a literal `]`.
                let begin = usize::from(rest.starts_with('^') || rest.starts_with('!'));
                let first = rest[begin..].chars().next().map_or(0, char::len_utf8);
                let Some(end) = rest[begin + first..].find(']').map(|at| at + begin + first) else {
                    literal(&mut out, '[');
                    continue;
                };
                out.push('[');
                if begin > 0 {
                    out.push('^');
                }
                for member in rest[begin..end].chars() {
                    match member {
                        '-' => out.push('-'),
                        other => literal(&mut out, other),
                    }
                }
                out.push(']');
                for _ in rest[..=end].chars() {
                    characters.next();
                }
            }
            '\\' => literal(&mut out, characters.next().unwrap_or('\\')),
            other => literal(&mut out, other),
        }
    }
    Ok(out)
}

/// Implements the variable expansions `${value#pattern}` and `${value##pattern}`, which remove a matching prefix, and
/// `${value%pattern}` and `${value%%pattern}`, which remove a matching suffix.
pub(super) fn strip(
    value: &str,
    pattern: &str,
    is_prefix: bool,
    longest: bool,
) -> Result<String, PatternError> {
    let part = expression(pattern, ".")?;
    // Use one regex search instead of testing every possible prefix or suffix of the value. `(?U)` makes wildcards
    // non-greedy.
    let search = match (is_prefix, longest) {
        (true, true) => format!("^({part})"),
        (true, false) => format!("(?U)^({part})"),
        (false, true) => format!("({part})$"),
        (false, false) => format!("^.*({part})$"),
    };
    let captures = compile(&search, pattern)?.captures(value);
    let rest = match captures.and_then(|captures| captures.get(1)) {
        Some(prefix) if is_prefix => &value[prefix.end()..],
        Some(suffix) => &value[..suffix.start()],
        None => value,
    };
    Ok(rest.to_owned())
}

/// Implements `${value/pattern/other}` and, if `all` is true, `${value//pattern/other}`. Before each replacement is
/// inserted, `reserve` is called with the replacement's size. `reserve` can return an error to stop the expansion.
pub(super) fn replace(
    value: &str,
    pattern: &str,
    other: &str,
    all: bool,
    mut reserve: impl FnMut(usize) -> Result<(), ExpansionError>,
) -> Result<String, ExpansionError> {
    if pattern.is_empty() {
        return Ok(value.to_owned());
    }
    let part = compile(&expression(pattern, ".")?, pattern)?;
    let mut replaced = String::new();
    let mut copied = 0;
    for found in part.find_iter(value).take(if all { usize::MAX } else { 1 }) {
        reserve(other.len())?;
        replaced.push_str(&value[copied..found.start()]);
        replaced.push_str(other);
        copied = found.end();
    }
    Ok(replaced + &value[copied..])
}

/// The rules of a `.dockerignore` file.
#[derive(Debug, Default)]
pub(crate) struct IgnoreRules {
    /// The `.dockerignore` rules in file order. The last rule that matches a path decides. The boolean is true for a
    /// `!` rule, which re-includes paths.
    rules: Vec<(bool, Regex)>,
}

impl IgnoreRules {
    /// Parses a `.dockerignore` file. Errors include the line number.
    pub fn parse(bytes: &[u8]) -> Result<Self, DockerfileError> {
        let text = super::text::decode(bytes)?;
        let mut rules = IgnoreRules::default();
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if !line.starts_with('#') {
                rules
                    .push(line)
                    .map_err(|cause| DockerfileError::new(index + 1, cause))?;
            }
        }
        Ok(rules)
    }

    /// Compiles the patterns of `COPY --exclude`.
    pub fn from_patterns(
        patterns: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Self, PatternError> {
        let mut rules = IgnoreRules::default();
        for pattern in patterns {
            rules.push(pattern.as_ref())?;
        }
        Ok(rules)
    }

    fn push(&mut self, rule: &str) -> Result<(), PatternError> {
        let (is_exception, pattern) = match rule.strip_prefix('!') {
            Some(rest) => (true, rest.trim()),
            None => (false, rule),
        };
        let parts: Vec<&str> = pattern
            .split('/')
            .filter(|part| !matches!(*part, "" | "."))
            .collect();
        if parts.is_empty() {
            return Ok(());
        }
        if self.rules.len() == MAX_IGNORE_RULES {
            return Err(PatternError::TooManyRules {
                limit: MAX_IGNORE_RULES,
            });
        }
        let pattern = parts.join("/");
        // A rule that matches a directory also matches everything in it.
        let expression = format!("^{}(?:/.*)?$", expression(&pattern, "[^/]")?);
        self.rules
            .push((is_exception, compile(&expression, &pattern)?));
        Ok(())
    }

    /// Returns true if the `.dockerignore` rules exclude `path`. The path is slash-separated and relative to the build
    /// context.
    pub fn excludes(&self, path: &str) -> bool {
        let decisive = self
            .rules
            .iter()
            .rev()
            .find(|(_, rule)| rule.is_match(path));
        decisive.is_some_and(|(is_exception, _)| !is_exception)
    }

    /// Returns true if there are `!` rules, which may re-include files in an excluded directory.
    pub fn has_exceptions(&self) -> bool {
        self.rules.iter().any(|(is_exception, _)| *is_exception)
    }
}
