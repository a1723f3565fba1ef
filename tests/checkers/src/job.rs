//! Jobs: what has ended is counted once, never more runs, ends well or fails than is allowed, and an end is final. CronJobs: a
//! time has one Job, and Jobs that exclude each other do not run together.

use std::collections::BTreeMap;

/// How a Job has ended, or is about to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Complete,
    Failed,
}

/// A Job at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// As many as its status counts, with those that are only noted there.
    pub succeeded: i64,
    pub failed: i64,
    /// Pods that are to run.
    pub active: i64,
    /// Pods that ended well, as the nodes tell it.
    pub done: i64,
    pub verdict: Option<Verdict>,
}

/// What it may come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// `None`: the first pod that ends well is enough.
    pub completions: Option<i64>,
    /// The most at any time so far.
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

/// Holds while nobody but the Job takes its pods away.
pub fn within(progress: &Progress, limits: &Limits) -> Result<(), Violation> {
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
    // Those that run beside the one that is too many go with it.
    if failed > back_off + parallelism {
        return Err(Violation::TooManyFailures {
            failed,
            back_off,
            parallelism,
        });
    }
    counted_once(progress)
}

/// Holds whatever befalls the pods.
pub fn counted_once(progress: &Progress) -> Result<(), Violation> {
    let Progress {
        succeeded, done, ..
    } = *progress;
    if succeeded > done {
        return Err(Violation::CountedTwice { succeeded, done });
    }
    Ok(())
}

/// An end that was told stays.
pub fn is_final(before: Option<Verdict>, now: Option<Verdict>) -> Result<(), Violation> {
    match before {
        Some(before) if now != Some(before) => Err(Violation::NotFinal { before, now }),
        _ => Ok(()),
    }
}

/// Of a Job that replaces only pods that have ended, no index runs twice, counted on the nodes.
pub fn unique_indexes(running: impl IntoIterator<Item = i64>) -> Result<(), Violation> {
    let mut indexes: Vec<i64> = running.into_iter().collect();
    indexes.sort_unstable();
    match indexes.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(Violation::IndexTwice { index: pair[0] }),
        None => Ok(()),
    }
}

/// Takes in the Jobs of a CronJob by name, which says their time, and uid. `seen` remembers all that there ever were.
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

/// Jobs that exclude each other: those that have not ended and that nobody has told to go.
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
        assert_eq!(within(&progress(3, 3, 2, 3), &LIMITS), Ok(()));
        let any = Limits {
            completions: None,
            ..LIMITS
        };
        assert_eq!(within(&progress(4, 0, 0, 4), &any), Ok(()));
        for (wrong, expected) in [
            (
                progress(0, 0, 3, 0),
                "3 pods are active, but parallelism is 2",
            ),
            (progress(4, 0, 0, 4), "4 completions exceed the required 3"),
            (progress(0, 4, 0, 0), "4 pods failed"),
            (progress(2, 0, 0, 1), "2 pods are counted"),
        ] {
            let found = within(&wrong, &LIMITS).unwrap_err().to_string();
            assert!(found.starts_with(expected), "{found}");
        }
    }

    #[test]
    fn the_outcome_is_final() {
        let (complete, failed) = (Some(Verdict::Complete), Some(Verdict::Failed));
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
