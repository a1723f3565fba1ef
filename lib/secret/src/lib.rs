//! Keeps passwords, tokens and keys out of logs, events and error messages.
//!
//! A secret can leak in two ways. Once it is parsed, code can format it: [`Secret`] prevents that. While it is parsed, the
//! parser can quote it in an error: [`redact_parse_error`] removes the quotation.
//!
//! Invariant: the text of a [`Secret`] is reachable only through [`Secret::expose`] and [`exposed::serialize`].
//!
//! Non-goals: erasing memory, and comparison in constant time.

#![forbid(unsafe_code)]

use std::fmt;

use serde::{Deserialize, Deserializer, Serializer};

/// A password, token or key. It implements neither `Display` nor `Serialize`, and its `Debug` output is a placeholder.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Returns the text, to send it to the service that it is meant for.
    pub fn expose(&self) -> &str {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret(text)
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Secret {
        Secret(text.to_owned())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("[redacted]")
    }
}

/// Serializes a [`Secret`] in the clear, for `#[serde(with = "trireme_secret::exposed")]`.
pub mod exposed {
    use super::{Deserialize, Deserializer, Secret, Serializer};

    pub fn serialize<S: Serializer>(secret: &Secret, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(secret.expose())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Secret, D::Error> {
        Secret::deserialize(deserializer)
    }
}

/// Returns the message of a serde error without the input that it quotes. The kind of mistake and its position remain, as
/// in `invalid type: string, expected a map at line 1 column 9`.
///
/// serde's errors have no structure besides their text. Every quotation starts with `"` or `` ` ``, and the parser's
/// expectation and position follow the last one.
pub fn redact_parse_error(error: &dyn fmt::Display) -> String {
    const QUOTES: [char; 2] = ['"', '`'];

    let message = error.to_string();
    // These messages quote only the parser's own syntax, or the name of one of the target's fields.
    let quotes_no_input = ["expected `", "missing field `", "duplicate field `"]
        .iter()
        .any(|start| message.starts_with(start));
    match (message.find(QUOTES), message.rfind(QUOTES)) {
        (Some(first), Some(last)) if !quotes_no_input => {
            format!("{}{}", message[..first].trim_end(), &message[last + 1..])
        }
        _ => message,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    #[allow(dead_code)]
    struct Login {
        password: Secret,
        options: Option<BTreeMap<String, bool>>,
    }

    fn redacted(json: &str) -> String {
        redact_parse_error(&serde_json::from_str::<Login>(json).unwrap_err())
    }

    #[test]
    fn debug_output_has_no_secret() {
        let login: Login = serde_json::from_str(r#"{"password": "4711"}"#).unwrap();
        assert_eq!(login.password.expose(), "4711");
        assert!(!format!("{login:?}").contains("4711"));
    }

    #[test]
    fn no_parse_error_quotes_its_input() {
        for json in [
            r#""4711""#,
            r#"{"password": 4711}"#,
            r#"{"password": 4711.5}"#,
            r#"{"password:4711": null}"#,
            r#"{"password": "", "options": "a\", expected `4711`"}"#,
            r#"{"password": "", "options": {"a": "4711"}}"#,
        ] {
            let message = redacted(json);
            assert!(!message.contains("4711"), "{message}");
            assert!(message.contains("at line 1 column"), "{message}");
        }
    }

    #[test]
    fn the_kind_of_mistake_remains() {
        assert_eq!(
            redacted(r#"{"options": "x"}"#),
            "invalid type: string, expected a map at line 1 column 15"
        );
        assert!(redacted("{}").starts_with("missing field `password`"));
        assert!(redacted(r#"{"password" "x"}"#).starts_with("expected `:`"));
    }
}
