//! Deployment status: replica counts summed over the ReplicaSets, and the `Available`, `Progressing` and
//! `ReplicaFailure` conditions.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::{DeploymentCondition, DeploymentStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::bounds::Bounds;
use super::rollout::{Member, Rollout};
use crate::encoding::{nonzero, truncate_to_seconds};
use crate::view::{Deployment, ReplicaSet};

const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";
const REPLICA_FAILURE: &str = "ReplicaFailure";
const COMPLETE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const PAUSED: &str = "DeploymentPaused";

/// The `progressDeadlineSeconds` value that Kubernetes uses for "no deadline".
const NO_DEADLINE: i32 = i32::MAX;

/// Whether this reconciliation created the new ReplicaSet or found an existing one.
#[derive(Clone, Debug)]
pub(super) enum Newest {
    Created(String),
    Found(String),
    None,
}

pub(super) struct Outcome {
    pub status: DeploymentStatus,
    /// Time until the Deployment's progress deadline expires, at which point the Deployment must be reconciled again.
    pub requeue_after: Option<SignedDuration>,
}

fn deadline(deployment: &Deployment) -> Option<SignedDuration> {
    let seconds = deployment.spec.as_ref()?.progress_deadline_seconds?;
    (seconds != NO_DEADLINE).then(|| SignedDuration::from_secs(i64::from(seconds)))
}

fn find_condition<'a>(
    conditions: &'a [DeploymentCondition],
    type_: &str,
) -> Option<&'a DeploymentCondition> {
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// Sets a condition, unless it already has this status and reason. `lastTransitionTime` changes only when the status
/// does.
fn set_condition(
    conditions: &mut Vec<DeploymentCondition>,
    type_: &str,
    status: &str,
    reason: &str,
    message: String,
    now: Timestamp,
) {
    let now = Time(truncate_to_seconds(now));
    let mut transition = now.clone();
    if let Some(existing) = find_condition(conditions, type_) {
        if existing.status == status && existing.reason.as_deref() == Some(reason) {
            return;
        }
        if existing.status == status {
            transition = existing.last_transition_time.clone().unwrap_or(transition);
        }
    }
    conditions.retain(|condition| condition.type_ != type_);
    conditions.push(DeploymentCondition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_update_time: Some(now),
        last_transition_time: Some(transition),
    });
}

fn actual_replicas(set: &ReplicaSet) -> i32 {
    set.status.as_ref().map_or(0, |status| status.replicas)
}

fn sum(rollout: &Rollout, count: impl Fn(&ReplicaSet) -> Option<i32>) -> i32 {
    rollout
        .members()
        .map(|member| count(&member.original).unwrap_or(0))
        .sum()
}

/// Computes a Deployment's status from its ReplicaSets. `collisions` is the value for `status.collisionCount`, which
/// counts how often a generated ReplicaSet name was already taken by another template.
pub(super) fn status(
    deployment: &Deployment,
    rollout: &Rollout,
    newest: &Newest,
    collisions: Option<i32>,
    now: Timestamp,
) -> Outcome {
    let old = deployment.status.clone().unwrap_or_default();
    let mut conditions = old.conditions.clone().unwrap_or_default();
    let paused = deployment.spec.as_ref().and_then(|spec| spec.paused) == Some(true);
    let deadline = deadline(deployment);

    let status_of = |set: &ReplicaSet| set.status.clone().unwrap_or_default();
    let available = sum(rollout, |set| status_of(set).available_replicas);
    let total: i32 = rollout
        .members()
        .map(|member| super::rollout::replicas_of(&member.original))
        .sum();
    let counts = DeploymentStatus {
        replicas: nonzero(sum(rollout, |set| Some(actual_replicas(set)))),
        updated_replicas: nonzero(
            rollout
                .newest
                .as_ref()
                .map_or(0, |newest| actual_replicas(&newest.original)),
        ),
        ready_replicas: nonzero(sum(rollout, |set| status_of(set).ready_replicas)),
        available_replicas: nonzero(available),
        unavailable_replicas: nonzero((total - available).max(0)),
        terminating_replicas: Some(sum(rollout, |set| status_of(set).terminating_replicas)),
        observed_generation: deployment.metadata.generation,
        collision_count: collisions,
        conditions: None,
    };

    if available >= rollout.bounds.min_available() {
        let message = "Deployment has minimum availability.".to_owned();
        let reason = "MinimumReplicasAvailable";
        set_condition(&mut conditions, AVAILABLE, "True", reason, message, now);
    } else {
        let message = "Deployment does not have minimum availability.".to_owned();
        let reason = "MinimumReplicasUnavailable";
        set_condition(&mut conditions, AVAILABLE, "False", reason, message, now);
    }

    if deadline.is_some() {
        sync_paused_condition(&mut conditions, paused, now);
        report_new_replica_set(&mut conditions, newest, now);
    }
    let mut requeue_after = None;
    match deadline {
        None => conditions.retain(|condition| condition.type_ != PROGRESSING),
        Some(deadline) if !paused => {
            let subject = Subject::of(deployment, rollout);
            requeue_after = sync_progress_condition(
                &mut conditions,
                &subject,
                &rollout.bounds,
                &old,
                &counts,
                deadline,
                now,
            );
        }
        Some(_) => {}
    }
    sync_replica_failure(&mut conditions, rollout);

    let mut status = counts;
    status.conditions = (!conditions.is_empty()).then_some(conditions);
    Outcome {
        status,
        requeue_after,
    }
}

/// Updates `Progressing` on pause and resume. Pausing suspends the progress deadline, and resuming restarts it.
fn sync_paused_condition(conditions: &mut Vec<DeploymentCondition>, paused: bool, now: Timestamp) {
    let reason =
        find_condition(conditions, PROGRESSING).and_then(|condition| condition.reason.clone());
    if reason.as_deref() == Some(TIMED_OUT) {
        return;
    }
    let was_paused = reason.as_deref() == Some(PAUSED);
    if paused && !was_paused {
        let message = "Deployment is paused".to_owned();
        set_condition(conditions, PROGRESSING, "Unknown", PAUSED, message, now);
    } else if !paused && was_paused {
        let message = "Deployment is resumed".to_owned();
        let reason = "DeploymentResumed";
        set_condition(conditions, PROGRESSING, "Unknown", reason, message, now);
    }
}

fn report_new_replica_set(
    conditions: &mut Vec<DeploymentCondition>,
    newest: &Newest,
    now: Timestamp,
) {
    match newest {
        Newest::Created(name) => {
            let message = format!("Created new replica set \"{name}\"");
            let reason = "NewReplicaSetCreated";
            set_condition(conditions, PROGRESSING, "True", reason, message, now);
        }
        Newest::Found(name) if find_condition(conditions, PROGRESSING).is_none() => {
            let message = format!("Found new replica set \"{name}\"");
            let reason = "FoundNewReplicaSet";
            set_condition(conditions, PROGRESSING, "True", reason, message, now);
        }
        Newest::Found(_) | Newest::None => {}
    }
}

/// The ReplicaSet or Deployment that is named in the message of a Deployment's `Progressing` condition.
struct Subject {
    text: String,
    generation: i64,
}

impl Subject {
    fn of(deployment: &Deployment, rollout: &Rollout) -> Self {
        let name = |name: &Option<String>| name.clone().unwrap_or_default();
        let text = match &rollout.newest {
            Some(Member { set, .. }) => format!("ReplicaSet \"{}\"", name(&set.metadata.name)),
            None => format!("Deployment \"{}\"", name(&deployment.metadata.name)),
        };
        Self {
            text,
            generation: deployment.metadata.generation.unwrap_or(0),
        }
    }
}

fn sync_progress_condition(
    conditions: &mut Vec<DeploymentCondition>,
    subject: &Subject,
    bounds: &Bounds,
    old: &DeploymentStatus,
    new: &DeploymentStatus,
    deadline: SignedDuration,
    now: Timestamp,
) -> Option<SignedDuration> {
    let count = |value: Option<i32>| value.unwrap_or(0);
    let existing = find_condition(conditions, PROGRESSING).cloned();
    let existing_reason = existing
        .as_ref()
        .and_then(|condition| condition.reason.as_deref());
    let replicas = count(new.replicas);
    let updated = count(new.updated_replicas);
    if replicas == updated && existing_reason == Some(COMPLETE) {
        // The rollout is complete. Later pod failures do not restart the progress deadline.
        return None;
    }

    let complete = updated == bounds.replicas
        && replicas == bounds.replicas
        && count(new.available_replicas) == bounds.replicas
        && new.observed_generation.unwrap_or(0) >= subject.generation;
    if complete {
        let message = format!("{} has successfully progressed.", subject.text);
        set_condition(conditions, PROGRESSING, "True", COMPLETE, message, now);
        return None;
    }

    let old_outdated = count(old.replicas) - count(old.updated_replicas);
    let progressed = updated > count(old.updated_replicas)
        || replicas - updated < old_outdated
        || count(new.ready_replicas) > count(old.ready_replicas)
        || count(new.available_replicas) > count(old.available_replicas);
    if progressed {
        let transition = existing
            .as_ref()
            .filter(|existing| existing.status == "True")
            .and_then(|existing| existing.last_transition_time.clone())
            .unwrap_or(Time(truncate_to_seconds(now)));
        conditions.retain(|condition| condition.type_ != PROGRESSING);
        conditions.push(DeploymentCondition {
            type_: PROGRESSING.to_owned(),
            status: "True".to_owned(),
            reason: Some("ReplicaSetUpdated".to_owned()),
            message: Some(format!("{} is progressing.", subject.text)),
            last_update_time: Some(Time(truncate_to_seconds(now))),
            last_transition_time: Some(transition),
        });
        return Some(deadline + SignedDuration::from_secs(1));
    }

    let existing = existing.as_ref()?;
    if existing_reason == Some(TIMED_OUT) || existing_reason == Some(COMPLETE) {
        return None;
    }
    let from = existing.last_update_time.as_ref().map_or(now, |at| at.0);
    let expires = from + deadline;
    if expires < now {
        let message = format!("{} has timed out progressing.", subject.text);
        set_condition(conditions, PROGRESSING, "False", TIMED_OUT, message, now);
        return None;
    }

    // Requeue the Deployment one second after its progress deadline, so that the deadline has certainly expired at that
    // reconciliation.
    Some(expires.duration_since(now) + SignedDuration::from_secs(1))
}

/// If the API server rejects the pods that a ReplicaSet tries to create, copies that ReplicaSet's `ReplicaFailure`
/// condition to the Deployment.
fn sync_replica_failure(conditions: &mut Vec<DeploymentCondition>, rollout: &Rollout) {
    let failed = rollout.members().find_map(|member| {
        let conditions = member.original.status.as_ref()?.conditions.as_ref()?;
        conditions
            .iter()
            .find(|condition| condition.type_ == REPLICA_FAILURE)
    });
    match failed {
        Some(failed) => set_condition(
            conditions,
            REPLICA_FAILURE,
            &failed.status,
            failed.reason.as_deref().unwrap_or_default(),
            failed.message.clone().unwrap_or_default(),
            failed
                .last_transition_time
                .as_ref()
                .map_or(Timestamp::UNIX_EPOCH, |at| at.0),
        ),
        None => conditions.retain(|condition| condition.type_ != REPLICA_FAILURE),
    }
}

/// Returns true if the rollout is complete.
pub(super) fn is_complete(deployment: &Deployment, rollout: &Rollout) -> bool {
    let status = deployment.status.clone().unwrap_or_default();
    let desired = rollout.bounds.replicas;
    status.updated_replicas.unwrap_or(0) == desired
        && status.replicas.unwrap_or(0) == desired
        && status.available_replicas.unwrap_or(0) == desired
        && status.observed_generation >= deployment.metadata.generation
}
