//! A tag that a comma follows directly, as in `[!a, b]`. It is valid YAML, but `libyaml-safer` 0.3 panics on it, so a
//! space is inserted before the comma.

use std::borrow::Cow;

use crate::libyaml::{Event, EventKind, Parser, Style};
use crate::manifest::escapes;
use crate::{LimitError, Usage};

/// The characters other than letters and digits that a tag such as `!a` or `!!b` can contain.
const TAG_PUNCTUATION: &str = "-_;/?:@&=+$.%!~*'()";

/// Text in which the parser cannot reach a tag that a comma follows directly.
pub(crate) struct Separated<'a> {
    pub text: Cow<'a, str>,
    /// The line of the first tag that was separated from its comma.
    pub first_line: Option<u64>,
}

pub(crate) fn separate_from_commas(text: &str) -> Result<Separated<'_>, LimitError> {
    let candidates = commas_after_possible_tags(text);
    if candidates.is_empty() {
        return Ok(Separated {
            text: Cow::Borrowed(text),
            first_line: None,
        });
    }

    // Only the parser can tell a tag from the content of a scalar. It gets a copy with a space before each candidate.
    let (probe, spaces) = insert_spaces(text, &candidates);
    let probe = escapes::mask(&probe);
    Usage::measure(&probe)?;

    let mut commas = Vec::new();
    let mut first_line = None;
    let Ok(end) = Parser::new(&probe).events(|event| {
        if is_bare_tag(&event)
            && let Ok(index) = spaces.binary_search(&event.span.end)
        {
            commas.push(candidates[index]);
            first_line.get_or_insert(event.line);
        }
        Ok::<(), !>(())
    });

    // The parser reads ahead of its last event before it reports a syntax error, so the remaining spaces are kept.
    let first_unparsed = spaces.partition_point(|offset| *offset < end.offset);
    commas.extend_from_slice(&candidates[first_unparsed..]);
    commas.dedup();

    Ok(Separated {
        text: Cow::Owned(insert_spaces(text, &commas).0),
        first_line,
    })
}

/// Returns true for a node that has a tag and no content.
pub(crate) fn is_bare_tag(event: &Event<'_>) -> bool {
    let is_empty = matches!(
        event.kind,
        EventKind::Scalar {
            value: "",
            style: Style::Plain
        }
    );
    is_empty && !event.tag.is_empty()
}

/// Returns the offsets of the commas that follow text with the form of a tag.
fn commas_after_possible_tags(text: &str) -> Vec<usize> {
    if !text.contains('!') {
        return Vec::new();
    }
    let has_verbatim_tags = text.contains("!<");

    let mut commas = Vec::new();
    let mut is_in_tag = false;
    let mut previous = ' ';
    for (offset, character) in text.char_indices() {
        if character == ',' && (is_in_tag || (has_verbatim_tags && previous == '>')) {
            commas.push(offset);
        }
        is_in_tag = if is_in_tag {
            character.is_ascii_alphanumeric() || TAG_PUNCTUATION.contains(character)
        } else {
            character == '!' && !previous.is_ascii_alphanumeric() && previous != '<'
        };
        previous = character;
    }
    commas
}

/// Inserts a space at each of the ascending `offsets`. Returns the new text and the offsets of the spaces in it.
fn insert_spaces(text: &str, offsets: &[usize]) -> (String, Vec<usize>) {
    let mut spaced = String::with_capacity(text.len() + offsets.len());
    let mut spaces = Vec::with_capacity(offsets.len());
    let mut copied = 0;
    for &offset in offsets {
        spaced.push_str(&text[copied..offset]);
        // A colon and a space would turn unquoted text into a key.
        if spaced.ends_with(':') {
            spaced.push('_');
        }
        spaces.push(spaced.len());
        spaced.push(' ');
        copied = offset;
    }
    (spaced + &text[copied..], spaces)
}
