//! YAML parsing with resource limits. This crate is the workspace's only entry point to a YAML parser.
//!
//! The parser is `libyaml-safer`, a port of libyaml to safe Rust. Go's YAML parser is also a port of libyaml, so both
//! accept nearly the same syntax. Parsers that follow YAML 1.2 strictly reject manifests that kubectl accepts, such as
//! `args: [-]`, and read a block scalar at the end of the input differently.
//!
//! libyaml takes time quadratic in the nesting depth, and aliases can expand exponentially. [`Checked::new`] therefore
//! first streams the input through the parser and stops at the first exceeded limit. The check sees exactly the nesting
//! that the deserializer will see. For example, brackets in strings, comments and block scalars never count as nesting.
//!
//! The input is text. The result is a deserializer, or a [`LimitError`] that names the limit and the line.
//!
//! Invariant: parsing an input takes time and memory linear in its length plus [`MAX_ALIAS_BYTES`].
//!
//! The deserializer reads YAML 1.2, and is for configuration files. API objects are read and written by [`manifest`],
//! which follows kubectl and has the same limits.

#![forbid(unsafe_code)]

mod deserializer;
mod document;
mod error;
mod libyaml;
pub mod manifest;
mod scalar;
pub mod strings;
mod tags;

use std::collections::BTreeMap;

use serde::de::{DeserializeOwned, Error as _};

pub use deserializer::Deserializer;
use document::Document;
pub use error::{Error, Location};
use libyaml::{Event, EventKind, Parser};
pub use strings::from_str_with_string_scalars;

/// Maximum nesting depth of mappings and sequences, including through aliases. It equals the limit of `serde_json`, so
/// that any accepted YAML can be parsed again as JSON.
pub const MAX_DEPTH: usize = 127;

/// Maximum number of bytes that expanding YAML aliases may add, measured as the approximate size in JSON. This constant
/// exceeds the size of the largest stored object. For an input that is longer than this constant, the limit is the
/// input's length instead.
pub const MAX_ALIAS_BYTES: usize = 2 * 1024 * 1024;

/// Limit on the sum of the nesting depths of all nodes, because libyaml's cost for a token grows with its depth. A CRD
/// of 1.5 MiB reaches a sum of about 2 million. For inputs of more than 1 MB, the limit is `MAX_TOTAL_DEPTH_PER_BYTE`
/// times the input length.
pub const MAX_TOTAL_DEPTH: usize = 8_000_000;
const MAX_TOTAL_DEPTH_PER_BYTE: usize = 8;

/// Maximum number of `%TAG` directives. libyaml compares each directive with all earlier directives, which takes
/// quadratic time. Manifests do not use `%TAG` at all.
pub const MAX_TAG_DIRECTIVES: usize = 64;

/// Maximum length of a tag. The limit is needed because a `%TAG` prefix is copied into every node that uses the prefix,
/// so a long prefix would multiply memory use.
pub const MAX_TAG_BYTES: usize = 256;

/// The number of bytes that a YAML node takes in JSON in addition to its content: two quotes or brackets, and a
/// separator.
const NODE_OVERHEAD_BYTES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Limit {
    #[error("nesting exceeds the limit of {MAX_DEPTH} levels")]
    Depth,
    #[error("too many deeply nested values: the sum of their depths exceeds the limit of {0}")]
    TotalDepth(usize),
    #[error("excessive aliasing: aliases expand to more than the limit of {0} bytes")]
    AliasBytes(usize),
    #[error("a YAML alias refers to a node that contains the alias itself")]
    RecursiveAlias,
    #[error("%TAG directives exceed the limit of {MAX_TAG_DIRECTIVES}")]
    TagDirectives,
    #[error("a tag exceeds the limit of {MAX_TAG_BYTES} bytes")]
    TagBytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {limit}")]
pub struct LimitError {
    pub limit: Limit,
    /// Number of the document, starting at 1.
    pub document: usize,
    pub line: u64,
}

/// Deserializes a single document. An exceeded limit is reported like a syntax error.
pub fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    let checked = Checked::new(text).map_err(Error::custom)?;
    T::deserialize(checked.deserializer())
}

/// The documents of YAML text that has passed this crate's checks on nesting depth, alias expansion and tags.
#[derive(Debug)]
pub struct Checked {
    /// Never empty: an input without a document counts as one empty document.
    documents: Vec<Document>,
}

impl Checked {
    /// Checks and parses YAML text. A syntax error is reported later, when its document is deserialized.
    pub fn new(text: &str) -> Result<Checked, LimitError> {
        // The parser would count a byte order mark as indentation of the first line.
        let text = text.trim_start_matches('\u{feff}');
        check_directives(text)?;
        let text = tags::separate_from_commas(text)?.text;
        Usage::measure(&text)?;
        Ok(Checked {
            documents: document::load(&text),
        })
    }

    /// Returns a deserializer for an input with a single document. It fails if the input has more documents.
    pub fn deserializer(&self) -> Deserializer<'_> {
        let first = Deserializer::new(&self.documents[0]);
        if self.documents.len() > 1 {
            first.rejecting_further_documents()
        } else {
            first
        }
    }

    /// Returns a deserializer for each document, up to the first one with a syntax error.
    pub fn documents(&self) -> impl Iterator<Item = Deserializer<'_>> {
        self.documents.iter().map(Deserializer::new)
    }
}

/// Enforces [`MAX_TAG_DIRECTIVES`]. The directives are counted in the raw text, because libyaml reads all of them
/// before it emits an event.
fn check_directives(text: &str) -> Result<(), LimitError> {
    const LINE_STARTS: [char; 6] = ['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}', '\u{feff}'];
    let mut directives = text
        .match_indices("%TAG")
        .filter(|(at, _)| *at == 0 || text[..*at].ends_with(LINE_STARTS));
    match directives.nth(MAX_TAG_DIRECTIVES) {
        None => Ok(()),
        Some((at, _)) => Err(LimitError {
            limit: Limit::TagDirectives,
            document: 1,
            line: text[..at].matches('\n').count() as u64 + 1,
        }),
    }
}

/// The size of a node with its aliases expanded.
#[derive(Clone, Copy)]
struct Size {
    bytes: usize,
    /// Levels of nesting; 0 for a scalar.
    height: usize,
}

/// Tracks how much of each limit has been used by the parser events seen so far.
#[derive(Default)]
struct Usage {
    input_bytes: usize,
    document: usize,
    /// The mappings and sequences that have started but not yet ended. If such a node has an anchor, its entry also
    /// holds the anchor's index in `sizes`.
    open: Vec<(Size, Option<usize>)>,
    /// The current document's anchors, as indexes into `sizes`.
    anchors: BTreeMap<String, usize>,
    /// The sizes of the nodes that have an anchor. An entry is `None` until the parser reaches the end of the node.
    sizes: Vec<Option<Size>>,
    alias_bytes: usize,
    total_depth: usize,
}

impl Usage {
    /// Parses YAML text, up to its first syntax error, and fails at the first exceeded limit.
    fn measure(text: &str) -> Result<(), LimitError> {
        let mut usage = Usage {
            input_bytes: text.len(),
            ..Usage::default()
        };
        Parser::new(text).events(|event| {
            let line = event.line;
            usage.add(event).map_err(|limit| usage.error(limit, line))
        })?;
        Ok(())
    }

    fn error(&self, limit: Limit, line: u64) -> LimitError {
        LimitError {
            limit,
            document: self.document,
            line,
        }
    }

    fn add(&mut self, event: Event<'_>) -> Result<(), Limit> {
        if event.tag.len() > MAX_TAG_BYTES {
            return Err(Limit::TagBytes);
        }
        let node = |bytes: usize, height| Size {
            bytes: bytes + NODE_OVERHEAD_BYTES,
            height,
        };
        match event.kind {
            EventKind::DocumentStart => {
                self.document += 1;
                self.anchors.clear();
                self.sizes.clear();
            }
            EventKind::Scalar { value, .. } => {
                let anchor = self.define(event.anchor);
                self.complete(node(value.len() + event.tag.len(), 0), anchor)?;
            }
            EventKind::SequenceStart | EventKind::MappingStart => {
                if self.open.len() == MAX_DEPTH {
                    return Err(Limit::Depth);
                }
                let anchor = self.define(event.anchor);
                self.open.push((node(event.tag.len(), 1), anchor));
            }
            EventKind::CollectionEnd => {
                if let Some((size, anchor)) = self.open.pop() {
                    self.complete(size, anchor)?;
                }
            }
            EventKind::Alias => {
                // An alias of an unknown anchor counts as an empty node. The deserializer reports the error later.
                let size = match event.anchor.and_then(|name| self.anchors.get(name)) {
                    Some(index) => self.sizes[*index].ok_or(Limit::RecursiveAlias)?,
                    None => node(0, 0),
                };
                if self.open.len() + size.height > MAX_DEPTH {
                    return Err(Limit::Depth);
                }
                self.alias_bytes += size.bytes;
                let limit = MAX_ALIAS_BYTES.max(self.input_bytes);
                if self.alias_bytes > limit {
                    return Err(Limit::AliasBytes(limit));
                }
                self.complete(size, None)?;
            }
            EventKind::DocumentEnd | EventKind::Other => {}
        }
        Ok(())
    }

    /// Registers an anchor and returns its index in `sizes`.
    fn define(&mut self, anchor: Option<&str>) -> Option<usize> {
        let index = self.sizes.len();
        self.anchors.insert(anchor?.to_owned(), index);
        self.sizes.push(None);
        Some(index)
    }

    /// Adds the size of a fully parsed YAML node to its parent, and records the size for the node's anchor. Fails if
    /// the sum of all nesting depths exceeds its limit.
    fn complete(&mut self, size: Size, anchor: Option<usize>) -> Result<(), Limit> {
        if let Some(index) = anchor {
            self.sizes[index] = Some(size);
        }
        if let Some((parent, _)) = self.open.last_mut() {
            parent.bytes += size.bytes;
            parent.height = parent.height.max(size.height + 1);
        }
        self.total_depth += self.open.len();
        let limit = MAX_TOTAL_DEPTH.max(self.input_bytes * MAX_TOTAL_DEPTH_PER_BYTE);
        if self.total_depth > limit {
            return Err(Limit::TotalDepth(limit));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn exceeded(text: &str) -> Option<Limit> {
        Checked::new(text).err().map(|error| error.limit)
    }

    #[test]
    fn ignores_a_byte_order_mark() {
        let parsed: BTreeMap<String, u8> = from_str("\u{feff}a: 1\r\nb: 2\r\n").unwrap();
        assert_eq!(parsed, BTreeMap::from([("a".into(), 1), ("b".into(), 2)]));
    }

    #[test]
    fn every_style_of_nesting_is_accepted_at_the_limit_and_rejected_past_it() {
        let styles: [fn(usize) -> String; 6] = [
            |depth| "[".repeat(depth) + &"]".repeat(depth),
            |depth| "{a: ".repeat(depth) + &"}".repeat(depth),
            |depth| "[\"]\", ']', # ]\n".repeat(depth) + &"]".repeat(depth),
            |depth| "- ".repeat(depth) + "a",
            |depth| (0..depth).map(|level| " ".repeat(level) + "a:\n").collect(),
            |depth| {
                let link = |level| format!("- &a{level} [*a{}]\n", level - 1);
                "- &a0 x\n".to_owned() + &(1..depth).map(link).collect::<String>()
            },
        ];
        for style in styles {
            from_str::<Value>(&style(MAX_DEPTH)).expect("input at the limit should parse");
            assert_eq!(exceeded(&style(MAX_DEPTH + 1)), Some(Limit::Depth));
        }
    }

    #[test]
    fn brackets_that_do_not_nest_are_accepted() {
        let many = "[{".repeat(1000);
        let text =
            format!("# {many}\na: '{many}'\nb: \"\\\"{many}\"\nc: |\n  {many}\nd: x{many}\n");
        let value: Value =
            from_str(&text).expect("brackets in strings and comments should not count as nesting");
        assert_eq!(value["c"], format!("{many}\n"));
    }

    #[test]
    fn an_error_names_the_document_the_line_and_the_limit() {
        let text = format!("a: 1\n---\nb: {}", "[".repeat(200));
        let error = Checked::new(&text).expect_err("the input should exceed the depth limit");
        assert_eq!(error.document, 2);
        let message = "line 3: nesting exceeds the limit of 127 levels";
        assert_eq!(error.to_string(), message);
        assert_eq!(
            from_str::<Value>(&text)
                .expect_err("the input should exceed the depth limit")
                .to_string(),
            message
        );
    }

    #[test]
    fn aliases_may_expand_up_to_the_limit() {
        let scalar = "x".repeat(1024 - NODE_OVERHEAD_BYTES);
        let aliases = |count| format!("- &a {scalar}\n{}", "- *a\n".repeat(count));
        from_str::<Value>(&aliases(MAX_ALIAS_BYTES / 1024))
            .expect("input at the limit should parse");
        assert_eq!(
            exceeded(&aliases(MAX_ALIAS_BYTES / 1024 + 1)),
            Some(Limit::AliasBytes(MAX_ALIAS_BYTES))
        );
        assert_eq!(exceeded("&a [*a]"), Some(Limit::RecursiveAlias));
    }

    #[test]
    fn an_alias_refers_to_the_latest_anchor_of_its_name() {
        let text = "[é, &a one, *a, &a two, *a, &b three, *b, '&a *a']";
        let values: Vec<String> = from_str(text).expect("a redefined anchor should be accepted");
        assert_eq!(
            values,
            ["é", "one", "one", "two", "two", "three", "three", "&a *a"]
        );
        assert!(from_str::<Value>("[&a 1, &a 2, *b]").is_err());
    }

    #[test]
    fn tags_are_limited() {
        let directives = |count| {
            let all: String = (0..count)
                .map(|index| format!("%TAG !a{index}! x\n"))
                .collect();
            all + "--- a"
        };
        from_str::<Value>(&directives(MAX_TAG_DIRECTIVES))
            .expect("input at the limit should parse");
        let past = directives(MAX_TAG_DIRECTIVES + 1);
        assert_eq!(exceeded(&past), Some(Limit::TagDirectives));
        let tag = |bytes: usize| format!("%TAG !e! {}\n--- !e!t a", "x".repeat(bytes - 1));
        assert_eq!(exceeded(&tag(MAX_TAG_BYTES)), None);
        assert_eq!(exceeded(&tag(MAX_TAG_BYTES + 1)), Some(Limit::TagBytes));
    }

    #[test]
    fn a_block_scalar_may_end_the_input_without_a_line_break() {
        for (text, expected) in [
            ("|\n  x", "x"),
            (">\n  x\n  y", "x y"),
            ("|+\n  x\n  ", "x\n"),
            ("|\n  x\n  ", "x\n"),
        ] {
            assert_eq!(from_str::<String>(text).unwrap(), expected);
        }
    }

    #[test]
    fn a_backslash_at_the_end_of_the_input_is_a_syntax_error() {
        assert!(from_str::<Value>("a: \"\\").is_err());
    }

    #[test]
    fn a_comma_may_follow_a_tag() {
        let values: Vec<String> = from_str("[!!str, 'a !b, c', d !e, f]").unwrap();
        assert_eq!(values, ["", "a !b, c", "d !e", "f"]);
        assert!(from_str::<Value>("[!a, @").is_err());
    }

    #[test]
    fn a_type_error_names_the_path_and_the_position() {
        let error = from_str::<BTreeMap<String, Vec<u8>>>("a:\n- 1\n- []\n").unwrap_err();
        assert_eq!(
            error.to_string(),
            "a[1]: invalid type: sequence, expected u8 at line 3 column 3"
        );
    }

    #[test]
    fn a_string_field_keeps_the_spelling_of_a_scalar() {
        let values: Vec<String> = from_str("[1.50, 0x10, true, ~]").unwrap();
        assert_eq!(values, ["1.50", "0x10", "true", "~"]);
    }

    #[test]
    fn a_second_document_is_rejected() {
        assert!(from_str::<Value>("a: 1\n---\nb: 2\n").is_err());
    }
}
