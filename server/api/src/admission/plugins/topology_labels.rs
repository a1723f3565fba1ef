//! PodTopologyLabels admission plugin (KEP-4742): copies a node's zone and region labels to its pods, which can then
//! read them through the downward API.

use trireme_model::kinds::{NODE, POD};
use trireme_model::meta;
use trireme_model::status::Status;

use crate::admission::BuiltinPlugin;
use crate::admission::review::{Operation, Review};

const TOPOLOGY_LABELS: [&str; 2] = [
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

pub(super) struct PodTopologyLabels;

impl BuiltinPlugin for PodTopologyLabels {
    fn name(&self) -> &'static str {
        "PodTopologyLabels"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.kind() == POD && review.operation() == Operation::Create
    }

    /// Labels a pod that names its node, or a Binding, whose labels the pod then receives.
    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let node_name = match review.subresource() {
            "" => review.object()["spec"]["nodeName"].as_str(),
            "binding" => review.object()["target"]["name"].as_str(),
            _ => None,
        };
        let Some(node_name) = node_name.filter(|name| !name.is_empty()) else {
            return Ok(());
        };
        let Some(node) = review.context().store.read(&NODE.key("", node_name))? else {
            return Ok(());
        };

        let labels = node.labels()?;
        for key in TOPOLOGY_LABELS {
            if let Some(value) = labels.get(key) {
                meta::set_label(review.object_mut(), key, value);
            }
        }
        Ok(())
    }
}
