//! Safe, streaming access to libyaml, the parser that `serde_yaml_ng` uses. `serde_yaml_ng` itself does not expose
//! parser events.

use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::ops::Range;

pub struct Event<'a> {
    pub kind: EventKind<'a>,
    /// The anchor that the node defines, or that the alias refers to.
    pub anchor: Option<&'a [u8]>,
    /// The node's tag after `%TAG` expansion. It is empty if the node has none.
    pub tag: &'a [u8],
    /// Line number, starting at 1.
    pub line: u64,
    /// The event's byte range in the input.
    pub span: Range<usize>,
}

pub enum EventKind<'a> {
    DocumentStart,
    DocumentEnd,
    Scalar { value: &'a [u8], style: Style },
    Alias,
    SequenceStart,
    MappingStart,
    CollectionEnd,
    Other,
}

/// How a scalar is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Style {
    Plain,
    DoubleQuoted,
    Other,
}

/// Where and why the parser stopped.
pub struct End {
    /// The byte offset at which the last event ends.
    pub offset: usize,
    /// libyaml's message, with its position, if the input is not valid YAML.
    pub syntax_error: Option<String>,
}

/// An anchor (`&name`) or an alias (`*name`), with the byte range of its name.
pub struct Reference {
    pub is_anchor: bool,
    pub name: Range<usize>,
}

pub struct Parser<'a> {
    /// The libyaml parser. It is heap-allocated and only accessed through this pointer, because libyaml stores the
    /// parser's address.
    raw: *mut MaybeUninit<unsafe_libyaml::yaml_parser_t>,
    input: &'a str,
}

impl<'a> Parser<'a> {
    pub fn new(text: &'a str) -> Parser<'a> {
        let raw = Box::into_raw(Box::new(
            MaybeUninit::<unsafe_libyaml::yaml_parser_t>::uninit(),
        ));
        // SAFETY: `raw` is a valid allocation, and `yaml_parser_initialize` initializes it. That call cannot return a
        // failure, because it aborts the process if it runs out of memory. `text` outlives the parser.
        unsafe {
            let _ = unsafe_libyaml::yaml_parser_initialize(raw.cast());
            unsafe_libyaml::yaml_parser_set_encoding(
                raw.cast(),
                unsafe_libyaml::YAML_UTF8_ENCODING,
            );
            unsafe_libyaml::yaml_parser_set_input_string(
                raw.cast(),
                text.as_ptr(),
                text.len() as u64,
            );
        }
        Parser { raw, input: text }
    }

    /// Calls `visit` for each event, up to the end of the input or the first syntax error.
    pub fn events<E>(self, mut visit: impl FnMut(Event<'_>) -> Result<(), E>) -> Result<End, E> {
        let mut end = End {
            offset: 0,
            syntax_error: None,
        };
        loop {
            let Some(event) = self.next_event() else {
                end.syntax_error = Some(self.syntax_error());
                return Ok(end);
            };
            end.offset = event.0.end_mark.index as usize;
            if event.is_last() {
                return Ok(end);
            }
            visit(event.view())?;
        }
    }

    /// Returns `None` at a syntax error.
    fn next_event(&self) -> Option<RawEvent> {
        let mut raw = MaybeUninit::<unsafe_libyaml::yaml_event_t>::uninit();
        // SAFETY: the parser is initialized. A successful call initializes the event.
        unsafe {
            if unsafe_libyaml::yaml_parser_parse(self.raw.cast(), raw.as_mut_ptr()).fail {
                return None;
            }
            Some(RawEvent(raw.assume_init()))
        }
    }

    /// Describes the error at which the parser has stopped.
    fn syntax_error(&self) -> String {
        // SAFETY: the parser is initialized, and no call into libyaml is in progress.
        let parser = unsafe { (*self.raw).assume_init_ref() };
        // SAFETY: the problem is null or a static C string.
        let problem = unsafe { c_string(parser.problem.cast()) };
        // SAFETY: the context is null or a static C string.
        let context = unsafe { c_string(parser.context.cast()) };
        let problem = String::from_utf8_lossy(problem.unwrap_or(b"invalid YAML"));

        // A forbidden character is reported with a byte offset instead of a position.
        if parser.error == unsafe_libyaml::YAML_READER_ERROR {
            let before = self.input.bytes().take(parser.problem_offset as usize);
            let line = before.filter(|byte| *byte == b'\n').count() + 1;
            return format!("{problem} at line {line}");
        }

        let mut message = format!("{problem} at {}", position(parser.problem_mark));
        if let Some(context) = context {
            message += &format!(", {}", String::from_utf8_lossy(context));
            if parser.context_mark.index != parser.problem_mark.index {
                message += &format!(" at {}", position(parser.context_mark));
            }
        }
        message
    }

    /// Returns the anchors and aliases that start before the byte offset `end`.
    pub fn references(self, end: usize) -> Vec<Reference> {
        let mut references = Vec::new();
        loop {
            let mut raw = MaybeUninit::<unsafe_libyaml::yaml_token_t>::uninit();
            // SAFETY: the parser is initialized. A successful call initializes the token, which is read and then freed
            // once.
            let (kind, span) = unsafe {
                if unsafe_libyaml::yaml_parser_scan(self.raw.cast(), raw.as_mut_ptr()).fail {
                    return references;
                }
                let raw = raw.assume_init_mut();
                let span = raw.start_mark.index as usize..raw.end_mark.index as usize;
                let kind = raw.type_;
                unsafe_libyaml::yaml_token_delete(raw);
                (kind, span)
            };
            match kind {
                _ if span.start >= end => return references,
                unsafe_libyaml::YAML_STREAM_END_TOKEN | unsafe_libyaml::YAML_NO_TOKEN => {
                    return references;
                }
                unsafe_libyaml::YAML_ANCHOR_TOKEN | unsafe_libyaml::YAML_ALIAS_TOKEN => references
                    .push(Reference {
                        is_anchor: kind == unsafe_libyaml::YAML_ANCHOR_TOKEN,
                        name: span.start + 1..span.end,
                    }),
                _ => {}
            }
        }
    }
}

impl Drop for Parser<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` allocated and initialized the parser, and nothing uses it after this.
        unsafe {
            unsafe_libyaml::yaml_parser_delete(self.raw.cast());
            drop(Box::from_raw(self.raw));
        }
    }
}

fn position(mark: unsafe_libyaml::yaml_mark_t) -> String {
    format!("line {} column {}", mark.line + 1, mark.column + 1)
}

/// # Safety
/// `text` must be null, or a C string that lives for `'a`.
unsafe fn c_string<'a>(text: *const u8) -> Option<&'a [u8]> {
    // SAFETY: the caller guarantees that a pointer other than null is a C string.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text.cast()) }.to_bytes())
}

/// An event that `yaml_parser_parse` has filled.
struct RawEvent(unsafe_libyaml::yaml_event_t);

impl RawEvent {
    fn is_last(&self) -> bool {
        matches!(
            self.0.type_,
            unsafe_libyaml::YAML_STREAM_END_EVENT | unsafe_libyaml::YAML_NO_EVENT
        )
    }

    fn view(&self) -> Event<'_> {
        let raw = &self.0;
        let none = std::ptr::null_mut();
        // SAFETY: the event's type selects the member of the union. Anchors and tags are null or C strings, and a
        // scalar's value is an allocation of at least `length` bytes. The event owns all of them.
        unsafe {
            let (kind, anchor, tag) = match raw.type_ {
                unsafe_libyaml::YAML_DOCUMENT_START_EVENT => (EventKind::DocumentStart, none, none),
                unsafe_libyaml::YAML_DOCUMENT_END_EVENT => (EventKind::DocumentEnd, none, none),
                unsafe_libyaml::YAML_ALIAS_EVENT => (EventKind::Alias, raw.data.alias.anchor, none),
                unsafe_libyaml::YAML_SCALAR_EVENT => {
                    let node = raw.data.scalar;
                    let value = std::slice::from_raw_parts(node.value, node.length as usize);
                    let style = match node.style {
                        unsafe_libyaml::YAML_PLAIN_SCALAR_STYLE => Style::Plain,
                        unsafe_libyaml::YAML_DOUBLE_QUOTED_SCALAR_STYLE => Style::DoubleQuoted,
                        _ => Style::Other,
                    };
                    (EventKind::Scalar { value, style }, node.anchor, node.tag)
                }
                unsafe_libyaml::YAML_SEQUENCE_START_EVENT => {
                    let node = raw.data.sequence_start;
                    (EventKind::SequenceStart, node.anchor, node.tag)
                }
                unsafe_libyaml::YAML_MAPPING_START_EVENT => {
                    let node = raw.data.mapping_start;
                    (EventKind::MappingStart, node.anchor, node.tag)
                }
                unsafe_libyaml::YAML_SEQUENCE_END_EVENT
                | unsafe_libyaml::YAML_MAPPING_END_EVENT => (EventKind::CollectionEnd, none, none),
                _ => (EventKind::Other, none, none),
            };
            Event {
                kind,
                anchor: c_string(anchor),
                tag: c_string(tag).unwrap_or_default(),
                line: raw.start_mark.line + 1,
                span: raw.start_mark.index as usize..raw.end_mark.index as usize,
            }
        }
    }
}

impl Drop for RawEvent {
    fn drop(&mut self) {
        // SAFETY: the event is initialized, and nothing uses it after this.
        unsafe { unsafe_libyaml::yaml_event_delete(&mut self.0) }
    }
}
