//! Conversion between YAML and JSON with the rules of `sigs.k8s.io/yaml`, which kubectl, Helm, kube-apiserver and the
//! kubelet use.
//!
//! These rules are close to YAML 1.1: `0755` is an octal number, `no` is a boolean, and `<<` merges mappings.

mod convert;
mod error;
mod escapes;
mod scalar;
mod tree;
mod write;

use std::borrow::Cow;

use crate::libyaml::Parser;
use crate::{LimitError, Usage, check_directives};
pub use convert::{Document, Duplicate};
pub use error::{Error, Problem};
pub use scalar::json_number;
pub use write::to_string;

/// Converts each document of a YAML stream to JSON, and returns it with its number, which starts at 1. An empty
/// document is null. The first invalid document is the last entry. An exceeded limit is the only entry.
pub fn documents(text: &str) -> Vec<(usize, Result<Document, Error>)> {
    let text = match prepare(text) {
        Ok(text) => text,
        Err(error) => return vec![(error.document, Err(error.into()))],
    };

    let mut documents = Vec::new();
    let mut builder = tree::Builder::default();
    let end = Parser::new(&text).events(|event| {
        if let Some(root) = builder.add(&event)? {
            documents.push(Ok(convert::to_json(&root)?));
        }
        Ok(())
    });

    let error = match end {
        Ok(end) => end.syntax_error.map(Error::Syntax),
        Err(error) => Some(error),
    };
    documents.extend(error.map(Err));
    (1..).zip(documents).collect()
}

/// Returns the text to give to libyaml, after checking it against the limits.
fn prepare(text: &str) -> Result<Cow<'_, str>, LimitError> {
    let text = text.trim_start_matches('\u{feff}');
    check_directives(text)?;
    let text = escapes::unescape_apostrophes(text)?;
    Usage::measure(&text)?;
    Ok(text)
}
