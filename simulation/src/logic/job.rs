//! Job and CronJob workloads: pods that succeed or fail, lost nodes, and suspension.

use std::collections::BTreeMap;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::job::{
    Limits, Verdict, counted_once, is_final, no_concurrent_jobs, one_job_per_schedule,
    unique_indexes, within_limits,
};
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{Task, World};

use super::action::UserAction;
use super::drive::{FinalStateCheck, Pause, Workload, invariant};
use super::manifests::{merged, object, pod_spec, template};
use super::observe;
use super::violation::{Violation, expect_state};

const JOB: &str = "sum";
/// A backoff limit that is never reached.
const UNLIMITED_BACKOFF: i64 = 1_000;

/// Returns the template of pods that are not restarted. Their image is named after their `app` label.
fn job_template(app: &str) -> Value {
    let pod = pod_spec(&format!("{app}:1"));
    template(app, merged(pod, json!({"restartPolicy": "Never"})))
}

fn change(spec: Value) -> UserAction {
    UserAction::patch_spec(kinds::JOB, JOB, spec)
}

/// Returns a workload that creates a Job with this spec, whose pods run `task`.
fn workload(name: &'static str, mut spec: Value, task: Task) -> Workload {
    spec["template"] = job_template(JOB);
    let job = object(kinds::JOB, JOB, spec);
    Workload {
        name,
        controllers: &["job-controller", "ttl-after-finished-controller"],
        tasks: vec![(JOB, task)],
        actions: vec![(UserAction::Create(job), Pause::steps(0))],
        convergence_s: 300,
        late_writes: true,
        // Clean up by setting a short TTL on the finished Job. The TTL controller then deletes the Job, which also
        // deletes its pods.
        cleanup: vec![change(json!({"ttlSecondsAfterFinished": 5}))],
        cleaned_kinds: vec![kinds::JOB, kinds::POD],
        ..Workload::default()
    }
}

/// Describes the outcome of the Job. Returns an error unless the Job has finished and its status counts every pod that
/// ran to the end.
fn outcome(world: &World) -> Result<String, Violation> {
    let job = world.get(kinds::JOB, "default", JOB);
    let job = job.ok_or(Violation::MissingJob)?;
    let progress = observe::progress(world, JOB).unwrap_or_default();
    let succeeded = progress.succeeded;
    let failed = progress.failed;
    if !observe::is_finished(job) {
        let status = job["status"].clone();
        return Err(Violation::UnfinishedJob { status });
    }

    if progress.verdict == Some(Verdict::Complete) {
        if succeeded != progress.done {
            return Err(Violation::MiscountedPods {
                succeeded: progress.done,
                counted: succeeded,
            });
        }
        return Ok(format!("complete, {succeeded} succeeded, {failed} failed"));
    }

    // As in Kubernetes, a Job that fails deletes its active pods and counts them as failed. That includes a pod that has
    // succeeded, but whose node has not reported it yet.
    let machines = world.machines.as_ref();
    let ended = machines.map_or(0, |machines| machines.attempts(JOB));
    if succeeded + failed < ended {
        return Err(Violation::UncountedPods {
            ended,
            counted: succeeded + failed,
        });
    }
    // The outcome is compared between runs, and the pod counts of a failed Job depend on timing.
    Ok("failed".to_owned())
}

fn expect_outcome(expected: String) -> FinalStateCheck {
    Box::new(move |world| expect_state(outcome(world)?, &expected))
}

/// Returns a workload whose pods fail a few times before succeeding, either within the backoff limit or beyond it.
pub fn completions_and_backoff(random: &mut ChaCha8Rng) -> Workload {
    let completions = random.random_range(1..=4);
    let parallelism = random.random_range(1..=3);
    let failures = random.random_range(0..=3_u32);
    let back_off = random.random_range(0..=3);
    let is_indexed = failures <= 1 && random.random_bool(0.5);
    let mode = if is_indexed { "Indexed" } else { "NonIndexed" };
    let spec = json!({
        "completions": completions, "parallelism": parallelism, "completionMode": mode,
        "backoffLimit": back_off,
    });
    let task = Task {
        seconds: random.random_range(5..=20),
        failures,
    };
    let mut workload = workload("Job completions and backoff limit", spec, task);
    let limits = Limits {
        completions: Some(completions),
        parallelism,
        back_off,
    };
    let mut before = None;
    workload.invariant = invariant(move |world| {
        let Some(progress) = observe::progress(world, JOB) else {
            return Ok(());
        };
        let found =
            within_limits(&progress, &limits).and_then(|()| is_final(before, progress.verdict));
        before = progress.verdict;
        found
    });

    // Compute the expected total number of failed pods. In an Indexed Job, each completion index fails `failures`
    // times.
    let all = i64::from(failures) * if is_indexed { completions } else { 1 };
    workload.final_state = expect_outcome(match all > back_off {
        true => "failed".to_owned(),
        false => format!("complete, {completions} succeeded, {all} failed"),
    });
    workload
}

/// Returns a workload in which nodes are lost while an Indexed Job runs. The disrupted pods must not count as failures,
/// and two pods with the same index must never run at the same time.
pub fn on_lost_nodes(random: &mut ChaCha8Rng) -> Workload {
    let completions = random.random_range(2..=4);
    let spec = json!({
        "completions": completions, "parallelism": 2, "completionMode": "Indexed", "backoffLimit": 0,
        "podFailurePolicy": {"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
        ]},
    });
    let task = Task {
        seconds: random.random_range(20..=40),
        failures: 0,
    };
    let mut workload = workload("Job on lost nodes", spec, task);
    workload.controllers = &[
        "job-controller",
        "node-lifecycle-controller",
        "ttl-after-finished-controller",
    ];
    workload.nodes = 3;
    workload.actions.extend([
        (UserAction::Partition("n1"), Pause::seconds(40)),
        (UserAction::Reconnect("n1"), Pause::seconds(10)),
        (UserAction::PowerOff("n2"), Pause::seconds(40)),
        (UserAction::RemoveNode("n2"), Pause::seconds(100)),
        (UserAction::Reconnect("n2"), Pause::seconds(10)),
    ]);
    workload.invariant = invariant(|world| {
        let running = world
            .running()
            .filter(|running| running.pod.name.starts_with("sum-"));
        let unique = unique_indexes(running.filter_map(|running| running.index()));
        let progress = observe::progress(world, JOB).unwrap_or_default();
        unique.and_then(|()| counted_once(&progress))
    });
    workload.final_state = expect_outcome(format!("complete, {completions} succeeded, 0 failed"));
    workload
}

/// Returns a workload that suspends and resumes the Job, and changes its parallelism.
pub fn suspend_and_resume(random: &mut ChaCha8Rng) -> Workload {
    let completions = 3;
    let spec = json!({"completions": completions, "parallelism": 2});
    let task = Task {
        seconds: 15,
        failures: 0,
    };
    let mut workload = workload("suspended Job", spec, task);
    let mut pause = || Pause {
        steps: random.random_range(0..=60),
        seconds: random.random_range(0..=20),
    };
    workload.actions[0].1 = pause();
    workload.actions.extend([
        (change(json!({"suspend": true})), pause()),
        (change(json!({"suspend": false, "parallelism": 3})), pause()),
        (change(json!({"parallelism": 1})), pause()),
    ]);

    let limits = Limits {
        completions: Some(completions),
        parallelism: 3,
        back_off: UNLIMITED_BACKOFF,
    };
    workload.invariant = invariant(move |world| {
        let progress = observe::progress(world, JOB).unwrap_or_default();
        within_limits(&progress, &limits)
    });
    workload.final_state = Box::new(move |world| {
        let job = world.get(kinds::JOB, "default", JOB);
        let job = job.ok_or(Violation::MissingJob)?;
        let succeeded = observe::number(job, "/status/succeeded");
        match observe::is_finished(job) && succeeded == completions {
            true => Ok(format!("{succeeded} succeeded")),
            false => Err(Violation::IncompleteJob {
                status: job["status"].clone(),
            }),
        }
    });
    workload
}

/// Returns a CronJob workload with a random concurrency policy. The Jobs take either less or more time than the
/// one-minute interval of the schedule.
pub fn cron_job(random: &mut ChaCha8Rng) -> Workload {
    let policies = ["Allow", "Forbid", "Replace"];
    let policy = policies[random.random_range(0..policies.len())];
    let seconds = [20, 90][random.random_range(0..2)];
    let history_limit: usize = random.random_range(1..=2);
    let spec = json!({
        "schedule": "* * * * *", "concurrencyPolicy": policy, "successfulJobsHistoryLimit": history_limit,
        "jobTemplate": {"spec": {"template": job_template("tidy")}},
    });
    let cron = object(kinds::CRON_JOB, "tidy", spec);
    let task = Task {
        seconds,
        failures: 0,
    };

    let suspend = UserAction::patch_spec(kinds::CRON_JOB, "tidy", json!({"suspend": true}));
    let mut seen_jobs = BTreeMap::new();
    // With the `Replace` policy, a Job that runs for longer than a minute is replaced by the next one before it
    // finishes. Only the last Job finishes, so expect one Job in the history.
    let history_limit = if policy == "Replace" && seconds > 60 {
        1
    } else {
        history_limit
    };
    Workload {
        name: "CronJob",
        controllers: &[
            "cronjob-controller",
            "job-controller",
            "generic-garbage-collector",
        ],
        tasks: vec![("tidy", task)],
        actions: vec![
            (UserAction::Create(cron), Pause::seconds(200)),
            (suspend, Pause::seconds(0)),
        ],
        convergence_s: 150,
        late_writes: true,
        invariant: invariant(move |world| {
            let jobs = world.all(kinds::JOB).into_iter();
            let open = jobs.filter(|job| !observe::is_finished(job));
            let open = open.filter(|job| meta::deletion_timestamp(job).is_none());
            let open: Vec<String> = open.map(|job| meta::name(job).to_owned()).collect();
            one_job_per_schedule(&mut seen_jobs, &observe::uids(world, kinds::JOB))?;
            match policy {
                "Allow" => Ok(()),
                _ => no_concurrent_jobs(open),
            }
        }),
        final_state: Box::new(move |world| {
            let jobs = world.all(kinds::JOB);
            let finished = jobs.iter().filter(|job| observe::is_finished(job)).count();
            match finished == history_limit && jobs.len() == history_limit {
                true => Ok(format!("{history_limit} Jobs are kept")),
                false => Err(Violation::WrongJobHistory {
                    finished,
                    jobs: jobs.len(),
                    expected: history_limit,
                }),
            }
        }),
        cleanup: vec![UserAction::Delete(kinds::CRON_JOB, "tidy")],
        cleaned_kinds: vec![kinds::CRON_JOB, kinds::JOB, kinds::POD],
        ..Workload::default()
    }
}
