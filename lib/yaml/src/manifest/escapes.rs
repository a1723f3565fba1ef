//! The escape sequence `\'`, which Go's YAML parser accepts in double-quoted strings, and libyaml rejects.

use std::borrow::Cow;

use crate::libyaml::{EventKind, Parser, Style};
use crate::{LimitError, Usage};

/// A character without a meaning in YAML.
const MASK: &str = "^";

/// Replaces `\'` with `'` in double-quoted strings.
pub(super) fn unescape_apostrophes(text: Cow<'_, str>) -> Result<Cow<'_, str>, LimitError> {
    let backslashes = escaping_backslashes(&text);
    if backslashes.is_empty() {
        return Ok(text);
    }

    // Only the parser can tell where the strings are. It gets a copy in which another character without a meaning in
    // YAML replaces each of these backslashes, so that all tokens keep their offsets.
    let masked = replace_at(&text, &backslashes, MASK);
    Usage::measure(&masked)?;

    let mut in_strings = Vec::new();
    let Ok(_) = Parser::new(&masked).events(|event| {
        if let EventKind::Scalar { style, .. } = event.kind
            && style == Style::DoubleQuoted
        {
            let first = backslashes.partition_point(|offset| *offset < event.span.start);
            let end = backslashes.partition_point(|offset| *offset < event.span.end);
            in_strings.extend_from_slice(&backslashes[first..end]);
        }
        Ok::<(), !>(())
    });
    Ok(Cow::Owned(replace_at(&text, &in_strings, "")))
}

/// Returns a copy with the same offsets that libyaml does not reject for this escape sequence.
pub(crate) fn mask(text: &str) -> String {
    replace_at(text, &escaping_backslashes(text), MASK)
}

/// Returns the offsets of the backslashes that precede an apostrophe and are not themselves escaped.
fn escaping_backslashes(text: &str) -> Vec<usize> {
    let is_escaped = |offset: usize| {
        let preceding_backslashes = offset - text[..offset].trim_end_matches('\\').len();
        preceding_backslashes % 2 == 1
    };
    text.match_indices("\\'")
        .map(|(offset, _)| offset)
        .filter(|offset| !is_escaped(*offset))
        .collect()
}

/// Replaces the ASCII characters at the ascending `offsets`.
fn replace_at(text: &str, offsets: &[usize], replacement: &str) -> String {
    let mut replaced = String::with_capacity(text.len());
    let mut copied = 0;
    for &offset in offsets {
        replaced.push_str(&text[copied..offset]);
        replaced.push_str(replacement);
        copied = offset + 1;
    }
    replaced + &text[copied..]
}
