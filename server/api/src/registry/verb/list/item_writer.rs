//! Writes the items of a JSON list. As in Kubernetes, only custom resources repeat their type in a list.

use std::ops::Range;

use memchr::memmem::Finder;
use trireme_model::kinds::Kind;

use crate::request::respond::field_order;
use crate::storage::document::Document;
use crate::storage::store::METADATA_PREFIX;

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
        if self.keeps_type {
            item.write_json(out);
        } else if let Document::Stored(stored) = item
            && let Some(members) = stored.raw.strip_prefix(METADATA_PREFIX)
            && let Some([api_version, kind]) = self.find_type(members)
        {
            out.extend_from_slice(METADATA_PREFIX);
            stored.write_versioned(&members[..api_version.start], out);
            out.extend_from_slice(&members[api_version.end..kind.start]);
            out.extend_from_slice(&members[kind.end..]);
        } else {
            let start = out.len();
            item.write_json(out);
            field_order::remove_type(out, start);
        }
    }

    /// Finds `apiVersion` and `kind` without parsing, which would be a quarter of the cost of a list. A stored object
    /// has both after its metadata, so text that occurs only once is the top-level member.
    fn find_type(&self, json: &[u8]) -> Option<[Range<usize>; 2]> {
        let api_version = only_match(&self.api_version, json)?;

        // A member that follows `apiVersion` or ends the object is at the top level too, which saves a second search.
        let member = self.kind.needle();
        let members = json.strip_suffix(b"}")?;
        let kind = if json[api_version.end..].starts_with(member) {
            api_version.end..api_version.end + member.len()
        } else if members.ends_with(member) {
            members.len() - member.len()..members.len()
        } else {
            only_match(&self.kind, json)?
        };
        (api_version.end <= kind.start).then_some([api_version, kind])
    }
}

/// Returns the position of a text that occurs exactly once.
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
        for labels in &maps {
            for data in &maps {
                let expected = json!({"metadata": {"resourceVersion": "7", "labels": labels}, "data": data, "z": data});
                for members in [
                    format!(r#""kind":"ConfigMap","data":{data},"z":{data}"#),
                    format!(r#""data":{data},"kind":"ConfigMap","z":{data}"#),
                    format!(r#""data":{data},"z":{data},"kind":"ConfigMap""#),
                ] {
                    let raw = format!(
                        r#"{{"metadata":{{"labels":{labels}}},"apiVersion":"v1",{members}}}"#
                    );
                    let stored = Stored {
                        raw: raw.into(),
                        mod_revision: 7,
                    };
                    assert_eq!(written(Document::Value(stored.value().unwrap())), expected);
                    assert_eq!(written(Document::Stored(stored)), expected);
                }
            }
        }
    }

    fn written(item: Document) -> Value {
        let mut out = b"[".to_vec();
        ItemWriter::new(kinds::CONFIG_MAP).write(&item, &mut out);
        serde_json::from_slice(&out[1..]).unwrap()
    }
}
