//! The output of the experiment controller.

use serde_json::Value;
use trireme_model::meta;

/// The result of reconciling an experiment.
#[derive(Debug, Default)]
pub struct Plan {
    /// The writes to execute, in order. The writes to pods come first, and the rest must be skipped if one of them
    /// fails.
    pub writes: Vec<Write>,
    /// True if the experiment must be reconciled again with all pods of its namespace, so that it can choose among
    /// them.
    pub needs_pods: bool,
    /// True if nothing more happens until the experiment is changed.
    pub is_finished: bool,
}

/// A write in the experiment's namespace. Patches are JSON merge patches that contain their precondition.
#[derive(Debug, PartialEq)]
pub enum Write {
    /// Sets or removes the fault annotation of a pod.
    PatchPod {
        /// The name of the pod.
        name: String,
        /// The patch, whose precondition is the pod's UID.
        patch: Value,
    },
    /// Deletes a pod, for the action `pod-kill`.
    DeletePod {
        /// The name of the pod.
        name: String,
        /// The precondition, which protects a replacement pod with the same name.
        uid: String,
        /// The grace period of the deletion, in seconds.
        grace_period_s: u64,
    },
    /// Updates the finalizers or the status of the experiment.
    PatchExperiment {
        /// `status`, or an empty string for the object itself.
        subresource: &'static str,
        /// The patch, whose precondition is the experiment's resource version.
        patch: Value,
    },
    /// Records an Event for the experiment.
    Event {
        /// True for the type `Warning`, and false for `Normal`.
        warning: bool,
        /// The Event's reason, such as `Applied`.
        reason: &'static str,
        /// The Event's message.
        message: String,
    },
}

impl Write {
    pub(crate) fn patch_experiment(
        experiment: &Value,
        subresource: &'static str,
        mut patch: Value,
    ) -> Write {
        patch["metadata"]["resourceVersion"] = meta::resource_version(experiment).into();
        Write::PatchExperiment { subresource, patch }
    }
}
