//! Service status conditions. Several controllers write these conditions, so each controller updates only its own
//! condition types and preserves the content and order of the other conditions.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};

use crate::encoding::truncate_to_seconds;
use crate::view::View;

/// A condition that a controller should set on a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DesiredCondition {
    pub type_: &'static str,
    pub is_true: bool,
    /// Machine-readable reason in CamelCase.
    pub reason: &'static str,
    pub message: String,
}

impl DesiredCondition {
    /// Builds the Kubernetes `Condition` that replaces `existing` on the object described by `metadata`. The transition
    /// time of `existing` is kept if the status does not change.
    pub fn into_condition(
        self,
        view: &View,
        metadata: &ObjectMeta,
        existing: Option<&Condition>,
    ) -> Condition {
        let status = if self.is_true { "True" } else { "False" };
        let same = existing.filter(|existing| existing.status == status);
        if let Some(existing) = same
            && existing.reason == self.reason
            && existing.message == self.message
        {
            return existing.clone();
        }
        Condition {
            type_: self.type_.to_owned(),
            status: status.to_owned(),
            reason: self.reason.to_owned(),
            message: self.message,
            last_transition_time: same.map_or_else(
                || Time(truncate_to_seconds(view.now())),
                |existing| existing.last_transition_time.clone(),
            ),
            observed_generation: metadata.generation,
        }
    }
}

/// Returns the Service's conditions, with the conditions whose type is in `managed_types` replaced by `desired`.
pub(super) fn conditions(
    view: &View,
    service: &Service,
    managed_types: &[&str],
    mut desired: Vec<DesiredCondition>,
) -> Option<Vec<Condition>> {
    let old = service.status.iter();
    let old = old.flat_map(|status| status.conditions.iter().flatten());
    let mut conditions: Vec<Condition> = Vec::new();
    for existing in old {
        if !managed_types.contains(&existing.type_.as_str()) {
            conditions.push(existing.clone());
            continue;
        }
        let position = desired
            .iter()
            .position(|condition| condition.type_ == existing.type_);
        if let Some(position) = position {
            let condition = desired.remove(position);
            conditions.push(condition.into_condition(view, &service.metadata, Some(existing)));
        }
    }
    let new = desired.into_iter();
    conditions.extend(new.map(|condition| condition.into_condition(view, &service.metadata, None)));
    (!conditions.is_empty()).then_some(conditions)
}
