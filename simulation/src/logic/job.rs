//! Job and CronJob workloads: pods that succeed or fail, lost nodes, and suspension.

use std::collections::BTreeMap;

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::job::{
    Limits, Progress, Verdict, counted_once, is_final, no_concurrent_jobs, one_job_per_schedule,
    unique_indexes, within_limits,
};
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{Task, World};

use super::action::{CORES, UserAction};
use super::drive::{FinalStateCheck, Pause, Workload, invariant};
use super::observe;
use super::violation::{Violation, expect_state};

const JOB: &str = "sum";
/// A backoff limit that is never reached.
const UNLIMITED_BACKOFF: i64 = 1_000;

fn job(extra_spec: Value) -> Value {
    let mut job = json!({
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": JOB, "namespace": "default"},
        "spec": {"template": {
            "metadata": {"labels": {"app": JOB}},
            "spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "sum:1"}]},
        }},
    });
    for (field, value) in extra_spec.as_object().into_iter().flatten() {
        job["spec"][field] = value.clone();
    }
    job
}

fn workload(name: &'static str, job: Value, task: Task) -> Workload {
    Workload {
        name,
        controllers: &["job-controller", "ttl-after-finished-controller"],
        nodes: 2,
        cores: CORES,
        tasks: vec![(JOB, task)],
        objects: Vec::new(),
        actions: vec![(UserAction::Create(job), Pause::steps(0))],
        convergence_s: 300,
        late_writes: true,
        invariant: invariant(|_| Ok(())),
        final_state: Box::new(|_| Ok(String::new())),
        // Clean up by setting a short TTL on the finished Job. The TTL controller then deletes the Job, which also
        // deletes its pods.
        cleanup: vec![UserAction::Patch(
            kinds::JOB,
            JOB,
            json!({"spec": {"ttlSecondsAfterFinished": 5}}),
        )],
        cleaned_kinds: vec![kinds::JOB, kinds::POD],
    }
}

/// Describes the outcome of the Job. Returns an error unless the Job has finished and its status counts every pod that
/// ran to the end.
fn outcome(world: &World) -> Result<String, Violation> {
    let job = world.get(kinds::JOB, "default", JOB);
    let job = job.ok_or(Violation::MissingJob)?;
    let progress = observe::progress(world, JOB).unwrap_or_default();
    let Progress {
        succeeded,
        failed,
        done,
        verdict,
        ..
    } = progress;
    if !observe::is_finished(job) {
        let status = job["status"].clone();
        return Err(Violation::UnfinishedJob { status });
    }

    if verdict == Some(Verdict::Complete) {
        if succeeded != done {
            return Err(Violation::MiscountedPods {
                succeeded: done,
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
    let object = job(json!({
        "completions": completions, "parallelism": parallelism, "completionMode": mode,
        "backoffLimit": back_off,
    }));
    let task = Task {
        seconds: random.random_range(5..=20),
        failures,
    };
    let mut workload = workload("Job completions and backoff limit", object, task);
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
        found.map_err(Violation::reported)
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
    let object = job(json!({
        "completions": completions, "parallelism": 2, "completionMode": "Indexed", "backoffLimit": 0,
        "podFailurePolicy": {"rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
        ]},
    }));
    let task = Task {
        seconds: random.random_range(20..=40),
        failures: 0,
    };
    let mut workload = workload("Job on lost nodes", object, task);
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
        let found = unique.and_then(|()| counted_once(&progress));
        found.map_err(Violation::reported)
    });
    workload.final_state = expect_outcome(format!("complete, {completions} succeeded, 0 failed"));
    workload
}

/// Returns a workload that suspends and resumes the Job, and changes its parallelism.
pub fn suspend_and_resume(random: &mut ChaCha8Rng) -> Workload {
    let completions = 3;
    let object = job(json!({"completions": completions, "parallelism": 2}));
    let task = Task {
        seconds: 15,
        failures: 0,
    };
    let mut workload = workload("suspended Job", object, task);
    let spec = |spec: Value| UserAction::Patch(kinds::JOB, JOB, json!({"spec": spec}));
    let pause = |random: &mut ChaCha8Rng| Pause {
        steps: random.random_range(0..=60),
        seconds: random.random_range(0..=20),
    };
    workload.actions[0].1 = pause(random);
    workload.actions.extend([
        (spec(json!({"suspend": true})), pause(random)),
        (
            spec(json!({"suspend": false, "parallelism": 3})),
            pause(random),
        ),
        (spec(json!({"parallelism": 1})), pause(random)),
    ]);

    let limits = Limits {
        completions: Some(completions),
        parallelism: 3,
        back_off: UNLIMITED_BACKOFF,
    };
    workload.invariant = invariant(move |world| {
        let progress = observe::progress(world, JOB).unwrap_or_default();
        within_limits(&progress, &limits).map_err(Violation::reported)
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
    let cron = json!({
        "apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": "tidy", "namespace": "default"},
        "spec": {
            "schedule": "* * * * *", "concurrencyPolicy": policy, "successfulJobsHistoryLimit": history_limit,
            "jobTemplate": {"spec": {"template": {
                "metadata": {"labels": {"app": "tidy"}},
                "spec": {
                    "restartPolicy": "Never", "containers": [{"name": "main", "image": "tidy:1"}],
                },
            }}},
        },
    });

    let suspend = json!({"spec": {"suspend": true}});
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
        nodes: 2,
        cores: CORES,
        tasks: vec![(
            "tidy",
            Task {
                seconds,
                failures: 0,
            },
        )],
        objects: Vec::new(),
        actions: vec![
            (UserAction::Create(cron), Pause::seconds(200)),
            (
                UserAction::Patch(kinds::CRON_JOB, "tidy", suspend),
                Pause::seconds(0),
            ),
        ],
        convergence_s: 150,
        late_writes: true,
        invariant: invariant(move |world| {
            let jobs = world.all(kinds::JOB).into_iter();
            let open = jobs.filter(|job| !observe::is_finished(job));
            let open = open.filter(|job| meta::deletion_timestamp(job).is_none());
            let open: Vec<String> = open.map(|job| meta::name(job).to_owned()).collect();
            let found = one_job_per_schedule(&mut seen_jobs, &observe::uids(world, kinds::JOB));
            let found = found.and_then(|()| match policy {
                "Allow" => Ok(()),
                _ => no_concurrent_jobs(open),
            });
            found.map_err(Violation::reported)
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
    }
}
