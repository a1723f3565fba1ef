//! Decodes objects without `metadata.managedFields`. That field makes up half of a small object and is only needed for
//! writes.

use serde::de::Error as _;
use serde_json::{Error, Map, Value};
use trireme_json_scanner::Scanner;

/// The fields of a JSON object to skip while decoding. Each entry names a field and the nested fields to skip in it, or
/// in each of its items if it is a list.
#[derive(Clone, Copy)]
pub struct Skip<'a>(pub &'a [(&'a str, Skip<'a>)]);

impl Skip<'static> {
    /// Skips a field as a whole.
    pub const FIELD: Self = Skip(&[]);
    pub const MANAGED_FIELDS: (&'static str, Self) =
        ("metadata", Skip(&[("managedFields", Skip::FIELD)]));
}

impl Skip<'_> {
    fn read_value(self, scanner: &mut Scanner<'_>) -> Option<Value> {
        match scanner.peek()? {
            b'{' => self.read_object(scanner),
            b'[' => self.read_list(scanner),
            _ => read_whole(scanner.value()?).ok(),
        }
    }

    fn read_list(self, scanner: &mut Scanner<'_>) -> Option<Value> {
        let mut items = Vec::new();
        scanner.list(|scanner| {
            items.push(self.read_value(scanner)?);
            Some(())
        })?;
        Some(Value::Array(items))
    }

    fn read_object(self, scanner: &mut Scanner<'_>) -> Option<Value> {
        let mut members = Map::new();
        scanner.object(|name, scanner| {
            let value = match self.0.iter().find(|(field, _)| field.as_bytes() == name) {
                Some((_, Skip([]))) => return scanner.value().map(drop),
                Some((_, nested)) => nested.read_value(scanner)?,
                None => read_whole(scanner.value()?).ok()?,
            };
            members.insert(unescape(name)?, value);
            Some(())
        })?;
        Some(Value::Object(members))
    }
}

fn unescape(name: &[u8]) -> Option<String> {
    match name.contains(&b'\\') {
        true => serde_json::from_slice(&[b"\"", name, b"\""].concat()).ok(),
        false => as_text(name).ok().map(str::to_owned),
    }
}

/// Decodes an object from JSON, skipping `metadata.managedFields`.
pub fn read_unmanaged(json: &[u8]) -> Result<Value, Error> {
    read_without(json, Skip(&[Skip::MANAGED_FIELDS]))
}

/// Decodes an object that an API server has encoded, skipping some of its fields without validating them.
pub fn read_without(json: &[u8], skip: Skip<'_>) -> Result<Value, Error> {
    let object = skip.read_object(&mut Scanner::new(json));
    object.ok_or_else(|| Error::custom("expected a valid JSON object"))
}

/// Returns the JSON of an object without `metadata.managedFields`, or `None` if it does not have that field.
pub fn cut_managed_fields(json: &[u8]) -> Option<Vec<u8>> {
    const NAME: &[u8] = b"\"managedFields\":";

    let metadata = Scanner::new(json).member("metadata")?;
    let mut scanner = metadata.member("managedFields")?;
    let before = json[..json.len() - scanner.rest().len()].strip_suffix(NAME)?;
    scanner.value()?;
    // `name` always follows.
    let after = scanner.rest().strip_prefix(b",")?;
    Some([before, after].concat())
}

/// Decodes a whole object from JSON.
pub fn read_whole(json: &[u8]) -> Result<Value, Error> {
    serde_json::from_str(as_text(json)?)
}

/// Validates the UTF-8 of a document at once, which is faster than the parser's validation of each string.
fn as_text(json: &[u8]) -> Result<&str, Error> {
    std::str::from_utf8(json).map_err(Error::custom)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_managed_fields_are_skipped() {
        let object = json!({"metadata": {"name": "a", "managedFields": [{"manager": "x"}]},
            "data": {"managedFields": "kept", "metadata": "kept"}, "managedFields": 1, "a\"b": 2});
        let mut expected = object.clone();
        expected["metadata"] = json!({"name": "a"});
        assert_eq!(
            read_unmanaged(object.to_string().as_bytes()).unwrap(),
            expected
        );
        assert!(read_unmanaged(b"[]").is_err());
    }

    #[test]
    fn only_the_managed_fields_of_the_object_itself_are_cut() {
        let inner = json!({"managedFields": [{}], "name": "b"});
        let mut object =
            json!({"data": inner, "metadata": {"labels": inner, "name": "a"}, "spec": inner});
        let expected = object.to_string().into_bytes();
        assert_eq!(cut_managed_fields(&expected), None);

        object["metadata"]["managedFields"] = json!([{"manager": "],"}]);
        let cut = cut_managed_fields(object.to_string().as_bytes());
        assert_eq!(cut, Some(expected));
    }

    #[test]
    fn fields_are_skipped_in_each_item_of_a_list() {
        let item = Skip(&[("env", Skip::FIELD)]);
        let object = json!({"a": [{"name": "x", "env": [1]}, {"name": "y"}], "b": null, "env": 1});
        assert_eq!(
            read_without(
                object.to_string().as_bytes(),
                Skip(&[("a", item), ("b", item)])
            )
            .unwrap(),
            json!({"a": [{"name": "x"}, {"name": "y"}], "b": null, "env": 1})
        );
    }
}
