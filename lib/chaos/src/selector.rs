//! Chooses an experiment's pods.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use trireme_model::kinds::POD;
use trireme_model::meta;
use trireme_model::selector::{FieldSelector, LabelSelector};

use crate::field::{Field, Parsed};

const OWN_NAMESPACE: &str = "an experiment can select only pods of its own namespace";

enum Count {
    Fixed(u64),
    Percent(u64),
    RandomMaxPercent(u64),
}

pub(crate) struct Selector {
    namespace: String,
    count: Count,
    /// If set, the other fields do not apply.
    names: Option<Vec<String>>,
    labels: LabelSelector,
    fields: FieldSelector,
    annotations: BTreeMap<String, String>,
    phases: Vec<String>,
    nodes: Vec<String>,
    node_labels: BTreeMap<String, String>,
}

fn hash(seed: &str, text: &str) -> u64 {
    Sha256::digest(format!("{seed}/{text}"))
        .iter()
        .take(8)
        .fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

impl Selector {
    /// Parses the fields `selector`, `mode` and `value` of `parent`.
    pub fn parse(parent: &Field, namespace: &str) -> Parsed<Selector> {
        let selector = parent.get("selector");
        let value = parent.get("value");
        let namespaces = selector.get("namespaces");
        let pods = selector.get("pods");
        namespaces.ensure(
            namespaces
                .read::<Vec<String>>()?
                .iter()
                .all(|it| it == namespace),
            OWN_NAMESPACE,
        )?;

        let mut names: BTreeMap<String, Vec<String>> = pods.read()?;
        pods.ensure(names.keys().all(|it| it == namespace), OWN_NAMESPACE)?;
        let labels = json!({
            "matchLabels": selector.get("labelSelectors").read::<BTreeMap<String, String>>()?,
            "matchExpressions": selector.get("expressionSelectors").read::<Vec<Value>>()?,
        });
        let fields = selector.get("fieldSelectors");
        let terms: Vec<_> = fields
            .read::<BTreeMap<String, String>>()?
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        Ok(Selector {
            namespace: namespace.into(),
            count: match parent.get("mode").text() {
                "one" => Count::Fixed(1),
                "all" => Count::Percent(100),
                "fixed" => Count::Fixed(value.integer(1..=u32::MAX.into(), 0)?),
                "fixed-percent" => Count::Percent(value.integer(1..=100, 0)?),
                "random-max-percent" => Count::RandomMaxPercent(value.integer(1..=100, 0)?),
                _ => {
                    return Err(parent.get("mode").invalid(
                        "supported modes: one, all, fixed, fixed-percent, random-max-percent",
                    ));
                }
            },
            names: names.remove(namespace),
            labels: LabelSelector::from_json(&labels)
                .map_err(|error| selector.invalid(error.to_string()))?,
            fields: FieldSelector::parse(POD, &terms.join(","))
                .map_err(|error| fields.invalid(error.to_string()))?,
            annotations: selector.get("annotationSelectors").read()?,
            phases: selector.get("podPhaseSelectors").read()?,
            nodes: selector.get("nodes").read()?,
            node_labels: selector.get("nodeSelectors").read()?,
        })
    }

    fn matches(&self, pod: &Value, get_node: &dyn Fn(&str) -> Option<Value>) -> bool {
        let phase = &pod["status"]["phase"];
        let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
        let has_ended =
            phase == "Succeeded" || phase == "Failed" || meta::deletion_timestamp(pod).is_some();
        if has_ended || meta::namespace(pod) != self.namespace {
            return false;
        }
        if let Some(names) = &self.names {
            return names.iter().any(|it| it == meta::name(pod));
        }
        let is_on_node = || match self.node_labels.is_empty() {
            true => self.nodes.is_empty(),
            false => get_node(node)
                .is_some_and(|it| LabelSelector::from_map(&self.node_labels).matches_object(&it)),
        };
        self.labels.matches_object(pod)
            && self.fields.matches(POD, pod)
            && self
                .annotations
                .iter()
                .all(|(key, value)| meta::annotation(pod, key) == Some(value))
            && (self.phases.is_empty() || self.phases.iter().any(|it| phase == it))
            && (self.nodes.iter().any(|it| it == node) || is_on_node())
    }

    /// Chooses among the matching pods. The choice is random, but the same for the same `seed`.
    pub fn choose<'a>(
        &self,
        pods: &'a [Value],
        get_node: &dyn Fn(&str) -> Option<Value>,
        seed: &str,
    ) -> Vec<&'a Value> {
        let mut matching: Vec<_> = pods
            .iter()
            .filter(|it| self.matches(it, get_node))
            .collect();
        matching.sort_by_cached_key(|it| hash(seed, meta::uid(it)));
        let share = |percent: u64| (matching.len() as u64 * percent).div_ceil(100);
        let count = match self.count {
            Count::Fixed(count) => count,
            Count::Percent(percent) => share(percent),
            Count::RandomMaxPercent(max) => share(1 + hash(seed, "") % max),
        };
        matching.truncate(count as usize);
        matching
    }
}
