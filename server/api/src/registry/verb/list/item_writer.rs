//! Writes the items of a JSON list. As in Kubernetes, only custom resources repeat their type in a list.

use std::ops::Range;

use memchr::memmem::Finder;
use trireme_model::kinds::Kind;

use crate::request::respond::field_order;
use crate::storage::document::Document;

pub(super) struct ItemWriter {
    keeps_type: bool,
    api_version: Finder<'static>,
    kind: Finder<'static>,
}

impl ItemWriter {
    pub fn new(kind: &Kind) -> ItemWriter {
        let member =
            |name: &str, value: &str| Finder::new(&format!(",\"{name}\":\"{value}\"")).into_owned();
        ItemWriter {
            keeps_type: kind.is_custom(),
            api_version: member("apiVersion", &kind.api_version()),
            kind: member("kind", kind.kind()),
        }
    }

    pub fn write(&self, item: &Document, out: &mut Vec<u8>) {
        let start = out.len();
        item.write_json(out);
        if self.keeps_type {
            return;
        }
        match self.find_type(&out[start..]) {
            Some(members) => {
                for member in members.into_iter().rev() {
                    out.drain(start + member.start..start + member.end);
                }
            }
            None => field_order::remove_type(out, start),
        }
    }

    /// Finds `apiVersion` and `kind` without parsing, which would be a quarter of the cost of a list. A stored object
    /// has both after its metadata, so text that occurs only once is the top-level member.
    fn find_type(&self, json: &[u8]) -> Option<[Range<usize>; 2]> {
        if !json.starts_with(b"{\"metadata\":") {
            return None;
        }
        let api_version = only_match(&self.api_version, json)?;
        let kind = only_match(&self.kind, json)?;
        (api_version.end <= kind.start).then_some([api_version, kind])
    }
}

fn only_match(finder: &Finder<'_>, json: &[u8]) -> Option<Range<usize>> {
    let start = finder.find(json)?;
    let end = start + finder.needle().len();
    finder.find(&json[end..]).is_none().then_some(start..end)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use trireme_model::kinds;

    use super::*;
    use crate::storage::store::Stored;

    #[test]
    fn nested_members_that_look_like_the_type_are_kept() {
        let maps = [
            json!({}),
            json!({"a": "", "apiVersion": "v1"}),
            json!({"a": "", "kind": "ConfigMap"}),
            json!({"a": "", "apiVersion": "v1", "kind": "ConfigMap"}),
            json!({"a": r#","apiVersion":"v1","kind":"ConfigMap""#}),
        ];
        let writer = ItemWriter::new(kinds::CONFIG_MAP);
        for labels in &maps {
            for data in &maps {
                let raw = format!(
                    r#"{{"metadata":{{"labels":{labels}}},"apiVersion":"v1","data":{data},"kind":"ConfigMap"}}"#
                );
                let stored = Stored {
                    raw: raw.into(),
                    mod_revision: 7,
                };
                let expected =
                    json!({"metadata": {"resourceVersion": "7", "labels": labels}, "data": data});
                for item in [
                    Document::Value(stored.value().unwrap()),
                    Document::Stored(stored),
                ] {
                    let mut out = b"[".to_vec();
                    writer.write(&item, &mut out);
                    assert_eq!(
                        serde_json::from_slice::<Value>(&out[1..]).unwrap(),
                        expected
                    );
                }
            }
        }
    }
}
