//! Field and label selectors in the format of a SubjectAccessReview (KEP-4601).
//!
//! Selectors only narrow a request. A selector that cannot be represented is therefore left out, which makes an
//! authorizer evaluate a broader request.

use serde_json::{Value, json};
use trireme_model::json::items;
use trireme_model::selector::{FieldSelector, LabelSelector, Operator};

/// The requirements of a request's selectors. Each is an object with `key`, `operator` and `values`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Selectors {
    pub fields: Vec<Value>,
    pub labels: Vec<Value>,
}

impl Selectors {
    pub fn of(fields: Option<&FieldSelector>, labels: Option<&LabelSelector>) -> Selectors {
        let fields = fields.map_or(&[][..], FieldSelector::requirements).iter();
        let fields = fields.map(|term| field_requirement(&term.field, term.equal, &term.value));
        Selectors {
            fields: fields.collect(),
            labels: labels.map(label_requirements).unwrap_or_default(),
        }
    }

    /// Parses selectors without knowing the kind, so any field name is accepted.
    pub fn parse(fields: &str, labels: &str) -> Selectors {
        let labels = LabelSelector::parse(labels).ok();
        Selectors {
            fields: parse_fields(fields).unwrap_or_default(),
            labels: labels.as_ref().map(label_requirements).unwrap_or_default(),
        }
    }

    /// Reads the selectors from the `resourceAttributes` of an access review.
    pub fn from_review(attributes: &Value) -> Selectors {
        let raw = |field: &str| attributes[field]["rawSelector"].as_str().unwrap_or("");
        let listed = |field: &str| items(&attributes[field]["requirements"]).iter();
        let mut selectors = Selectors::parse(raw("fieldSelector"), raw("labelSelector"));

        let fields = listed("fieldSelector").filter(|term| {
            matches!(term["operator"].as_str(), Some("In" | "NotIn"))
                && items(&term["values"]).len() == 1
        });
        selectors.fields.extend(fields.cloned());
        let labels = listed("labelSelector").filter(|term| {
            let operator = term["operator"].as_str();
            matches!(operator, Some("In" | "NotIn" | "Exists" | "DoesNotExist"))
        });
        selectors.labels.extend(labels.cloned());
        selectors
    }

    /// Returns the object name that the field selector requires, if any.
    pub fn name(&self) -> Option<&str> {
        let mut terms = self.fields.iter();
        let term = terms.find(|term| term["key"] == "metadata.name" && term["operator"] == "In")?;
        term["values"][0].as_str()
    }
}

fn field_requirement(field: &str, is_equal: bool, value: &str) -> Value {
    let operator = if is_equal { "In" } else { "NotIn" };
    json!({ "key": field, "operator": operator, "values": [value] })
}

/// Returns `None` for a selector that is invalid or contains escape sequences.
fn parse_fields(text: &str) -> Option<Vec<Value>> {
    if text.contains('\\') {
        return None;
    }
    let terms = text.split(',').filter(|term| !term.is_empty());
    let requirements = terms.map(|term| {
        let (field, value) = term.split_once('=')?;
        let (field, is_equal, value) = match field.strip_suffix('!') {
            Some(field) => (field, false, value),
            None => (field, true, value.strip_prefix('=').unwrap_or(value)),
        };
        (!value.contains('=')).then(|| field_requirement(field, is_equal, value))
    });
    requirements.collect()
}

fn label_requirements(selector: &LabelSelector) -> Vec<Value> {
    let requirements = selector.requirements().iter().filter_map(|term| {
        let operator = match term.operator {
            Operator::Equals | Operator::DoubleEquals | Operator::In => "In",
            Operator::NotEquals | Operator::NotIn => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
            Operator::GreaterThan | Operator::LessThan => return None,
        };
        let mut requirement = json!({ "key": term.key, "operator": operator });
        if !term.values.is_empty() {
            requirement["values"] = json!(term.values);
        }
        Some(requirement)
    });
    requirements.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_become_requirements() {
        let selectors = Selectors::parse("metadata.name==a,b!=c", "x,y>1");
        let fields = [
            json!({"key": "metadata.name", "operator": "In", "values": ["a"]}),
            json!({"key": "b", "operator": "NotIn", "values": ["c"]}),
        ];
        assert_eq!(selectors.fields, fields);
        assert_eq!(
            selectors.labels,
            [json!({"key": "x", "operator": "Exists"})]
        );
        assert_eq!(selectors.name(), Some("a"));
    }

    #[test]
    fn invalid_selectors_are_left_out() {
        for fields in ["a", "metadata.name=a,b", "a=b=c", r"a=b\,metadata.name=c"] {
            assert_eq!(Selectors::parse(fields, "in in ("), Selectors::default());
        }
    }
}
