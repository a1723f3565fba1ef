//! Patterns for names: `*`, `?`, `[a-z]`, and `**` for any directories. They become regular expressions, which take
//! linear time whatever the pattern is.

use regex::Regex;

/// Longest pattern: Linux's longest path.
pub(super) const MAX_PATTERN_BYTES: usize = 4096;

/// Most rules in a `.dockerignore`: each is compiled, and tried on every file of the context.
pub(super) const MAX_IGNORE_RULES: usize = 10_000;

/// Whether a word of `COPY` or `ADD` stands for several files.
pub(crate) fn has_wildcards(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// A pattern of one name, without slashes.
pub(crate) fn name(pattern: &str) -> Result<Regex, String> {
    compile(&format!("^{}$", expression(pattern, "[^/]")?), pattern)
}

fn compile(expression: &str, pattern: &str) -> Result<Regex, String> {
    Regex::new(&format!("(?s){expression}"))
        .map_err(|_| format!("invalid glob pattern {pattern:?}"))
}

/// `any` is what `*` and `?` stand for.
fn expression(pattern: &str, any: &str) -> Result<String, String> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(format!(
            "a pattern exceeds the limit of {MAX_PATTERN_BYTES} bytes"
        ));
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
                // `**/` may also be no directory at all.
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
                // The first character of a set may be its bracket.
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

/// `${value#pattern}` and its sisters: without what matches at the beginning, or the end.
pub(super) fn strip(
    value: &str,
    pattern: &str,
    beginning: bool,
    longest: bool,
) -> Result<String, String> {
    let part = expression(pattern, ".")?;
    // One search instead of one for each possible cut. `(?U)` makes wildcards match as little as they can.
    let search = match (beginning, longest) {
        (true, true) => format!("^({part})"),
        (true, false) => format!("(?U)^({part})"),
        (false, true) => format!("({part})$"),
        (false, false) => format!("^.*({part})$"),
    };
    let found = compile(&search, pattern)?.captures(value);
    Ok(match (found.and_then(|it| it.get(1)), beginning) {
        (Some(found), true) => value[found.end()..].to_owned(),
        (Some(found), false) => value[..found.start()].to_owned(),
        (None, _) => value.to_owned(),
    })
}

/// `${value/pattern/other}`, and with two slashes for every match. `reserve` can reject each insertion by its size.
pub(super) fn replace(
    value: &str,
    pattern: &str,
    other: &str,
    all: bool,
    mut reserve: impl FnMut(usize) -> Result<(), String>,
) -> Result<String, String> {
    if pattern.is_empty() {
        return Ok(value.to_owned());
    }
    let part = compile(&expression(pattern, ".")?, pattern)?;
    let (mut replaced, mut copied) = (String::new(), 0);
    for found in part.find_iter(value).take(if all { usize::MAX } else { 1 }) {
        reserve(other.len())?;
        replaced.push_str(&value[copied..found.start()]);
        replaced.push_str(other);
        copied = found.end();
    }
    Ok(replaced + &value[copied..])
}

/// What a `.dockerignore` leaves out of the context.
#[derive(Debug, Default)]
pub(crate) struct IgnoreRules {
    /// In their order: the last that matches decides. True for those with a `!`, which bring back.
    rules: Vec<(bool, Regex)>,
}

impl IgnoreRules {
    /// Errors name the line.
    pub fn parse(bytes: &[u8]) -> Result<Self, super::DockerfileError> {
        let text = super::text::decode(bytes)?;
        let mut rules = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (is_exception, pattern) = match line.strip_prefix('!') {
                Some(rest) => (true, rest.trim()),
                None => (false, line),
            };
            let parts: Vec<&str> = pattern
                .split('/')
                .filter(|part| !matches!(*part, "" | "."))
                .collect();
            if parts.is_empty() {
                continue;
            }
            if rules.len() == MAX_IGNORE_RULES {
                let message = format!("the rules exceed the limit of {MAX_IGNORE_RULES}");
                return Err(super::DockerfileError::new(index + 1, message));
            }
            let pattern = parts.join("/");
            // What a directory is, all below it is, too.
            let rule = expression(&pattern, "[^/]")
                .and_then(|it| compile(&format!("^{it}(?:/.*)?$"), &pattern))
                .map_err(|message| super::DockerfileError::new(index + 1, message))?;
            rules.push((is_exception, rule));
        }
        Ok(IgnoreRules { rules })
    }

    /// `path` is relative to the context, with slashes.
    pub fn excludes(&self, path: &str) -> bool {
        let decisive = self
            .rules
            .iter()
            .rev()
            .find(|(_, rule)| rule.is_match(path));
        decisive.is_some_and(|(is_exception, _)| !is_exception)
    }

    /// Whether something below a directory that is left out may be brought back.
    pub fn has_exceptions(&self) -> bool {
        self.rules.iter().any(|(is_exception, _)| *is_exception)
    }
}
