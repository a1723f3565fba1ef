//! Parses the API server's authentication and authorization configuration files.

use serde::Deserialize as _;
use serde::de::{DeserializeOwned, Error as _, IgnoredAny};
use trireme_yaml::{Checked, Error};

/// Deserializes the first YAML document. Empty documents, such as the one after a trailing `---`, may follow it.
///
/// # Errors
/// Fails if the document is invalid, or if another one has content. kube-apiserver ignores such content, but it could
/// be a restriction that the administrator relies on.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    let checked = Checked::new(text).map_err(Error::custom)?;
    let mut documents = checked.documents();
    let first = documents
        .next()
        .ok_or_else(|| Error::custom("the file is empty"))?;
    let configuration = T::deserialize(first)?;
    for document in documents {
        if Option::<IgnoredAny>::deserialize(document)?.is_some() {
            return Err(Error::custom("the file has more than one YAML document"));
        }
    }
    Ok(configuration)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::parse;

    #[test]
    fn trailing_separator_is_accepted() {
        for text in ["a: 1\n---", "---\na: 1\n---\n# comment\n---\n"] {
            assert_eq!(parse::<Value>(text).unwrap(), json!({"a": 1}));
        }
    }

    #[test]
    fn second_document_is_rejected() {
        assert!(parse::<Value>("a: 1\n---\nb: 2\n").is_err());
    }
}
