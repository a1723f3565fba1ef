//! Streaming access to the events of `libyaml-safer`.
//!
//! Version 0.3 of that crate panics on three kinds of input. [`Parser`] prevents two of them by ending the input with a
//! line break: a block scalar, or a backslash in a quoted string, that reaches the end of the input. For the third, a
//! tag before a comma, callers must pass text through [`crate::tags`] first.

use std::io::{BufReader, Read as _};
use std::ops::Range;

use libyaml_safer::{Encoding, ErrorKind, EventData, Mark, ScalarStyle};

use crate::Location;

/// The line break that is added to an input that does not end with one. libyaml does not normalize this character (the
/// paragraph separator), so it can be recognized and removed at the end of a block scalar.
const FINAL_BREAK: &str = "\u{2029}";
const LINE_BREAKS: [char; 5] = ['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'];

/// The number of bytes that the parser decodes at a time, as in libyaml. Decoding takes four bytes for each character.
const READ_BUFFER_BYTES: usize = 16 * 1024;

pub struct Event<'a> {
    pub kind: EventKind<'a>,
    /// The anchor that the node defines, or that the alias refers to.
    pub anchor: Option<&'a str>,
    /// The node's tag after `%TAG` expansion. It is empty if the node has none.
    pub tag: &'a str,
    /// Line number, starting at 1.
    pub line: u64,
    /// Column number, starting at 1.
    pub column: u64,
    /// The event's byte range in the input.
    pub span: Range<usize>,
}

pub enum EventKind<'a> {
    DocumentStart,
    DocumentEnd,
    Scalar { value: &'a str, style: Style },
    Alias,
    SequenceStart,
    MappingStart,
    CollectionEnd,
    Other,
}

/// How a scalar is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    Plain,
    DoubleQuoted,
    Other,
}

/// Where and why the parser stopped.
pub struct End {
    /// The byte offset at which the last event ends.
    pub offset: usize,
    pub syntax_error: Option<SyntaxError>,
}

/// The reason why the input is not valid YAML.
pub struct SyntaxError {
    /// libyaml's message, with its position. It never quotes the input.
    pub message: String,
    pub location: Location,
}

pub struct Parser<'a> {
    input: &'a str,
}

impl<'a> Parser<'a> {
    pub fn new(input: &'a str) -> Parser<'a> {
        Parser { input }
    }

    /// Calls `visit` for each event, up to the end of the input or the first syntax error.
    pub fn events<E>(self, mut visit: impl FnMut(Event<'_>) -> Result<(), E>) -> Result<End, E> {
        let final_break = if self.input.ends_with(LINE_BREAKS) {
            ""
        } else {
            FINAL_BREAK
        };
        let bytes = self.input.as_bytes().chain(final_break.as_bytes());
        let mut parser = libyaml_safer::Parser::new();
        parser.set_encoding(Encoding::Utf8);
        parser.set_input(BufReader::with_capacity(READ_BUFFER_BYTES, bytes));

        let mut end = End {
            offset: 0,
            syntax_error: None,
        };
        loop {
            let event = match parser.parse() {
                Ok(event) => event,
                Err(error) => {
                    end.syntax_error = Some(self.syntax_error(&error));
                    return Ok(end);
                }
            };
            end.offset = self.offset(event.end_mark);
            if event.data == EventData::StreamEnd {
                return Ok(end);
            }
            visit(self.view(&event))?;
        }
    }

    fn view<'e>(&self, event: &'e libyaml_safer::Event) -> Event<'e> {
        let (kind, anchor, tag) = match &event.data {
            EventData::DocumentStart { .. } => (EventKind::DocumentStart, None, &None),
            EventData::DocumentEnd { .. } => (EventKind::DocumentEnd, None, &None),
            EventData::Alias { anchor } => (EventKind::Alias, Some(anchor), &None),
            EventData::Scalar {
                anchor,
                tag,
                value,
                style,
                ..
            } => (
                self.scalar(value, *style, event.end_mark),
                anchor.as_ref(),
                tag,
            ),
            EventData::SequenceStart { anchor, tag, .. } => {
                (EventKind::SequenceStart, anchor.as_ref(), tag)
            }
            EventData::MappingStart { anchor, tag, .. } => {
                (EventKind::MappingStart, anchor.as_ref(), tag)
            }
            EventData::SequenceEnd | EventData::MappingEnd => {
                (EventKind::CollectionEnd, None, &None)
            }
            EventData::StreamStart { .. } | EventData::StreamEnd => (EventKind::Other, None, &None),
        };
        let start = location(event.start_mark);
        Event {
            kind,
            anchor: anchor.map(String::as_str),
            tag: tag.as_deref().unwrap_or_default(),
            line: start.line,
            column: start.column,
            span: self.offset(event.start_mark)..self.offset(event.end_mark),
        }
    }

    fn scalar<'e>(&self, mut value: &'e str, style: ScalarStyle, end: Mark) -> EventKind<'e> {
        if self.is_after_final_break(end) {
            value = value.strip_suffix(FINAL_BREAK).unwrap_or(value);
        }
        let style = match style {
            ScalarStyle::Plain => Style::Plain,
            ScalarStyle::DoubleQuoted => Style::DoubleQuoted,
            _ => Style::Other,
        };
        EventKind::Scalar { value, style }
    }

    fn offset(&self, mark: Mark) -> usize {
        self.input.len().min(mark.index as usize)
    }

    fn is_after_final_break(&self, mark: Mark) -> bool {
        mark.index as usize > self.input.len()
    }

    fn syntax_error(&self, error: &libyaml_safer::Error) -> SyntaxError {
        let problem = error.problem();
        let Some(problem_mark) = error.problem_mark() else {
            let location = self.first_forbidden_character();
            let message = format!("{problem} at line {}", location.line);
            return SyntaxError { message, location };
        };

        let mut position = location(problem_mark);
        // libyaml itself reports the errors between tokens on a line after the last one.
        let is_within_token = error.kind() == ErrorKind::Scanner
            && error.context() != Some("while scanning a simple key");
        if is_within_token && self.is_after_final_break(problem_mark) {
            position.line -= 1;
            position.column = column_after(self.input);
        }

        let mut message = format!("{problem} at {position}");
        if let (Some(context), Some(context_mark)) = (error.context(), error.context_mark()) {
            message += &format!(", {context}");
            if context_mark.index != problem_mark.index {
                message += &format!(" at {}", location(context_mark));
            }
        }
        SyntaxError {
            message,
            location: position,
        }
    }

    /// Finds the character that the parser rejects without reporting a position.
    fn first_forbidden_character(&self) -> Location {
        let is_forbidden = |character: char| match character {
            '\t' | '\n' | '\r' | '\u{85}' => false,
            '\u{fffe}' | '\u{ffff}' => true,
            _ => character.is_control(),
        };
        let before = self.input.split(is_forbidden).next().unwrap_or_default();
        Location {
            line: before.matches('\n').count() as u64 + 1,
            column: column_after(before),
        }
    }
}

fn location(mark: Mark) -> Location {
    Location {
        line: mark.line + 1,
        column: mark.column + 1,
    }
}

/// Returns the column of the character that follows `text`.
fn column_after(text: &str) -> u64 {
    let last_line = text.rsplit(LINE_BREAKS).next().unwrap_or_default();
    last_line.chars().count() as u64 + 1
}
