//! Admission of chaos experiments, and of the pod annotations that carry their faults.

use trireme_chaos::{Experiment, FAULT_PREFIX};
use trireme_model::kinds::{NAMESPACE, POD};
use trireme_model::status::{FieldError, Status};
use trireme_model::{Value, meta};

use crate::admission::BuiltinPlugin;
use crate::admission::review::{Operation, Review};

pub(super) struct Experiments;

impl BuiltinPlugin for Experiments {
    fn name(&self) -> &'static str {
        "ChaosExperiments"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.writes_main_resource()
            && !review.kind().is_from_crd()
            && trireme_chaos::experiment_kinds().contains(&review.kind())
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let kind = review.kind();
        let object = review.object();
        let namespace = review.namespace();
        let invalid = |error| Status::invalid(kind, meta::name(object), vec![error]);
        match review.old() {
            Some(old) if old["spec"] == object["spec"] => return Ok(()),
            Some(_) => {
                return Err(invalid(FieldError::forbidden(
                    "spec",
                    "an experiment cannot be changed; create a new one",
                )));
            }
            None => Experiment::parse(object).map_err(|error| invalid(*error))?,
        };
        let stored = review
            .context()
            .store
            .read_value(&NAMESPACE.key("", namespace))?;
        if stored.as_ref().is_some_and(trireme_chaos::is_enabled) {
            return Ok(());
        }
        let message = format!(
            "chaos experiments are not enabled in this namespace; an administrator can run `trireme chaos enable {namespace}`"
        );
        Err(Status::forbidden(kind, meta::name(object), &message))
    }
}

/// Undoes changes to a pod's faults, unless the controller or an administrator makes them. Nodes trust these
/// annotations. Rejecting the write would break tools that copy or replace pods.
pub(super) struct PodFaults;

fn faults(pod: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    let annotations = pod.and_then(|pod| pod["metadata"]["annotations"].as_object());
    annotations
        .into_iter()
        .flatten()
        .filter(|(key, _)| key.starts_with(FAULT_PREFIX))
}

impl BuiltinPlugin for PodFaults {
    fn name(&self) -> &'static str {
        "ChaosFaults"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        // Controllers create pods from the templates of their users, so no creator is trusted.
        let is_checked = match review.operation() {
            Operation::Create => true,
            Operation::Update => !review.identity().is_master(),
            Operation::Delete | Operation::Connect => false,
        };
        *review.kind() == *POD
            && is_checked
            && faults(Some(review.object())).ne(faults(review.old()))
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let kept: Vec<_> = faults(review.old())
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        let annotations = meta::map_mut(&mut review.object_mut()["metadata"]["annotations"]);
        annotations.retain(|key, _| !key.starts_with(FAULT_PREFIX));
        annotations.extend(kept);
        Ok(())
    }
}
