//! Conversion between YAML and JSON with the rules of `sigs.k8s.io/yaml`, which kubectl, Helm, kube-apiserver and the
//! kubelet use.
//!
//! These rules are close to YAML 1.1: `0755` is an octal number, `no` is a boolean, and `<<` merges mappings.

mod colons;
mod convert;
mod error;
pub(crate) mod escapes;
mod scalar;
mod tree;
mod write;

use std::borrow::Cow;

use crate::libyaml::{Event, EventKind, Parser};
use crate::{LimitError, Usage, check_directives, tags};
pub use convert::{Document, Duplicate};
pub use error::{Error, Problem};
pub use scalar::json_number;
pub use write::to_string;

/// Converts each document of a YAML stream to JSON, and returns it with its number, which starts at 1. An empty
/// document is null. The first invalid document is the last entry. An exceeded limit is the only entry.
pub fn documents(text: &str) -> Vec<(usize, Result<Document, Error>)> {
    let documents = parse(text, tree::Builder::default());
    if let Some((_, Err(error))) = documents.last()
        && colons::is_rejection(error)
        && let Some(masked) = colons::mask(text)
    {
        return parse(&masked, tree::Builder::for_masked_colons());
    }
    documents
}

fn parse(text: &str, mut builder: tree::Builder) -> Vec<(usize, Result<Document, Error>)> {
    let (text, comma_after_tag_line) = match prepare(text) {
        Ok(prepared) => prepared,
        Err(error) => return vec![(error.document, Err(error.into()))],
    };

    let mut documents = Vec::new();
    let end = Parser::new(&text).events(|event| {
        reject_ambiguous(&text, &event, comma_after_tag_line)?;
        if let Some(root) = builder.add(&event)? {
            documents.push(Ok(convert::to_json(&root)?));
        }
        Ok(())
    });

    let error = match end {
        Ok(end) => end.syntax_error.map(|error| Error::Syntax(error.message)),
        Err(error) => Some(error),
    };
    documents.extend(error.map(Err));
    (1..).zip(documents).collect()
}

/// Rejects the mistakes that libyaml and Go's YAML parser both accept, with different results.
fn reject_ambiguous(
    text: &str,
    event: &Event<'_>,
    comma_after_tag_line: Option<u64>,
) -> Result<(), Error> {
    let before = text.get(..event.span.start).unwrap_or_default();
    match event.kind {
        _ if comma_after_tag_line == Some(event.line) && tags::is_bare_tag(event) => {
            Err(Problem::CommaAfterTag.at(event.line))
        }
        EventKind::Scalar { .. } | EventKind::SequenceStart
            if before.trim_end_matches(' ').ends_with("\n\u{feff}") =>
        {
            Err(Problem::ByteOrderMark.at(event.line))
        }
        _ => Ok(()),
    }
}

/// Returns the text to give to libyaml, after checking it against the limits, and the line of the first tag that a
/// comma follows.
fn prepare(text: &str) -> Result<(Cow<'_, str>, Option<u64>), LimitError> {
    let text = text.trim_start_matches('\u{feff}');
    check_directives(text)?;
    let separated = tags::separate_from_commas(text)?;
    let text = escapes::unescape_apostrophes(separated.text)?;
    Usage::measure(&text)?;
    Ok((text, separated.first_line))
}
