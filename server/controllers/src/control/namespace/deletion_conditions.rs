//! The status conditions that explain why a terminating namespace still exists, worded as in Kubernetes.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::NamespaceCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use trireme_model::kinds::Kind;

use crate::encoding::truncate_to_seconds;

/// Minimum interval between updates of a terminating namespace's status conditions, however often its content changes.
/// Most namespaces are gone before the first update is due.
const UPDATE_INTERVAL: SignedDuration = SignedDuration::from_secs(5);

/// The resources and finalizers that remain in a namespace.
#[derive(Default)]
pub(super) struct RemainingContent {
    resources: BTreeMap<String, usize>,
    finalizers: BTreeMap<String, usize>,
}

impl RemainingContent {
    pub fn add(&mut self, kind: &Kind, metadata: &ObjectMeta) {
        let resource = format!("{}.{}", kind.plural(), kind.group());
        *self.resources.entry(resource).or_default() += 1;
        for finalizer in metadata.finalizers.iter().flatten() {
            *self.finalizers.entry(finalizer.clone()).or_default() += 1;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.resources.is_empty()
    }

    /// Computes the status conditions of a terminating namespace. Returns `None` if the conditions in `old` are up to
    /// date. Returns `Some(Ok(..))` with the conditions to write if an update is due. Otherwise, returns
    /// `Some(Err(..))` with the time until it is due. `since` is the namespace's deletion timestamp.
    pub fn conditions(
        &self,
        old: &[NamespaceCondition],
        since: Timestamp,
        now: Timestamp,
    ) -> Option<Result<Vec<NamespaceCondition>, SignedDuration>> {
        let mut changed = false;
        let conditions = self
            .desired_conditions()
            .into_iter()
            .map(|(type_, remaining, reason, message)| {
                let status = if remaining { "True" } else { "False" };
                let existing = old.iter().find(|condition| {
                    condition.type_ == type_
                        && condition.status == status
                        && condition.message.as_deref() == Some(message.as_str())
                });
                changed |= existing.is_none();
                existing.cloned().unwrap_or_else(|| NamespaceCondition {
                    type_: type_.to_owned(),
                    status: status.to_owned(),
                    reason: Some(reason.to_owned()),
                    message: Some(message),
                    last_transition_time: Some(Time(truncate_to_seconds(now))),
                })
            })
            .collect();
        if !changed {
            return None;
        }

        let written = old
            .iter()
            .filter_map(|condition| condition.last_transition_time.as_ref().map(|at| at.0))
            .max();
        let due = written.unwrap_or(since) + UPDATE_INTERVAL;
        Some(if due <= now {
            Ok(conditions)
        } else {
            Err(due.duration_since(now))
        })
    }

    fn desired_conditions(&self) -> [(&'static str, bool, &'static str, String); 5] {
        let counted = |counts: &BTreeMap<String, usize>, connector: &str| {
            let parts: Vec<String> = counts
                .iter()
                .map(|(name, count)| format!("{name} {connector} {count} resource instances"))
                .collect();
            parts.join(", ")
        };
        let finalizers = if self.finalizers.is_empty() {
            let message = "All content-preserving finalizers finished".to_owned();
            (false, "ContentHasNoFinalizers", message)
        } else {
            let remaining = counted(&self.finalizers, "in");
            let message =
                format!("Some content in the namespace has finalizers remaining: {remaining}");
            (true, "SomeFinalizersRemain", message)
        };
        [
            (
                "NamespaceDeletionDiscoveryFailure",
                false,
                "ResourcesDiscovered",
                "All resources successfully discovered".to_owned(),
            ),
            (
                "NamespaceDeletionGroupVersionParsingFailure",
                false,
                "ParsedGroupVersions",
                "All legacy kube types successfully parsed".to_owned(),
            ),
            (
                "NamespaceDeletionContentFailure",
                false,
                "ContentDeleted",
                "All content successfully deleted, may be waiting on finalization".to_owned(),
            ),
            (
                "NamespaceContentRemaining",
                true,
                "SomeResourcesRemain",
                format!(
                    "Some resources are remaining: {}",
                    counted(&self.resources, "has")
                ),
            ),
            (
                "NamespaceFinalizersRemaining",
                finalizers.0,
                finalizers.1,
                finalizers.2,
            ),
        ]
    }
}
