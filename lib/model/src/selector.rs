//! Label and field selectors, in the syntax and with the error texts of Kubernetes.
//!
//! [`LabelSelector`] covers both forms: the string of query parameters (`app=web,tier in (a,b)`)
//! and the `matchLabels`/`matchExpressions` object of specs.

mod fields;
mod syntax;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::Value;

use crate::status::Status;
pub use fields::{FieldRequirement, FieldSelector};

/// The operator of a label requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operator {
    Equals,
    DoubleEquals,
    NotEquals,
    In,
    NotIn,
    Exists,
    DoesNotExist,
    GreaterThan,
    LessThan,
}

/// One condition on one label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    pub key: String,
    pub operator: Operator,
    pub values: BTreeSet<String>,
}

/// A label selector. It matches if all of its requirements match, unless `matches_nothing` is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
    matches_nothing: bool,
}

/// A selector parse error, with the same text as Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(pub String);

impl From<syntax::SyntaxError> for SelectorError {
    fn from(error: syntax::SyntaxError) -> SelectorError {
        SelectorError(error.to_string())
    }
}

impl From<InvalidRequirement> for SelectorError {
    fn from(error: InvalidRequirement) -> SelectorError {
        SelectorError(error.to_string())
    }
}

impl From<SelectorError> for Status {
    fn from(error: SelectorError) -> Status {
        Status::bad_request(error.0)
    }
}

impl LabelSelector {
    /// Returns a selector that matches every object.
    pub fn everything() -> LabelSelector {
        LabelSelector {
            requirements: Vec::new(),
            matches_nothing: false,
        }
    }

    /// Returns a selector that matches no object.
    pub fn nothing() -> LabelSelector {
        LabelSelector {
            requirements: Vec::new(),
            matches_nothing: true,
        }
    }

    /// Creates an equality selector from a map, such as a Service's `spec.selector`. An empty map matches everything.
    pub fn from_map(labels: &BTreeMap<String, String>) -> LabelSelector {
        let requirements = labels
            .iter()
            .map(|(key, value)| Requirement {
                key: key.clone(),
                operator: Operator::Equals,
                values: BTreeSet::from([value.clone()]),
            })
            .collect();
        LabelSelector {
            requirements,
            matches_nothing: false,
        }
    }

    /// Parses the string syntax.
    pub fn parse(text: &str) -> Result<LabelSelector, SelectorError> {
        let mut requirements = syntax::parse(text)?;
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(LabelSelector {
            requirements,
            matches_nothing: false,
        })
    }

    /// Parses a `metav1.LabelSelector`. Null matches nothing, and an empty object matches everything.
    pub fn from_json(selector: &Value) -> Result<LabelSelector, SelectorError> {
        let Some(selector) = selector.as_object() else {
            return Ok(LabelSelector::nothing());
        };
        let mut requirements = Vec::new();
        if let Some(labels) = selector.get("matchLabels").and_then(Value::as_object) {
            for (key, value) in labels {
                let value = value.as_str().unwrap_or_default().to_string();
                requirements.push(requirement(
                    key.clone(),
                    Operator::Equals,
                    BTreeSet::from([value]),
                )?);
            }
        }

        let expressions = selector.get("matchExpressions").and_then(Value::as_array);
        for expression in expressions.into_iter().flatten() {
            let key = expression["key"].as_str().unwrap_or_default();
            let operator = match expression["operator"].as_str().unwrap_or_default() {
                "In" => Operator::In,
                "NotIn" => Operator::NotIn,
                "Exists" => Operator::Exists,
                "DoesNotExist" => Operator::DoesNotExist,
                other => {
                    return Err(SelectorError(format!(
                        "{other:?} is not a valid label selector operator"
                    )));
                }
            };
            let values = expression["values"].as_array();
            let values = values
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
                .map(String::from)
                .collect();
            requirements.push(requirement(key.to_string(), operator, values)?);
        }

        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(LabelSelector {
            requirements,
            matches_nothing: false,
        })
    }

    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        !self.matches_nothing
            && self
                .requirements
                .iter()
                .all(|r| r.matches(labels.get(&r.key).map(String::as_str)))
    }

    /// Returns true if the object's labels match the selector. Unlike [`LabelSelector::matches`], reads
    /// `metadata.labels` directly from the JSON object.
    pub fn matches_object(&self, object: &Value) -> bool {
        let labels = &object["metadata"]["labels"];
        !self.matches_nothing
            && self
                .requirements
                .iter()
                .all(|r| r.matches(labels.get(&r.key).and_then(Value::as_str)))
    }

    /// Returns the value that the selector requires for a label, if it allows exactly one.
    pub fn exact(&self, key: &str) -> Option<&str> {
        let equals = |operator| {
            matches!(
                operator,
                Operator::Equals | Operator::DoubleEquals | Operator::In
            )
        };
        let mut requirements = self.requirements.iter();
        let found =
            requirements.find(|requirement| requirement.key == key && equals(requirement.operator));
        let values = &found?.values;
        values
            .first()
            .filter(|_| values.len() == 1)
            .map(String::as_str)
    }

    /// Returns true if the selector matches every object.
    pub fn is_everything(&self) -> bool {
        self.requirements.is_empty() && !self.matches_nothing
    }

    /// Returns true if the selector matches no object.
    pub fn is_nothing(&self) -> bool {
        self.matches_nothing
    }

    pub fn requirements(&self) -> &[Requirement] {
        &self.requirements
    }
}

impl Requirement {
    fn matches(&self, value: Option<&str>) -> bool {
        match (self.operator, value) {
            (Operator::Exists, value) => value.is_some(),
            (Operator::DoesNotExist, value) => value.is_none(),
            (Operator::NotEquals | Operator::NotIn, None) => true,
            (Operator::NotEquals | Operator::NotIn, Some(value)) => !self.values.contains(value),
            (_, None) => false,
            (Operator::Equals | Operator::DoubleEquals | Operator::In, Some(value)) => {
                self.values.contains(value)
            }
            (Operator::GreaterThan | Operator::LessThan, Some(value)) => {
                let bound = self.values.first().and_then(|v| v.parse::<i64>().ok());
                match (value.parse::<i64>(), bound) {
                    (Ok(value), Some(bound)) if self.operator == Operator::GreaterThan => {
                        value > bound
                    }
                    (Ok(value), Some(bound)) => value < bound,
                    _ => false,
                }
            }
        }
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let values = || {
            let values: Vec<&str> = self.values.iter().map(String::as_str).collect();
            values.join(",")
        };
        let key = &self.key;
        match self.operator {
            Operator::Exists => write!(f, "{key}"),
            Operator::DoesNotExist => write!(f, "!{key}"),
            Operator::Equals => write!(f, "{key}={}", values()),
            Operator::DoubleEquals => write!(f, "{key}=={}", values()),
            Operator::NotEquals => write!(f, "{key}!={}", values()),
            Operator::GreaterThan => write!(f, "{key}>{}", values()),
            Operator::LessThan => write!(f, "{key}<{}", values()),
            Operator::In => write!(f, "{key} in ({})", values()),
            Operator::NotIn => write!(f, "{key} notin ({})", values()),
        }
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, requirement) in self.requirements.iter().enumerate() {
            if index > 0 {
                f.write_str(",")?;
            }
            write!(f, "{requirement}")?;
        }
        Ok(())
    }
}

/// The reason that a key, an operator and values do not form a requirement, with the same text as Kubernetes.
#[derive(Debug, thiserror::Error)]
enum InvalidRequirement {
    /// The error has no field path. Kubernetes then prints `<nil>`, which is how Go formats a nil pointer.
    #[error("<nil>: Invalid value: {key:?}: {}", problems.join("; "))]
    Key { key: String, problems: Vec<String> },
    #[error("values: Invalid value: []: for 'in', 'notin' operators, values set can't be empty")]
    MissingValues,
    #[error("values: Invalid value: [{}]: values set must be empty for exists and does not exist", quoted.join(","))]
    ForbiddenValues { quoted: Vec<String> },
    #[error(
        "values[{index}]: Invalid value: {value:?}: for 'Gt', 'Lt' operators, the value must be an integer"
    )]
    NotAnInteger { index: usize, value: String },
    #[error("values[{index}][{key}]: Invalid value: {value:?}: {}", problems.join("; "))]
    Value {
        index: usize,
        key: String,
        value: String,
        problems: Vec<String>,
    },
}

/// Validates and creates a requirement, like Kubernetes' `labels.NewRequirement`.
fn requirement(
    key: String,
    operator: Operator,
    values: BTreeSet<String>,
) -> Result<Requirement, InvalidRequirement> {
    check_key(&key)?;

    match operator {
        Operator::In | Operator::NotIn if values.is_empty() => {
            return Err(InvalidRequirement::MissingValues);
        }
        Operator::Exists | Operator::DoesNotExist if !values.is_empty() => {
            let quoted = values.iter().map(|value| format!("{value:?}")).collect();
            return Err(InvalidRequirement::ForbiddenValues { quoted });
        }
        Operator::GreaterThan | Operator::LessThan => {
            for (index, value) in values.iter().enumerate() {
                if value.parse::<i64>().is_err() {
                    return Err(InvalidRequirement::NotAnInteger {
                        index,
                        value: value.clone(),
                    });
                }
            }
        }
        _ => {}
    }

    for (index, value) in values.iter().enumerate() {
        let problems = label_value_problems(value);
        if !problems.is_empty() {
            return Err(InvalidRequirement::Value {
                index,
                key,
                value: value.clone(),
                problems,
            });
        }
    }

    Ok(Requirement {
        key,
        operator,
        values,
    })
}

/// Formats a label map as a selector: `a=b,c=d`, or `<none>` if it is empty.
pub fn format_label_map(labels: &Value) -> String {
    let pairs: Vec<String> = labels
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    if pairs.is_empty() {
        return "<none>".to_owned();
    }
    pairs.join(",")
}

fn check_key(key: &str) -> Result<(), InvalidRequirement> {
    let problems = qualified_name_problems(key);
    if problems.is_empty() {
        return Ok(());
    }
    Err(InvalidRequirement::Key {
        key: key.to_owned(),
        problems,
    })
}

/// Maximum length of a label value and of the name part of a label key.
const LABEL_MAX_BYTES: usize = 63;
/// Maximum length of a label key's prefix, which is a DNS subdomain.
const PREFIX_MAX_BYTES: usize = 253;

const INVALID_NAME_MESSAGE: &str = "must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";

fn is_valid_name(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes
        .iter()
        .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
        && bytes.first().is_some_and(u8::is_ascii_alphanumeric)
        && bytes.last().is_some_and(u8::is_ascii_alphanumeric)
}

fn is_dns_subdomain(text: &str) -> bool {
    text.split('.').all(|label| {
        let bytes = label.as_bytes();
        bytes
            .iter()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-')
            && bytes.first().is_some_and(|b| *b != b'-')
            && bytes.last().is_some_and(|b| *b != b'-')
    })
}

fn qualified_name_problems(key: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut parts = key.split('/');
    let first = parts.next().unwrap_or_default();
    let name = match (parts.next(), parts.next()) {
        (None, _) => first,
        (Some(name), None) => {
            if first.is_empty() {
                problems.push("prefix part must be non-empty".to_string());
            } else {
                if first.len() > PREFIX_MAX_BYTES {
                    problems.push(format!(
                        "prefix part must be no more than {PREFIX_MAX_BYTES} bytes"
                    ));
                }
                if !is_dns_subdomain(first) {
                    problems.push("prefix part a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')".to_string());
                }
            }
            name
        }
        _ => {
            return vec![format!(
                "a qualified name {INVALID_NAME_MESSAGE} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
    };
    if name.is_empty() {
        problems.push("name part must be non-empty".to_string());
    } else if name.len() > LABEL_MAX_BYTES {
        problems.push(format!(
            "name part must be no more than {LABEL_MAX_BYTES} bytes"
        ));
    }

    if !is_valid_name(name) {
        problems.push(format!("name part {INVALID_NAME_MESSAGE}"));
    }
    problems
}

fn label_value_problems(value: &str) -> Vec<String> {
    let mut problems = Vec::new();
    if value.len() > LABEL_MAX_BYTES {
        problems.push(format!("must be no more than {LABEL_MAX_BYTES} bytes"));
    }
    if !value.is_empty() && !is_valid_name(value) {
        problems.push("a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')".to_string());
    }
    problems
}

#[cfg(test)]
mod tests;
