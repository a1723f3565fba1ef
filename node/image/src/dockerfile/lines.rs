//! Splits a Dockerfile into logical lines, handling comments, line continuations and heredocs.

use super::error::{DockerfileError, SyntaxError};
use super::words;

/// A logical line: the unparsed text of one instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line {
    /// Number of the line on which the instruction starts.
    pub number: usize,
    /// The instruction keyword, in upper case.
    pub keyword: String,
    /// The text after the keyword, trimmed and with continuations joined.
    pub rest: String,
    pub heredocs: Vec<Heredoc>,
    /// The keyword in its original case.
    pub spelling: String,
    pub has_empty_continuation: bool,
}

impl Line {
    /// Returns `text` followed by the line's heredocs and their terminators.
    pub fn with_heredocs(&self, text: &str) -> String {
        let append =
            |text: String, heredoc: &Heredoc| text + "\n" + &heredoc.content + &heredoc.name;
        self.heredocs.iter().fold(text.to_owned(), append)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Heredoc {
    pub name: String,
    /// True if the heredoc marker is quoted, as in `<<"EOF"`. Variables in the content of such a heredoc are not
    /// expanded.
    pub quoted: bool,
    /// True for `<<-EOF`, which strips leading tabs from each line.
    pub indented: bool,
    pub content: String,
}

/// Splits a Dockerfile into logical lines, one per instruction. Also returns the file's escape character, which the `#
/// escape=` directive can set.
pub(super) fn logical_lines(text: &str) -> Result<(char, Vec<Line>), DockerfileError> {
    let escape = match directive(text, "escape") {
        None | Some((_, "\\")) => '\\',
        Some((_, "`")) => '`',
        Some((line, other)) => {
            return Err(DockerfileError::new(
                line,
                SyntaxError::InvalidEscapeDirective(other.to_owned()),
            ));
        }
    };
    Ok((escape, split(text, escape)?))
}

pub(super) fn split(text: &str, escape: char) -> Result<Vec<Line>, DockerfileError> {
    let mut found = Vec::new();
    let mut lines = text
        .lines()
        .enumerate()
        .map(|(index, line)| (index + 1, line));
    while let Some((number, first)) = lines.next() {
        if is_skipped(first) {
            continue;
        }
        let mut joined = String::new();
        let mut has_empty_continuation = false;
        let mut next = Some(first.trim_start());

        // Comments and empty lines inside a continued instruction do not end the instruction.
        while let Some(line) = next {
            match continued(line, escape) {
                Some(part) => joined.push_str(part),
                None => {
                    joined.push_str(line);
                    break;
                }
            }
            next = lines
                .by_ref()
                .map(|(_, line)| line)
                .inspect(|line| has_empty_continuation |= line.trim().is_empty())
                .find(|line| !is_skipped(line));
        }

        // Replace non-breaking spaces with ordinary spaces. Dockerfiles copied from slides or word processors often
        // contain them.
        let joined = joined.replace('\u{a0}', " ");
        let joined = joined.trim();
        let (keyword, rest) = joined
            .split_once(char::is_whitespace)
            .unwrap_or((joined, ""));
        let spelling = keyword.to_owned();
        let keyword = keyword.to_uppercase();
        let rest = rest.trim_start().to_owned();
        let mut heredocs = Vec::new();
        if allows_heredocs(&keyword, &rest) {
            for mut heredoc in arguments(&rest, escape)
                .iter()
                .filter_map(|word| parse_heredoc_marker(word))
            {
                let mut ended = false;
                for (_, line) in lines.by_ref() {
                    let line = match heredoc.indented {
                        true => line.trim_start_matches('\t'),
                        false => line,
                    };
                    if line == heredoc.name {
                        ended = true;
                        break;
                    }
                    heredoc.content.push_str(line);
                    heredoc.content.push('\n');
                }
                if !ended {
                    return Err(DockerfileError::new(
                        number,
                        SyntaxError::UnterminatedHeredoc { name: heredoc.name },
                    ));
                }
                heredocs.push(heredoc);
            }
        }

        found.push(Line {
            number,
            keyword,
            rest,
            heredocs,
            spelling,
            has_empty_continuation,
        });
    }
    Ok(found)
}

fn allows_heredocs(keyword: &str, rest: &str) -> bool {
    let keyword = match keyword {
        "ONBUILD" => rest.split_whitespace().next().unwrap_or_default(),
        _ => keyword,
    };
    matches!(keyword.to_uppercase().as_str(), "RUN" | "COPY" | "ADD")
}

/// Splits `text` into words, of which a heredoc marker is one even if it is written as `<< EOF`.
pub(super) fn arguments(text: &str, escape: char) -> Vec<String> {
    let mut arguments = Vec::<String>::new();
    let mut is_arithmetic = false;
    for word in words::split(text, escape) {
        // Within `$(( a << b ))`, the operator is a shift.
        let was_arithmetic = is_arithmetic;
        is_arithmetic = (is_arithmetic || word.contains("((")) && !word.contains("))");
        match arguments.last_mut() {
            Some(last) if !was_arithmetic && matches!(last.as_str(), "<<" | "<<-") => {
                last.push_str(&word)
            }
            _ => arguments.push(word),
        }
    }
    arguments
}

fn is_skipped(line: &str) -> bool {
    let line = line.trim_start();
    line.is_empty() || line.starts_with('#')
}

/// Returns the line number and the value of a parser directive.
pub(super) fn directive<'a>(text: &'a str, wanted: &str) -> Option<(usize, &'a str)> {
    for (index, line) in text.lines().enumerate() {
        let (name, value) = line.trim().strip_prefix('#')?.split_once('=')?;
        let name = name.trim();
        if name.is_empty()
            || !name
                .chars()
                .all(|character| character.is_ascii_alphanumeric())
        {
            break;
        }
        if name.eq_ignore_ascii_case(wanted) {
            return Some((index + 1, value.trim()));
        }
    }
    None
}

/// If the line ends with a line continuation, returns the line without the trailing escape character. A doubled escape
/// character is a literal, not a continuation.
fn continued(line: &str, escape: char) -> Option<&str> {
    let part = line.trim_end().strip_suffix(escape)?;
    (!part.ends_with(escape)).then_some(part)
}

/// Parses a heredoc marker: `<<EOF`, `<<-EOF` or `<<"EOF"`, optionally preceded by a file descriptor number.
fn parse_heredoc_marker(word: &str) -> Option<Heredoc> {
    let rest = word.trim_start_matches(|character: char| character.is_ascii_digit());
    let rest = rest.strip_prefix("<<")?;
    let (rest, indented) = match rest.strip_prefix('-') {
        Some(rest) => (rest, true),
        None => (rest, false),
    };
    let bare = ['"', '\'']
        .into_iter()
        .find_map(|quote| rest.strip_prefix(quote)?.strip_suffix(quote))
        .or(rest.strip_prefix('\\'));
    let name = bare.unwrap_or(rest);
    let is_name = name
        .chars()
        .next()
        .is_some_and(|character| character.is_alphabetic() || character == '_')
        && name
            .chars()
            .all(|character| character.is_alphanumeric() || matches!(character, '_' | '.' | '-'));
    is_name.then(|| Heredoc {
        name: name.to_owned(),
        quoted: bare.is_some(),
        indented,
        content: String::new(),
    })
}
