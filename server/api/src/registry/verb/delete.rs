//! The delete verb, including graceful deletion, finalizers and propagation policies.

use jiff::{SignedDuration, Timestamp};
use trireme_model::kinds::{self, Kind};
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::kinds::KindRules;

use super::guaranteed_update::{Proposal, guaranteed_update};
use super::update::{namespace_finalizers, outcome};
use super::{Caller, Outcome, check_preconditions};
use crate::admission::plugins::service;
use crate::admission::{Decisions, Feedback, Halt, Operation, Options, Review, Write};
use crate::request::clock;
use crate::request::delete_options::{DeleteOptions, Propagation};
use crate::request::route::Target;

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";
/// The Kubernetes default grace period, used if neither the request nor the pod spec sets one.
const DEFAULT_GRACE_SECONDS: i64 = 30;

pub(crate) async fn delete(
    caller: &Caller<'_>,
    target: &Target,
    options: &DeleteOptions,
) -> Result<Outcome, Status> {
    caller.authorize("delete", target, None).await?;
    if target.subresource.is_some() {
        return Err(Status::method_not_allowed_here());
    }
    remove(caller, target, options).await
}

/// Deletes an object without an authorization check. For use by verbs that have already authorized the request, such as
/// deletecollection.
pub(crate) async fn remove(
    caller: &Caller<'_>,
    target: &Target,
    options: &DeleteOptions,
) -> Result<Outcome, Status> {
    let write = caller.write(target, Operation::Delete, Options::Delete(options));
    let (changed, feedback) = guaranteed_update(caller.registry, &write, |decisions, current| {
        propose(&write, options, decisions, current)
    })
    .await?;
    outcome(target, changed, feedback)
}

/// Runs admission for a delete request, and decides whether to remove the object now or only mark it for deletion.
pub(crate) fn propose(
    write: &Write<'_>,
    options: &DeleteOptions,
    decisions: &Decisions,
    current: &Value,
) -> Result<(Proposal, Feedback), Halt> {
    let target = write.target;
    let kind = &write.kind;
    check_preconditions(
        &target.kind,
        current,
        &options.uid,
        &options.resource_version,
    )?;

    let mut review = Review::new(write, Some(current), Value::Null);
    // Skip admission for an eviction, which has already passed admission as an Eviction object.
    if target.subresource.is_none() {
        review.mutate(decisions)?;
        review.validate(decisions)?;
    }

    let (_, mut txn, feedback) = review.into_parts();
    let mut new = current.clone();
    set_propagation(
        &mut new,
        options
            .propagation
            .or_else(|| default_propagation(kind, current)),
    );

    let now = clock::now();
    if meta::deletion_timestamp(current).is_none() {
        kind.rules().prepare_delete(&mut new, now);
    }
    let grace = grace_seconds(kind, current, options);
    let has_finalizers = !meta::finalizers(&new).is_empty()
        || *kind == *kinds::NAMESPACE && !namespace_finalizers(&new).is_empty();
    if grace == 0 && !has_finalizers {
        service::release_allocations(kind, current, &mut txn);
        return Ok((Proposal::Delete { last: new, txn }, feedback));
    }

    mark_for_deletion(kind, &mut new, grace, now);
    let proposal = match new == *current {
        true => Proposal::Unchanged,
        false => Proposal::Put { object: new, txn },
    };
    Ok((proposal, feedback))
}

/// Returns the kind's default propagation policy, or `None` if an earlier delete request has already set a policy.
fn default_propagation(kind: &Kind, current: &Value) -> Option<Propagation> {
    let finalizers = meta::finalizers(current);
    let has_policy = finalizers
        .iter()
        .any(|one| one == FOREGROUND || one == ORPHAN);
    (!has_policy && kind.rules().orphans_dependents()).then_some(Propagation::Orphan)
}

fn set_propagation(object: &mut Value, propagation: Option<Propagation>) {
    let Some(propagation) = propagation else {
        return;
    };
    let mut finalizers = meta::finalizers(object);
    finalizers.retain(|one| one != FOREGROUND && one != ORPHAN);
    match propagation {
        Propagation::Background => {}
        Propagation::Foreground => finalizers.push(FOREGROUND.to_owned()),
        Propagation::Orphan => finalizers.push(ORPHAN.to_owned()),
    }
    meta::set_finalizers(object, &finalizers);
}

/// Returns the grace period of a delete request, in seconds. It is nonzero only for pods that are bound to a node and
/// have not finished.
fn grace_seconds(kind: &Kind, current: &Value, options: &DeleteOptions) -> i64 {
    if *kind != *kinds::POD {
        return 0;
    }
    let spec = current.get("spec");
    let text = |section: &str, field: &str| {
        current
            .get(section)
            .and_then(|section| section.get(field))
            .and_then(Value::as_str)
            .unwrap_or("")
            .to_owned()
    };
    // A repeated delete that specifies no grace period keeps the grace period of the earlier delete.
    if let Some(earlier) = meta::deletion_grace_period_seconds(current)
        && earlier > 0
        && meta::deletion_timestamp(current).is_some()
    {
        return options.grace_seconds.unwrap_or(earlier).clamp(0, earlier);
    }
    let is_finished = matches!(text("status", "phase").as_str(), "Succeeded" | "Failed");
    if text("spec", "nodeName").is_empty() || is_finished {
        return 0;
    }
    options
        .grace_seconds
        .or_else(|| spec?.get("terminationGracePeriodSeconds")?.as_i64())
        .unwrap_or(DEFAULT_GRACE_SECONDS)
        .max(0)
}

/// Sets `deletionTimestamp` and the grace period. A repeated delete can only shorten the grace period.
fn mark_for_deletion(kind: &Kind, object: &mut Value, grace: i64, now: Timestamp) {
    let deleted_at = match (
        meta::deletion_timestamp(object),
        meta::deletion_grace_period_seconds(object),
    ) {
        (Some(at), earlier) => {
            let earlier = earlier.unwrap_or(0);
            if grace >= earlier {
                return;
            }
            let at: Timestamp = at.parse().unwrap_or(now);
            at.checked_sub(SignedDuration::from_secs(earlier))
                .unwrap_or(now)
        }
        (None, _) => {
            let generation = meta::generation(object);
            if generation > 0 {
                meta::set_generation(object, generation + 1);
            }
            now
        }
    };
    let at = deleted_at
        .checked_add(SignedDuration::from_secs(grace))
        .unwrap_or(Timestamp::MAX);
    meta::set_deletion(object, at, grace);
    if *kind == *kinds::NAMESPACE {
        object["status"]["phase"] = "Terminating".into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn grace_period_can_only_shrink() {
        let mut pod = json!({"metadata": {"name": "a", "generation": 1}});
        mark_for_deletion(kinds::POD, &mut pod, 30, at(1000));
        assert_eq!(meta::deletion_timestamp(&pod), Some("1970-01-01T00:17:10Z"));
        assert_eq!(meta::generation(&pod), 2);
        let marked = pod.clone();
        mark_for_deletion(kinds::POD, &mut pod, 60, at(1005));
        assert_eq!(pod, marked);
        mark_for_deletion(kinds::POD, &mut pod, 5, at(1005));
        assert_eq!(meta::deletion_timestamp(&pod), Some("1970-01-01T00:16:45Z"));
        assert_eq!(meta::deletion_grace_period_seconds(&pod), Some(5));
        assert_eq!(meta::generation(&pod), 2);
    }

    #[test]
    fn only_scheduled_pods_have_a_grace_period() {
        let options = DeleteOptions::default();
        let scheduled = json!({"spec": {"nodeName": "n", "terminationGracePeriodSeconds": 7}});
        assert_eq!(grace_seconds(kinds::POD, &scheduled, &options), 7);
        assert_eq!(grace_seconds(kinds::POD, &json!({"spec": {}}), &options), 0);
        assert_eq!(grace_seconds(kinds::SERVICE, &scheduled, &options), 0);
        let now = DeleteOptions {
            grace_seconds: Some(0),
            ..DeleteOptions::default()
        };
        assert_eq!(grace_seconds(kinds::POD, &scheduled, &now), 0);
        let mut terminating = scheduled.clone();
        terminating["metadata"] =
            json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 60});
        assert_eq!(grace_seconds(kinds::POD, &terminating, &options), 60);
        assert_eq!(grace_seconds(kinds::POD, &terminating, &now), 0);
    }
}
