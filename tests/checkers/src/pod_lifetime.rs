//! Checker for pod lifetimes: a pod's container never runs twice at the same time, and never starts after the pod is
//! deleted.

use serde::{Deserialize, Serialize};

/// The observed lifetime of a container process, measured on a common clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessLifetime {
    /// The pod's UID.
    pub pod: String,
    pub process: i32,
    pub from_ms: u64,
    /// When the process was last observed.
    pub until_ms: u64,
}

/// The time at which the API reported that a pod was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    pub pod: String,
    pub at_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("pod {} ran twice at the same time: {one:?} {other:?}", .one.pod)]
    Twice {
        one: ProcessLifetime,
        other: ProcessLifetime,
    },
    #[error("pod {} was started {} ms after it had been deleted: {lifetime:?}", .lifetime.pod, .lifetime.from_ms - .gone_ms)]
    StartedAfterDeletion {
        lifetime: ProcessLifetime,
        gone_ms: u64,
    },
}

/// Checks that no pod's container ran twice at the same time or started after the pod was deleted. Every pod must have
/// a single container.
pub fn check(lifetimes: &[ProcessLifetime], gone: &[Deletion]) -> Result<(), Violation> {
    let mut lifetimes: Vec<&ProcessLifetime> = lifetimes.iter().collect();
    lifetimes.sort_by(|a, b| (&a.pod, a.from_ms).cmp(&(&b.pod, b.from_ms)));
    for pair in lifetimes.windows(2) {
        let one = pair[0];
        let other = pair[1];
        if one.pod == other.pod && other.from_ms <= one.until_ms {
            return Err(Violation::Twice {
                one: one.clone(),
                other: other.clone(),
            });
        }
    }
    for gone in gone {
        let again = lifetimes
            .iter()
            .find(|life| life.pod == gone.pod && life.from_ms > gone.at_ms);
        if let Some(life) = again {
            return Err(Violation::StartedAfterDeletion {
                lifetime: (*life).clone(),
                gone_ms: gone.at_ms,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lifetime(pod: &str, process: i32, from_ms: u64, until_ms: u64) -> ProcessLifetime {
        ProcessLifetime {
            pod: pod.to_owned(),
            process,
            from_ms,
            until_ms,
        }
    }

    #[test]
    fn a_pod_runs_at_most_once_and_not_after_deletion() {
        let restarted = [
            lifetime("a", 1, 0, 10),
            lifetime("b", 2, 5, 40),
            lifetime("a", 3, 11, 20),
        ];
        let gone = |at_ms| Deletion {
            pod: "a".into(),
            at_ms,
        };
        assert_eq!(check(&restarted, &[gone(15)]), Ok(()));
        assert!(matches!(
            check(&restarted, &[gone(10)]),
            Err(Violation::StartedAfterDeletion { gone_ms: 10, .. })
        ));
        let both = [&restarted[..], &[lifetime("a", 4, 20, 30)]].concat();
        assert!(matches!(check(&both, &[]), Err(Violation::Twice { .. })));
    }
}
