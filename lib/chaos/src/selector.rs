//! Pod selectors: choose the pods of an experiment.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use trireme_model::kinds::POD;
use trireme_model::meta;
use trireme_model::selector::{FieldSelector, LabelSelector};

use crate::field::{Field, FieldResult};

const OWN_NAMESPACE_ONLY: &str = "an experiment can select only pods of its own namespace";

/// Returns the Node object with the given name, if it exists.
pub(crate) type NodeLookup<'a> = &'a dyn Fn(&str) -> Option<Value>;

/// The number of pods to choose among the matching ones.
enum Mode {
    Fixed(u64),
    Percent(u64),
    /// A random percentage from 1 to this maximum.
    RandomMaxPercent(u64),
}

impl Mode {
    /// Parses the fields `mode` and `value` of `parent`.
    fn parse(parent: &Field) -> FieldResult<Mode> {
        let mode = parent.get("mode");
        let value = parent.get("value");
        match mode.text() {
            "one" => Ok(Mode::Fixed(1)),
            "all" => Ok(Mode::Percent(100)),
            "fixed" => Ok(Mode::Fixed(value.integer(1..=i64::MAX as u64)?)),
            "fixed-percent" => Ok(Mode::Percent(value.integer(1..=100)?)),
            "random-max-percent" => Ok(Mode::RandomMaxPercent(value.integer(1..=100)?)),
            _ => Err(mode.enum_error(&[
                "one",
                "all",
                "fixed",
                "fixed-percent",
                "random-max-percent",
            ])),
        }
    }

    /// Returns the largest number of pods to choose. A percentage is rounded up.
    fn limit(&self, matching_pods: usize, seed: &str) -> usize {
        let percent = match *self {
            Mode::Fixed(count) => return count as usize,
            Mode::Percent(percent) => percent,
            Mode::RandomMaxPercent(max) => 1 + seeded_hash(seed, "") % max,
        };
        (matching_pods as u64 * percent).div_ceil(100) as usize
    }
}

/// The field `podPhaseSelectors`. An item is a comma-separated list of phases, in which `!` excludes a phase.
#[derive(Default)]
pub(crate) struct PhaseSelector {
    included: Vec<String>,
    excluded: Vec<String>,
}

impl PhaseSelector {
    /// Returns the phases that the selector names.
    pub fn phases(&self) -> impl Iterator<Item = &str> {
        self.included
            .iter()
            .chain(&self.excluded)
            .map(String::as_str)
    }

    pub fn parse(field: &Field) -> FieldResult<PhaseSelector> {
        let items: Vec<String> = field.deserialize()?;
        let terms = items.iter().flat_map(|item| item.split_terminator(','));

        let mut selector = PhaseSelector::default();
        for term in terms.map(str::trim) {
            match term.strip_prefix('!') {
                Some(phase) => selector.excluded.push(phase.trim().to_owned()),
                None => selector.included.push(term.to_owned()),
            }
        }
        Ok(selector)
    }

    fn matches(&self, pod: &Value) -> bool {
        let is_current = |phase: &String| pod["status"]["phase"] == *phase;
        let is_included = self.included.is_empty() || self.included.iter().any(is_current);
        is_included && !self.excluded.iter().any(is_current)
    }
}

/// A pod selector with its mode. A criterion that is empty matches every pod.
pub(crate) struct Selector {
    namespace: String,
    mode: Mode,
    /// The names of the pods. If they are specified, the criteria below do not apply.
    pod_names: Option<Vec<String>>,
    labels: LabelSelector,
    fields: FieldSelector,
    annotations: BTreeMap<String, String>,
    phases: PhaseSelector,
    node_names: Vec<String>,
    node_labels: BTreeMap<String, String>,
}

impl Selector {
    /// Parses the fields `selector`, `mode` and `value` of `parent`. `namespace` is that of the experiment.
    pub fn parse(parent: &Field, namespace: &str) -> FieldResult<Selector> {
        let selector = parent.get("selector");
        selector.require("use {} to select every pod of the namespace")?;
        validate_namespaces(&selector.get("namespaces"), namespace)?;
        let pod_names = parse_pod_names(&selector.get("pods"), namespace)?;

        let labels = json!({
            "matchLabels": selector.get("labelSelectors").deserialize::<BTreeMap<String, String>>()?,
            "matchExpressions": selector.get("expressionSelectors").deserialize::<Vec<Value>>()?,
        });
        let fields = selector.get("fieldSelectors");
        let field_expression = field_selector_expression(&fields)?;

        Ok(Selector {
            namespace: namespace.to_owned(),
            mode: Mode::parse(parent)?,
            pod_names,
            labels: LabelSelector::from_json(&labels)
                .map_err(|error| selector.error(error.to_string()))?,
            fields: FieldSelector::parse(POD, &field_expression)
                .map_err(|error| fields.error(error.to_string()))?,
            annotations: selector.get("annotationSelectors").deserialize()?,
            phases: PhaseSelector::parse(&selector.get("podPhaseSelectors"))?,
            node_names: selector.get("nodes").deserialize()?,
            node_labels: selector.get("nodeSelectors").deserialize()?,
        })
    }

    /// Chooses among the matching pods. The choice is random, but the same for the same `seed`.
    pub fn choose<'a>(
        &self,
        pods: &'a [Value],
        get_node: NodeLookup,
        seed: &str,
    ) -> Vec<&'a Value> {
        let mut matching: Vec<_> = pods
            .iter()
            .filter(|pod| self.matches(pod, get_node))
            .collect();

        matching.sort_by_cached_key(|pod| seeded_hash(seed, meta::uid(pod)));
        matching.truncate(self.mode.limit(matching.len(), seed));
        matching
    }

    fn matches(&self, pod: &Value, get_node: NodeLookup) -> bool {
        if is_terminated_or_terminating(pod) || meta::namespace(pod) != self.namespace {
            return false;
        }
        if let Some(names) = &self.pod_names {
            return names.iter().any(|name| name == meta::name(pod));
        }

        self.labels.matches_object(pod)
            && self.fields.matches(POD, pod)
            && self.matches_annotations(pod)
            && self.phases.matches(pod)
            && self.matches_node(pod, get_node)
    }

    fn matches_annotations(&self, pod: &Value) -> bool {
        self.annotations
            .iter()
            .all(|(key, value)| meta::annotation(pod, key) == Some(value))
    }

    /// Returns true if the pod's node has one of the names or all of the labels, or if the selector specifies neither.
    fn matches_node(&self, pod: &Value, get_node: NodeLookup) -> bool {
        let node_name = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        if self.node_names.iter().any(|name| name == node_name) {
            return true;
        }
        if self.node_labels.is_empty() {
            return self.node_names.is_empty();
        }

        get_node(node_name)
            .is_some_and(|node| LabelSelector::from_map(&self.node_labels).matches_object(&node))
    }
}

fn validate_namespaces(field: &Field, own_namespace: &str) -> FieldResult<()> {
    let namespaces: Vec<String> = field.deserialize()?;
    let are_own = namespaces
        .iter()
        .all(|namespace| namespace == own_namespace);
    field.ensure(are_own, OWN_NAMESPACE_ONLY)
}

/// Parses `selector.pods`, which maps each namespace to a list of pod names.
fn parse_pod_names(field: &Field, own_namespace: &str) -> FieldResult<Option<Vec<String>>> {
    let mut by_namespace: BTreeMap<String, Vec<String>> = field.deserialize()?;
    let names = by_namespace.remove(own_namespace);
    field.ensure(by_namespace.is_empty(), OWN_NAMESPACE_ONLY)?;
    Ok(names)
}

/// Converts a map of field paths and values into the syntax of a Kubernetes field selector.
fn field_selector_expression(field: &Field) -> FieldResult<String> {
    let values: BTreeMap<String, String> = field.deserialize()?;
    let terms: Vec<_> = values
        .iter()
        .map(|(path, value)| format!("{path}={value}"))
        .collect();
    Ok(terms.join(","))
}

fn is_terminated_or_terminating(pod: &Value) -> bool {
    let phase = &pod["status"]["phase"];
    phase == "Succeeded" || phase == "Failed" || meta::deletion_timestamp(pod).is_some()
}

/// Returns a pseudorandom number that depends only on the arguments, and is the same on every server.
fn seeded_hash(seed: &str, text: &str) -> u64 {
    let digest = Sha256::digest(format!("{seed}/{text}"));
    let mut first_bytes = [0; 8];
    first_bytes.copy_from_slice(&digest[..8]);
    u64::from_be_bytes(first_bytes)
}
