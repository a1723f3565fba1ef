//! Label selector matching for typed objects.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

pub(crate) type Labels = BTreeMap<String, String>;

fn label<'a>(labels: Option<&'a Labels>, name: &str) -> Option<&'a str> {
    labels?.get(name).map(String::as_str)
}

/// Returns true if the label selector matches the labels. An empty selector matches everything, and an unknown operator
/// matches nothing.
pub(crate) fn selects(selector: &LabelSelector, labels: Option<&Labels>) -> bool {
    let by_labels = selector
        .match_labels
        .iter()
        .flatten()
        .all(|(name, value)| label(labels, name) == Some(value));
    by_labels
        && selector.match_expressions.iter().flatten().all(|term| {
            let actual = label(labels, &term.key);
            let listed = |actual: &str| term.values.iter().flatten().any(|value| value == actual);
            match term.operator.as_str() {
                "In" => actual.is_some_and(listed),
                "NotIn" => !actual.is_some_and(listed),
                "Exists" => actual.is_some(),
                "DoesNotExist" => actual.is_none(),
                _ => false,
            }
        })
}

/// Returns true if a plain label map, such as a Service's selector, matches the labels. An empty map matches nothing.
pub(crate) fn map_selects(selector: &Labels, labels: Option<&Labels>) -> bool {
    !selector.is_empty()
        && selector
            .iter()
            .all(|(name, value)| label(labels, name) == Some(value))
}

/// Returns a selector that matches no object, by using an unknown operator.
pub(crate) fn match_nothing() -> LabelSelector {
    let never = k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelectorRequirement {
        key: String::new(),
        operator: "Never".to_owned(),
        values: None,
    };
    LabelSelector {
        match_labels: None,
        match_expressions: Some(vec![never]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_operator_is_applied() {
        let labels: Labels =
            serde_json::from_value(json!({"app": "web", "tier": "front"})).unwrap();
        let check = |selector: serde_json::Value| {
            selects(&serde_json::from_value(selector).unwrap(), Some(&labels))
        };
        assert!(check(json!({})));
        assert!(check(json!({"matchLabels": {"app": "web"}})));
        assert!(!check(json!({"matchLabels": {"app": "db"}})));
        let expression = |operator: &str, key: &str, values: &[&str]| {
            check(
                json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]}),
            )
        };
        assert!(expression("In", "app", &["web", "db"]));
        assert!(!expression("In", "none", &["web"]));
        assert!(!expression("NotIn", "app", &["web"]));
        assert!(expression("NotIn", "none", &["web"]));
        assert!(expression("Exists", "tier", &[]));
        assert!(!expression("DoesNotExist", "tier", &[]));
        assert!(!expression("Gt", "tier", &["1"]));
        assert!(!map_selects(&Labels::new(), Some(&labels)));
    }
}
