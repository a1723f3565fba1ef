//! Merges `matchLabelKeys` and `mismatchLabelKeys` into the selectors of a new pod (KEP-3633 and KEP-3243).
//!
//! Schedulers then need not know these fields, and a later change of the pod's labels does not change its constraints.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trireme_model::json::items;
use trireme_model::meta::map_mut;

const OPERATORS: [(&str, &str); 2] = [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")];

pub(super) fn merge(pod: &mut Value) {
    let spec = &pod["spec"];
    if spec["affinity"].is_null() && spec["topologySpreadConstraints"].is_null() {
        return;
    }
    let labels = pod["metadata"]["labels"].clone();

    for constraint in list_at(pod, "/spec/topologySpreadConstraints") {
        merge_term(constraint, &labels);
    }
    for affinity in ["podAffinity", "podAntiAffinity"] {
        let path = |kind| {
            format!("/spec/affinity/{affinity}/{kind}DuringSchedulingIgnoredDuringExecution")
        };
        for term in list_at(pod, &path("required")) {
            merge_term(term, &labels);
        }
        for weighted in list_at(pod, &path("preferred")) {
            if let Some(term) = weighted.get_mut("podAffinityTerm") {
                merge_term(term, &labels);
            }
        }
    }
}

fn list_at<'a>(pod: &'a mut Value, pointer: &str) -> &'a mut [Value] {
    let list = pod.pointer_mut(pointer).and_then(Value::as_array_mut);
    list.map(Vec::as_mut_slice).unwrap_or_default()
}

fn merge_term(term: &mut Value, labels: &Value) {
    if !term["labelSelector"].is_object() {
        return;
    }
    let mut expressions = items(&term["labelSelector"]["matchExpressions"]).to_vec();
    // A pod that is restored from a backup already has its expressions.
    let existing: BTreeSet<String> = expressions.iter().map(identity).collect();

    for (field, operator) in OPERATORS {
        for key in items(&term[field]).iter().filter_map(Value::as_str) {
            let expression = json!({"key": key, "operator": operator, "values": [labels[key]]});
            if labels[key].is_string() && !existing.contains(&identity(&expression)) {
                expressions.push(expression);
            }
        }
    }
    if !expressions.is_empty() {
        map_mut(&mut term["labelSelector"])
            .insert("matchExpressions".to_owned(), expressions.into());
    }
}

fn identity(expression: &Value) -> String {
    format!(
        "{} {} {}",
        expression["key"], expression["operator"], expression["values"]
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_that_the_pod_has_are_merged_once() {
        let term = json!({"labelSelector": {}, "matchLabelKeys": ["hash", "absent"], "mismatchLabelKeys": ["tenant"]});
        let mut pod = json!({
            "metadata": {"labels": {"hash": "1", "tenant": "a"}},
            "spec": {
                "topologySpreadConstraints": [{"labelSelector": {}, "matchLabelKeys": ["hash"]}],
                "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"podAffinityTerm": term}]}},
            },
        });
        merge(&mut pod);
        merge(&mut pod);

        let same_hash = json!({"key": "hash", "operator": "In", "values": ["1"]});
        let other_tenant = json!({"key": "tenant", "operator": "NotIn", "values": ["a"]});
        let spec = &pod["spec"];
        assert_eq!(
            spec["topologySpreadConstraints"][0]["labelSelector"]["matchExpressions"],
            json!([same_hash])
        );
        let preferred =
            &spec["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"];
        assert_eq!(
            preferred[0]["podAffinityTerm"]["labelSelector"]["matchExpressions"],
            json!([same_hash, other_tenant])
        );
    }
}
