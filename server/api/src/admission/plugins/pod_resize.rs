//! PodResizeValidator admission plugin: rejects an in-place resize that the pod's node could never apply.

use serde_json::json;
use trireme_model::kinds::{NODE, POD};
use trireme_model::quantity::Quantity;
use trireme_model::quota::{self, Amounts, Subject};
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;

pub(super) struct PodResizeValidator;

impl BuiltinPlugin for PodResizeValidator {
    fn name(&self) -> &'static str {
        "PodResizeValidator"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.resizes()
            && review.old().map(meta::generation) != Some(meta::generation(review.object()))
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let node_name = review.object()["spec"]["nodeName"].as_str();
        let Some(node_name) = node_name.filter(|name| !name.is_empty()) else {
            return Ok(());
        };
        let store = &review.context().store;
        let Some(node) = store.read_value(&NODE.key("", node_name))? else {
            let message = format!("node {node_name:?} not found");
            return Err(Status::forbidden(POD, review.name(), &message));
        };
        if let Some(os) = meta::label(&node, "kubernetes.io/os").filter(|os| *os != "linux") {
            let message = format!(
                "pod resize is only supported on linux nodes, node {node_name:?} is {os:?}"
            );
            return Err(rejection(review, "UnsupportedPlatform", &message));
        }

        let requests = desired_requests(review.object())?;
        let shortages: Vec<String> = ["cpu", "memory"]
            .into_iter()
            .filter_map(|resource| shortage(resource, &requests, &node))
            .collect();
        if shortages.is_empty() {
            return Ok(());
        }
        let message = format!(
            "node didn't have enough allocatable resources: {}",
            shortages.join("; ")
        );
        Err(rejection(review, "NodeCapacity", &message))
    }
}

/// Returns the pod's total requests after the resize. The status is left out, because it has the earlier requests.
fn desired_requests(pod: &Value) -> Result<Amounts, Status> {
    let mut desired = pod.clone();
    meta::map_mut(&mut desired).remove("status");
    let requests = |subject: Subject<'_>| match subject {
        Subject::Pod(pod) => quota::requests(pod),
        _ => Amounts::new(),
    };
    Subject::read(POD, &desired, requests)
        .map_err(|error| Status::internal(format!("failed to parse the resized pod: {error}")))
}

/// Describes the request for `resource` if it exceeds the node's allocatable amount.
fn shortage(resource: &str, requests: &Amounts, node: &Value) -> Option<String> {
    let requested = requests.get(resource)?;
    let allocatable = node["status"]["allocatable"][resource]
        .as_str()
        .and_then(|text| Quantity::parse(text).ok())
        .unwrap_or(Quantity::ZERO);
    if *requested <= allocatable {
        return None;
    }
    let number = |amount: &Quantity| match resource {
        "cpu" => amount.milli(),
        _ => amount.value(),
    };
    Some(format!(
        "{resource}, requested: {}, allocatable: {}",
        number(requested),
        number(&allocatable)
    ))
}

/// Returns a 403 with a machine-readable cause, so that an autoscaler can recreate the pod instead.
fn rejection(review: &Review<'_>, cause: &str, message: &str) -> Status {
    let mut status = Status::forbidden(POD, review.name(), message);
    if let Some(details) = &mut status.details {
        details["causes"] = json!([{ "reason": cause }]);
    }
    status
}
