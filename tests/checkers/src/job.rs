//! Checkers for Jobs and CronJobs.
//!
//! A Job counts each finished pod once, stays within its parallelism, completions and backoff limit, and never changes
//! its final outcome. A CronJob creates one Job per scheduled time, and respects its concurrency policy.

use std::collections::BTreeMap;

/// The terminal condition, Complete or Failed, that a Job has reached or is about to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Complete,
    Failed,
}

/// The state of a Job at one point in time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The numbers of succeeded and failed pods according to the Job's status, including the pods listed in
    /// `uncountedTerminatedPods`.
    pub succeeded: i64,
    pub failed: i64,
    /// Number of active pods.
    pub active: i64,
    /// Number of pods that actually succeeded on the nodes, regardless of what the Job's status reports.
    pub done: i64,
    pub verdict: Option<Verdict>,
}

/// The limits in a Job's spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Required completions. `None` means that one successful pod is enough.
    pub completions: Option<i64>,
    /// The highest parallelism that the Job has had so far.
    pub parallelism: i64,
    pub back_off: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("{active} pods are active, but parallelism is {limit}")]
    TooManyPods { active: i64, limit: i64 },
    #[error("{succeeded} completions exceed the required {completions}")]
    TooManyCompletions { succeeded: i64, completions: i64 },
    #[error("{succeeded} pods are counted as succeeded, but only {done} succeeded")]
    CountedTwice { succeeded: i64, done: i64 },
    #[error(
        "{failed} pods failed, with a backoff limit of {back_off} and parallelism {parallelism}"
    )]
    TooManyFailures {
        failed: i64,
        back_off: i64,
        parallelism: i64,
    },
    #[error("the Job's outcome changed from {before:?} to {now:?}")]
    NotFinal {
        before: Verdict,
        now: Option<Verdict>,
    },
    #[error("index {index} is running twice at the same time")]
    IndexTwice { index: i64 },
    #[error("the scheduled time of {name} has two Jobs: {one} and {other}")]
    TwoJobs {
        name: String,
        one: String,
        other: String,
    },
    #[error("Jobs {running:?} run concurrently, which the concurrency policy forbids")]
    Concurrent { running: Vec<String> },
}

/// Checks that a Job stays within its limits. The limits are guaranteed only if nothing except the Job controller
/// deletes the Job's pods.
pub fn within_limits(progress: &Progress, limits: &Limits) -> Result<(), Violation> {
    let Limits {
        completions,
        parallelism,
        back_off,
    } = *limits;
    let Progress {
        succeeded,
        failed,
        active,
        ..
    } = *progress;
    if active > parallelism {
        return Err(Violation::TooManyPods {
            active,
            limit: parallelism,
        });
    }

    if let Some(completions) = completions.filter(|it| succeeded > *it) {
        return Err(Violation::TooManyCompletions {
            succeeded,
            completions,
        });
    }

    // When a pod failure exceeds the backoff limit, the Job's other running pods fail too. Up to `parallelism` failures
    // beyond the limit are therefore allowed.
    if failed > back_off + parallelism {
        return Err(Violation::TooManyFailures {
            failed,
            back_off,
            parallelism,
        });
    }
    counted_once(progress)
}

/// Checks that no succeeded pod is counted twice. This property must hold even when pods are disrupted.
pub fn counted_once(progress: &Progress) -> Result<(), Violation> {
    let Progress {
        succeeded, done, ..
    } = *progress;
    if succeeded > done {
        return Err(Violation::CountedTwice { succeeded, done });
    }
    Ok(())
}

/// Checks that a Job's outcome does not change once it is reported.
pub fn is_final(before: Option<Verdict>, now: Option<Verdict>) -> Result<(), Violation> {
    match before {
        Some(before) if now != Some(before) => Err(Violation::NotFinal { before, now }),
        _ => Ok(()),
    }
}

/// Checks that no two pods with the same completion index are running on the nodes. The check applies to a Job that
/// replaces a pod only after the pod has terminated.
pub fn unique_indexes(running: impl IntoIterator<Item = i64>) -> Result<(), Violation> {
    let mut indexes: Vec<i64> = running.into_iter().collect();
    indexes.sort_unstable();
    match indexes.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(Violation::IndexTwice { index: pair[0] }),
        None => Ok(()),
    }
}

/// Checks that a CronJob never has two Jobs for one scheduled time. `jobs` maps Job names, which encode the time, to
/// UIDs. `seen` accumulates all Jobs across calls.
pub fn one_job_per_schedule(
    seen: &mut BTreeMap<String, String>,
    jobs: &BTreeMap<String, String>,
) -> Result<(), Violation> {
    for (name, uid) in jobs {
        let first = seen.entry(name.clone()).or_insert_with(|| uid.clone());
        if *first != *uid {
            return Err(Violation::TwoJobs {
                name: name.clone(),
                one: first.clone(),
                other: uid.clone(),
            });
        }
    }
    Ok(())
}

/// Checks that at most one Job is active, that is, neither finished nor being deleted.
pub fn no_concurrent_jobs(running: Vec<String>) -> Result<(), Violation> {
    if running.len() > 1 {
        return Err(Violation::Concurrent { running });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        completions: Some(3),
        parallelism: 2,
        back_off: 1,
    };

    fn progress(succeeded: i64, failed: i64, active: i64, done: i64) -> Progress {
        Progress {
            succeeded,
            failed,
            active,
            done,
            verdict: None,
        }
    }

    #[test]
    fn a_job_stays_within_its_limits() {
        assert_eq!(within_limits(&progress(3, 3, 2, 3), &LIMITS), Ok(()));
        let any = Limits {
            completions: None,
            ..LIMITS
        };
        assert_eq!(within_limits(&progress(4, 0, 0, 4), &any), Ok(()));
        for (wrong, expected) in [
            (
                progress(0, 0, 3, 0),
                "3 pods are active, but parallelism is 2",
            ),
            (progress(4, 0, 0, 4), "4 completions exceed the required 3"),
            (progress(0, 4, 0, 0), "4 pods failed"),
            (progress(2, 0, 0, 1), "2 pods are counted"),
        ] {
            let found = within_limits(&wrong, &LIMITS).unwrap_err().to_string();
            assert!(found.starts_with(expected), "{found}");
        }
    }

    #[test]
    fn the_outcome_is_final() {
        let complete = Some(Verdict::Complete);
        let failed = Some(Verdict::Failed);
        assert_eq!(is_final(None, complete), Ok(()));
        assert_eq!(is_final(complete, complete), Ok(()));
        assert!(is_final(complete, failed).is_err());
        assert!(is_final(failed, None).is_err());
    }

    #[test]
    fn an_index_runs_once() {
        assert_eq!(unique_indexes([2, 0, 1]), Ok(()));
        let twice = unique_indexes([2, 0, 2]);
        assert_eq!(twice, Err(Violation::IndexTwice { index: 2 }));
    }

    #[test]
    fn a_scheduled_time_has_one_job() {
        let jobs = |uid: &str| BTreeMap::from([("tidy-5".to_owned(), uid.to_owned())]);
        let mut seen = BTreeMap::new();
        assert_eq!(one_job_per_schedule(&mut seen, &jobs("a")), Ok(()));
        assert_eq!(one_job_per_schedule(&mut seen, &BTreeMap::new()), Ok(()));
        assert_eq!(one_job_per_schedule(&mut seen, &jobs("a")), Ok(()));
        assert!(one_job_per_schedule(&mut seen, &jobs("b")).is_err());
    }

    #[test]
    fn concurrent_jobs_are_detected() {
        assert_eq!(no_concurrent_jobs(vec!["tidy-5".to_owned()]), Ok(()));
        assert!(no_concurrent_jobs(vec!["tidy-5".to_owned(), "tidy-6".to_owned()]).is_err());
    }
}
