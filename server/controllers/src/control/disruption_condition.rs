//! The `DisruptionTarget` pod condition. It marks a pod that is terminated by a disruption rather than by its own
//! failure. A Job's pod failure policy can use the condition to ignore such terminations.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PodCondition, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::encoding::truncate_to_seconds;

const CONDITION: &str = "DisruptionTarget";

/// Sets the `DisruptionTarget` condition. Returns false if it was already set, in which case the original reason is
/// kept. `generation` is the `metadata.generation` of the pod.
pub(crate) fn mark(
    status: &mut PodStatus,
    generation: Option<i64>,
    reason: &'static str,
    message: &str,
    now: Timestamp,
) -> bool {
    let conditions = status.conditions.get_or_insert_default();
    let existing = conditions
        .iter()
        .find(|condition| condition.type_ == CONDITION);
    if existing.is_some_and(|condition| condition.status == "True") {
        return false;
    }
    conditions.retain(|condition| condition.type_ != CONDITION);
    conditions.push(PodCondition {
        type_: CONDITION.to_owned(),
        status: "True".to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(Time(truncate_to_seconds(now))),
        observed_generation: generation,
        ..PodCondition::default()
    });
    true
}
