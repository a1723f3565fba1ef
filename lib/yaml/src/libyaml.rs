//! Safe, streaming access to libyaml, the parser that `serde_yaml_ng` uses. `serde_yaml_ng` itself does not expose
//! parser events.

use std::ffi::CStr;
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::ops::Range;

pub struct Event {
    pub kind: EventKind,
    /// The anchor that the node defines, or that the alias refers to.
    pub anchor: Option<Vec<u8>>,
    /// Length of the node's tag after `%TAG` expansion.
    pub tag_bytes: usize,
    /// Line number, starting at 1.
    pub line: u64,
}

pub enum EventKind {
    DocumentStart,
    Scalar { bytes: usize },
    Alias,
    CollectionStart,
    CollectionEnd,
    Other,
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
    input: PhantomData<&'a str>,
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
        Parser {
            raw,
            input: PhantomData,
        }
    }

    /// Calls `visit` for each event, up to the end of the input or the first syntax error. Returns the byte offset
    /// at which the last event ends.
    pub fn events<E>(self, mut visit: impl FnMut(Event) -> Result<(), E>) -> Result<usize, E> {
        let mut end = 0;
        loop {
            let mut raw = MaybeUninit::<unsafe_libyaml::yaml_event_t>::uninit();
            // SAFETY: the parser is initialized. A successful call initializes the event. The event is copied and then
            // freed exactly once.
            let (event, is_last) = unsafe {
                if unsafe_libyaml::yaml_parser_parse(self.raw.cast(), raw.as_mut_ptr()).fail {
                    return Ok(end);
                }
                let raw = raw.assume_init_mut();
                end = raw.end_mark.index as usize;
                let is_last = matches!(
                    raw.type_,
                    unsafe_libyaml::YAML_STREAM_END_EVENT | unsafe_libyaml::YAML_NO_EVENT
                );
                let event = copy(raw);
                unsafe_libyaml::yaml_event_delete(raw);
                (event, is_last)
            };
            if is_last {
                return Ok(end);
            }
            visit(event)?;
        }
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

/// # Safety
/// `raw` must have been filled by `yaml_parser_parse`, and not been deleted.
unsafe fn copy(raw: &unsafe_libyaml::yaml_event_t) -> Event {
    let none = std::ptr::null_mut();
    // SAFETY: the event's type selects the member of the union. Anchors and tags are null or C strings that the event owns.
    unsafe {
        let (kind, anchor, tag) = match raw.type_ {
            unsafe_libyaml::YAML_DOCUMENT_START_EVENT => (EventKind::DocumentStart, none, none),
            unsafe_libyaml::YAML_ALIAS_EVENT => (EventKind::Alias, raw.data.alias.anchor, none),
            unsafe_libyaml::YAML_SCALAR_EVENT => {
                let node = raw.data.scalar;
                let bytes = node.length as usize;
                (EventKind::Scalar { bytes }, node.anchor, node.tag)
            }
            unsafe_libyaml::YAML_SEQUENCE_START_EVENT => {
                let node = raw.data.sequence_start;
                (EventKind::CollectionStart, node.anchor, node.tag)
            }
            unsafe_libyaml::YAML_MAPPING_START_EVENT => {
                let node = raw.data.mapping_start;
                (EventKind::CollectionStart, node.anchor, node.tag)
            }
            unsafe_libyaml::YAML_SEQUENCE_END_EVENT | unsafe_libyaml::YAML_MAPPING_END_EVENT => {
                (EventKind::CollectionEnd, none, none)
            }
            _ => (EventKind::Other, none, none),
        };
        let bytes =
            |text: *mut u8| (!text.is_null()).then(|| CStr::from_ptr(text.cast()).to_bytes());
        Event {
            kind,
            anchor: bytes(anchor).map(<[u8]>::to_vec),
            tag_bytes: bytes(tag).map_or(0, <[u8]>::len),
            line: raw.start_mark.line + 1,
        }
    }
}
