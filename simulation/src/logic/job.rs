//! Jobs whose pods end well or fail, on nodes that are lost, and that users hold up; and CronJobs.

use std::collections::BTreeMap;

use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_check::completion::{
    Limits, Progress, Verdict, alone, counted_once, indexes_alone, is_final, one_a_time, within,
};
use trireme_model::{kinds, meta};
use trireme_reference_model::cluster::{Task, World};

use super::deed::{CORES, Deed};
use super::drive::{Pause, Workload, watch};
use super::seen;

const JOB: &str = "sum";
/// Nobody gives up after fewer failures than this.
const FOR_EVER: i64 = 1_000;

fn job(more: Value) -> Value {
    let mut job = json!({
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": JOB, "namespace": "default"},
        "spec": {"template": {
            "metadata": {"labels": {"app": JOB}},
            "spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "sum:1"}]},
        }},
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        job["spec"][field] = value.clone();
    }
    job
}

fn workload(name: &'static str, job: Value, task: Task) -> Workload {
    Workload {
        name,
        drives: &["job-controller", "ttl-after-finished-controller"],
        nodes: 2,
        cores: CORES,
        tasks: vec![(JOB, task)],
        objects: Vec::new(),
        deeds: vec![(Deed::Create(job), Pause::steps(0))],
        patience_s: 300,
        late_writes: true,
        witness: watch(|_| Ok(())),
        end: Box::new(|_| Ok(String::new())),
        // Its pods go with it.
        last: vec![Deed::Change(
            kinds::JOB,
            JOB,
            json!({"spec": {"ttlSecondsAfterFinished": 5}}),
        )],
        gone: vec![kinds::JOB, kinds::POD],
    }
}

/// How the Job has ended, in words; where it has, and every pod that ended well is counted.
fn outcome(world: &World) -> Result<String, String> {
    let job = world.get(kinds::JOB, "default", JOB);
    let job = job.ok_or_else(|| "the Job is gone".to_owned())?;
    let progress = seen::progress(world, JOB).unwrap_or_default();
    let Progress {
        succeeded,
        failed,
        done,
        verdict,
        ..
    } = progress;
    if !seen::is_over(job) {
        let status = &job["status"];
        return Err(format!("the Job has not ended: {status}"));
    }
    if succeeded != done {
        return Err(format!(
            "{done} pods ended well and {succeeded} are counted"
        ));
    }
    Ok(match verdict {
        Some(Verdict::Complete) => format!("complete, {succeeded} ended well, {failed} failed"),
        // How many ran beside the last one that failed is a matter of moments.
        _ => "failed".to_owned(),
    })
}

fn ends(wanted: String) -> Box<dyn Fn(&World) -> Result<String, String>> {
    Box::new(move |world| {
        let found = outcome(world)?;
        match found == wanted {
            true => Ok(found),
            false => Err(format!("{found}; wanted {wanted}")),
        }
    })
}

/// Pods fail a few times before they end well: as often as is allowed, or more often.
pub fn counted(random: &mut ChaCha8Rng) -> Workload {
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
    let mut workload = workload("a Job that counts", object, task);
    let limits = Limits {
        completions: Some(completions),
        parallelism,
        back_off,
    };
    let mut before = None;
    workload.witness = watch(move |world| {
        let Some(progress) = seen::progress(world, JOB) else {
            return Ok(());
        };
        let found = within(&progress, &limits).and_then(|()| is_final(before, progress.verdict));
        before = progress.verdict;
        found.map_err(|it| it.to_string())
    });
    // Each index has its own failures.
    let all = i64::from(failures) * if is_indexed { completions } else { 1 };
    workload.end = ends(match all > back_off {
        true => "failed".to_owned(),
        false => format!("complete, {completions} ended well, {all} failed"),
    });
    workload
}

/// Nodes are lost, for which nobody blames the Job: it loses no attempt, and no index runs in two places.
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
    let mut workload = workload("a Job on lost nodes", object, task);
    workload.drives = &[
        "job-controller",
        "node-lifecycle-controller",
        "ttl-after-finished-controller",
    ];
    workload.nodes = 3;
    workload.deeds.extend([
        (Deed::CutOff("n1"), Pause::seconds(40)),
        (Deed::BringBack("n1"), Pause::seconds(10)),
        (Deed::PowerOff("n2"), Pause::seconds(40)),
        (Deed::Remove("n2"), Pause::seconds(100)),
        (Deed::BringBack("n2"), Pause::seconds(10)),
    ]);
    workload.witness = watch(|world| {
        let running = world.running().filter(|it| it.pod.name.starts_with("sum-"));
        let alone = indexes_alone(running.filter_map(|it| it.index()));
        let progress = seen::progress(world, JOB).unwrap_or_default();
        let found = alone.and_then(|()| counted_once(&progress));
        found.map_err(|it| it.to_string())
    });
    workload.end = ends(format!("complete, {completions} ended well, 0 failed"));
    workload
}

/// Users hold the Job up, let it go on, and change how many of its pods run at a time.
pub fn held_up(random: &mut ChaCha8Rng) -> Workload {
    let completions = 3;
    let object = job(json!({"completions": completions, "parallelism": 2}));
    let task = Task {
        seconds: 15,
        failures: 0,
    };
    let mut workload = workload("a Job that is held up", object, task);
    let spec = |spec: Value| Deed::Change(kinds::JOB, JOB, json!({"spec": spec}));
    let pause = |random: &mut ChaCha8Rng| Pause {
        steps: random.random_range(0..=60),
        seconds: random.random_range(0..=20),
    };
    workload.deeds[0].1 = pause(random);
    workload.deeds.extend([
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
        back_off: FOR_EVER,
    };
    workload.witness = watch(move |world| {
        let progress = seen::progress(world, JOB).unwrap_or_default();
        within(&progress, &limits).map_err(|it| it.to_string())
    });
    workload.end = Box::new(move |world| {
        let job = world.get(kinds::JOB, "default", JOB);
        let job = job.ok_or_else(|| "the Job is gone".to_owned())?;
        let succeeded = seen::number(job, "/status/succeeded");
        match seen::is_over(job) && succeeded == completions {
            true => Ok(format!("{succeeded} ended well")),
            false => Err(format!("the Job is not complete: {}", job["status"])),
        }
    });
    workload
}

/// A Job each minute, longer or shorter than that, as its policy has it.
pub fn recurring(random: &mut ChaCha8Rng) -> Workload {
    let policies = ["Allow", "Forbid", "Replace"];
    let policy = policies[random.random_range(0..policies.len())];
    let seconds = [20, 90][random.random_range(0..2)];
    let kept: usize = random.random_range(1..=2);
    let cron = json!({
        "apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": "tidy", "namespace": "default"},
        "spec": {
            "schedule": "* * * * *", "concurrencyPolicy": policy, "successfulJobsHistoryLimit": kept,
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
    // Of those that make room for the next one the last alone comes to its end.
    let kept = if policy == "Replace" && seconds > 60 {
        1
    } else {
        kept
    };
    Workload {
        name: "a CronJob",
        drives: &[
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
        deeds: vec![
            (Deed::Create(cron), Pause::seconds(200)),
            (
                Deed::Change(kinds::CRON_JOB, "tidy", suspend),
                Pause::seconds(0),
            ),
        ],
        patience_s: 150,
        late_writes: true,
        witness: watch(move |world| {
            let jobs = world.all(kinds::JOB).into_iter();
            let open = jobs.filter(|it| !seen::is_over(it));
            let open = open.filter(|it| meta::deletion_timestamp(it).is_none());
            let open: Vec<String> = open.map(|it| meta::name(it).to_owned()).collect();
            let found = one_a_time(&mut seen_jobs, &seen::uids(world, kinds::JOB));
            let found = found.and_then(|()| match policy {
                "Allow" => Ok(()),
                _ => alone(open),
            });
            found.map_err(|it| it.to_string())
        }),
        end: Box::new(move |world| {
            let jobs = world.all(kinds::JOB);
            let over = jobs.iter().filter(|it| seen::is_over(it)).count();
            match over == kept && jobs.len() == kept {
                true => Ok(format!("{kept} Jobs are kept")),
                false => Err(format!(
                    "{over} of {} Jobs have ended; wanted {kept}",
                    jobs.len()
                )),
            }
        }),
        last: vec![Deed::Delete(kinds::CRON_JOB, "tidy")],
        gone: vec![kinds::CRON_JOB, kinds::JOB, kinds::POD],
    }
}
