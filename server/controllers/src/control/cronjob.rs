//! CronJob controller: creates a Job at each scheduled time and enforces the Job history limits.
//!
//! A Job's name includes its scheduled minute, so no controller instance can create a second Job for the same time.

use std::sync::Arc;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use trireme_model::cron::{self, Schedule};
use trireme_model::import_hold;
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{Action, EventRecord, Intent, ObjectKey, Plan, Propagation};

use super::job::{is_complete, is_finished};
use super::ownership::controller_reference;
use super::{Controller, is_namespace_terminating};
use crate::encoding::{object_value, truncate_to_seconds};
use crate::stored_time::is_from_wrong_clock;
use crate::view::{Object, View, controller_of};

const NAME: &str = "cronjob-controller";
/// Job annotation with the scheduled time, in the CronJob's time zone.
const SCHEDULED_TIMESTAMP_ANNOTATION: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// If a CronJob missed more scheduled times than this limit, the cause is more likely clock skew than cluster downtime,
/// so the controller emits a warning event.
const MAX_MISSED_SCHEDULES: u32 = 100;
/// A CronJob whose last run has a wrong date resumes with a scheduled time that is at most this old.
const RESUME_WINDOW: SignedDuration = SignedDuration::from_mins(1);

pub(crate) struct CronJobController;

impl Controller for CronJobController {
    fn name(&self) -> &'static str {
        NAME
    }

    fn enqueue(
        &self,
        _view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey> {
        if kind == kinds::CRON_JOB {
            return after.map(Object::key).into_iter().collect();
        }
        let Some(job) = after.or(before).filter(|_| kind == kinds::JOB) else {
            return Vec::new();
        };
        let owner = controller_of(job.metadata())
            .filter(|owner| kinds::CRON_JOB.is_named_by(&owner.api_version, &owner.kind));
        let key = |name: &str| ObjectKey::new(job.key().namespace.clone(), name);
        owner.map(|owner| key(&owner.name)).into_iter().collect()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, _seed: u64) -> Plan {
        let mut plan = Plan::default();
        let Some(cron) = view.cron_job(key) else {
            return plan;
        };
        if import_hold::is_held(&cron.metadata) {
            return plan;
        }

        let spec = &cron.spec;
        let own = cron.metadata.uid.as_deref().unwrap_or_default();
        let jobs: Vec<Arc<Job>> = view
            .dependents_of(own)
            .filter_map(|object| match object {
                Object::Job(job) => Some(job),
                _ => None,
            })
            .filter(|job| controller_of(&job.metadata).is_some_and(|owner| owner.uid == own))
            .collect();
        plan.intents.extend(status(cron, &jobs, view.now()));
        if cron.metadata.deletion_timestamp.is_some() {
            return plan;
        }
        let wave = u32::from(!plan.is_empty());
        cleanup_finished_jobs(cron, spec, &jobs, view.now(), wave, &mut plan);
        if spec.suspend != Some(true) && !is_namespace_terminating(view, &key.namespace) {
            start_due_job(view, cron, spec, &jobs, wave, &mut plan);
        }
        plan
    }
}

fn normal(cron: &CronJob, reason: &'static str, message: String) -> EventRecord {
    EventRecord::normal(kinds::CRON_JOB, &cron.metadata, reason, message)
}

fn warning(cron: &CronJob, reason: &'static str, message: String) -> EventRecord {
    EventRecord::warning(kinds::CRON_JOB, &cron.metadata, reason, message)
}

fn name(job: &Job) -> &str {
    job.metadata.name.as_deref().unwrap_or_default()
}

/// Returns the time for which a CronJob's Job was scheduled.
fn scheduled_time(job: &Job) -> Option<Timestamp> {
    let annotations = job.metadata.annotations.as_ref()?;
    annotations
        .get(SCHEDULED_TIMESTAMP_ANNOTATION)?
        .parse()
        .ok()
}

/// Returns the latest of a stored time and the times of some Jobs. A time from a wrong clock counts as the earliest.
fn latest(
    stored: Option<&Time>,
    of_jobs: impl Iterator<Item = Timestamp>,
    now: Timestamp,
) -> Option<Time> {
    let times = of_jobs
        .map(truncate_to_seconds)
        .chain(stored.map(|at| at.0));
    times.max_by_key(|at| order(*at, now)).map(Time)
}

fn order(time: Timestamp, now: Timestamp) -> impl Ord {
    (!is_from_wrong_clock(time, now), time)
}

/// Returns a planned write (intent) that updates `active`, `lastScheduleTime` and `lastSuccessfulTime` in a CronJob's
/// status. Returns `None` if none of them changed.
fn status(cron: &CronJob, jobs: &[Arc<Job>], now: Timestamp) -> Option<Intent> {
    let old = cron.status.clone().unwrap_or_default();
    let running = jobs.iter().filter(|job| !is_finished(job));
    let mut active: Vec<ObjectReference> = running
        .map(|job| ObjectReference {
            api_version: Some("batch/v1".to_owned()),
            kind: Some("Job".to_owned()),
            name: job.metadata.name.clone(),
            namespace: job.metadata.namespace.clone(),
            uid: job.metadata.uid.clone(),
            ..ObjectReference::default()
        })
        .collect();
    active.sort_by(|one, other| one.name.cmp(&other.name));

    let due = jobs.iter().filter_map(|job| scheduled_time(job));
    let done = jobs
        .iter()
        .filter(|job| is_complete(job))
        .filter_map(|job| Some(job.status.as_ref()?.completion_time.as_ref()?.0));
    let new = CronJobStatus {
        active: (!active.is_empty()).then_some(active),
        last_schedule_time: latest(old.last_schedule_time.as_ref(), due, now),
        last_successful_time: latest(old.last_successful_time.as_ref(), done, now),
    };
    if new == old {
        return None;
    }

    let just_finished = |job: &&Arc<Job>| {
        let was_active = old
            .active
            .iter()
            .flatten()
            .any(|reference| reference.uid == job.metadata.uid);
        was_active && is_finished(job)
    };
    let event = jobs.iter().find(just_finished).map(|job| {
        let condition = if is_complete(job) {
            "Complete"
        } else {
            "Failed"
        };
        let message = format!("Saw completed job: {}, condition: {condition}", name(job));
        normal(cron, "SawCompletedJob", message)
    });

    let mut updated = CronJob::clone(cron);
    updated.status = Some(new);
    let mut intent = Intent::new(
        NAME,
        "the CronJob's Jobs changed",
        Action::UpdateStatus {
            kind: kinds::CRON_JOB.clone(),
            object: object_value(&updated),
        },
    );
    let missing = old
        .active
        .iter()
        .flatten()
        .find(|reference| jobs.iter().all(|job| job.metadata.uid != reference.uid));
    intent.event = event.or_else(|| {
        Some(normal(
            cron,
            "MissingJob",
            format!("Active job went missing: {}", missing?.name.as_ref()?),
        ))
    });
    Some(intent)
}

fn delete(cron: &CronJob, job: &Job, reason: &str) -> Intent {
    let key = ObjectKey::of(&job.metadata);
    let event = normal(
        cron,
        "SuccessfulDelete",
        format!("Deleted job {}", key.name),
    );
    let action = Action::Delete {
        kind: kinds::JOB.clone(),
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        uid: job.metadata.uid.clone().unwrap_or_default(),
        resource_version: None,
        grace_seconds: None,
        propagation: Propagation::Background,
    };
    Intent::new(NAME, reason, action).with_event(event)
}

/// Deletes the oldest finished Jobs beyond `successfulJobsHistoryLimit` and `failedJobsHistoryLimit`.
fn cleanup_finished_jobs(
    cron: &CronJob,
    spec: &CronJobSpec,
    jobs: &[Arc<Job>],
    now: Timestamp,
    wave: u32,
    plan: &mut Plan,
) {
    let finished = jobs.iter().filter(|job| is_finished(job));
    let (complete, failed): (Vec<_>, Vec<_>) = finished.partition(|job| is_complete(job));
    for (mut finished, limit) in [
        (complete, spec.successful_jobs_history_limit),
        (failed, spec.failed_jobs_history_limit),
    ] {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else {
            continue;
        };
        let start_time = |job: &Job| Some(order(job.status.as_ref()?.start_time.as_ref()?.0, now));
        finished.sort_by_key(|job| (start_time(job), name(job).to_owned()));
        let surplus = finished.len().saturating_sub(limit);
        for job in finished.into_iter().take(surplus) {
            if job.metadata.deletion_timestamp.is_none() {
                plan.push(delete(cron, job, "the Job exceeds the history limit").in_wave(wave));
            }
        }
    }
}

/// The times at which a CronJob is due. `missed` is the most recent scheduled time that has no Job yet, and `next` is
/// the next scheduled time in the future.
struct ScheduleTimes {
    missed: Option<Timestamp>,
    missed_count: u32,
    next: Option<Timestamp>,
}

fn schedule_times(
    schedule: &Schedule,
    zone: &TimeZone,
    since: Timestamp,
    now: Timestamp,
) -> ScheduleTimes {
    let mut at = since;
    let mut missed_count = 0;
    while missed_count <= MAX_MISSED_SCHEDULES
        && let Some(next) = schedule.next(at, zone).filter(|next| *next <= now)
    {
        at = next;
        missed_count += 1;
    }
    ScheduleTimes {
        missed: match missed_count {
            0 => None,
            count if count <= MAX_MISSED_SCHEDULES => Some(at),
            _ => Some(most_recent_schedule_time(schedule, zone, at, now)),
        },
        missed_count,
        next: schedule.next(now, zone),
    }
}

/// Returns the last scheduled time up to `now`. Searches backwards in growing windows to avoid iterating over, for
/// example, every minute of a year.
fn most_recent_schedule_time(
    schedule: &Schedule,
    zone: &TimeZone,
    from: Timestamp,
    now: Timestamp,
) -> Timestamp {
    let mut window = SignedDuration::from_mins(2);
    loop {
        let begin = (now - window).max(from);
        let mut last = None;
        let mut at = begin;
        while let Some(next) = schedule.next(at, zone).filter(|next| *next <= now) {
            last = Some(next);
            at = next;
        }
        match last {
            Some(last) => return last,
            None if begin == from => return from,
            None => window *= 8,
        }
    }
}

fn start_due_job(
    view: &View,
    cron: &CronJob,
    spec: &CronJobSpec,
    jobs: &[Arc<Job>],
    wave: u32,
    plan: &mut Plan,
) {
    let now = view.now();
    let schedule = match Schedule::parse(&spec.schedule) {
        Ok(schedule) => schedule,
        Err(error) => {
            let message = format!("unparseable schedule: {:?} : {error}", spec.schedule);
            return record_event(warning(cron, "UnparseableSchedule", message), plan);
        }
    };
    let zone_name = spec.time_zone.as_deref().unwrap_or("UTC");
    let Some(zone) = cron::zone(zone_name) else {
        let message = format!("invalid timeZone: {zone_name:?}: unknown time zone {zone_name}");
        return record_event(warning(cron, "UnknownTimeZone", message), plan);
    };

    let status = cron.status.as_ref();
    let last = status.and_then(|status| status.last_schedule_time.as_ref());
    let created = cron.metadata.creation_timestamp.as_ref();
    // The CronJob's status may not yet record the scheduled time of the newest Job, so check the Jobs as well.
    let of_jobs = jobs.iter().filter_map(|job| scheduled_time(job));
    let mut since = latest(last.or(created), of_jobs, now).map_or(now, |at| at.0);
    if is_from_wrong_clock(since, now) {
        since = now - RESUME_WINDOW;
    }

    let starting_deadline = spec
        .starting_deadline_seconds
        .map(SignedDuration::from_secs);
    if let Some(starting_deadline) = starting_deadline {
        since = since.max(now - starting_deadline);
    }

    let due = schedule_times(&schedule, &zone, since, now);
    if let Some(next) = due.next {
        plan.requeue(next.duration_since(now));
    }
    let Some(at) = due.missed else { return };
    if due.missed_count > MAX_MISSED_SCHEDULES {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        record_event(
            warning(cron, "TooManyMissedTimes", message.to_owned()),
            plan,
        );
    }

    let running: Vec<&Arc<Job>> = jobs.iter().filter(|job| !is_finished(job)).collect();
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !running.is_empty() => {
            let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
            return record_event(normal(cron, "JobAlreadyActive", message.to_owned()), plan);
        }
        Some("Replace") => {
            for job in running {
                plan.push(
                    delete(
                        cron,
                        job,
                        "the next Job is due and the concurrency policy is Replace",
                    )
                    .in_wave(wave),
                );
            }
        }
        _ => {}
    }

    let job = job(cron, spec, at, &zone);
    let created = normal(
        cron,
        "SuccessfulCreate",
        format!("Created job {}", name(&job)),
    );
    plan.push(
        Intent::new(
            NAME,
            "the scheduled time was reached",
            Action::Create {
                kind: kinds::JOB.clone(),
                namespace: cron.metadata.namespace.clone().unwrap_or_default(),
                object: object_value(&job),
            },
        )
        .with_event(created)
        .with_failure_event(warning(
            cron,
            "FailedCreate",
            "Error creating job: ".to_owned(),
        ))
        .in_wave(wave + 1),
    );
}

fn record_event(event: EventRecord, plan: &mut Plan) {
    plan.push(Intent::new(NAME, event.reason, Action::Record).with_event(event));
}

fn job(cron: &CronJob, spec: &CronJobSpec, at: Timestamp, zone: &TimeZone) -> Job {
    let template = spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    let formatted = at.to_zoned(zone.clone());
    let formatted = formatted.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string();
    annotations.insert(
        SCHEDULED_TIMESTAMP_ANNOTATION.to_owned(),
        formatted.replace("+00:00", "Z"),
    );
    let own = cron.metadata.name.as_deref().unwrap_or_default();
    Job {
        metadata: ObjectMeta {
            name: Some(format!("{own}-{}", at.as_second() / 60)),
            namespace: cron.metadata.namespace.clone(),
            labels: template.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![controller_reference(kinds::CRON_JOB, &cron.metadata)]),
            ..ObjectMeta::default()
        },
        spec: spec.job_template.spec.clone(),
        status: None,
    }
}
