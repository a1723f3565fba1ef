//! Checker for circuit breakers: a breaker rejects at its limit, and only there.
//!
//! As in Envoy, a breaker must admit new work exactly if its current usage is below its limit. The usage is measured by
//! the clients and upstreams while the proxy is idle, so a proxy that miscounts or leaks a slot violates the property.

/// The limit of a circuit breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Fixed(u32),
    /// A retry budget, which allows `percent` percent of the active requests, but at least `minimum`.
    Budget {
        percent: u32,
        minimum: u32,
    },
}

/// A circuit breaker's decision about one connection, request or retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    pub at_ms: u64,
    /// Number of connections, requests or retries that already counted against the breaker.
    pub usage: u32,
    /// Number of active requests, including the one that the decision is about. Only a retry budget depends on it.
    pub active_requests: u32,
    pub admitted: bool,
}

/// A wrong decision of a circuit breaker, or a history that does not test its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("the breaker admitted work at its limit at {at_ms} ms: usage {usage}, limit {limit}")]
    AdmittedAtLimit { at_ms: u64, usage: u32, limit: u32 },
    #[error(
        "the breaker rejected work below its limit at {at_ms} ms: usage {usage}, limit {limit}"
    )]
    RejectedBelowLimit { at_ms: u64, usage: u32, limit: u32 },
    #[error(
        "the breaker was not exercised: it must reject work, and later fill its last slot again"
    )]
    NotExercised,
}

/// Checks the decisions of one circuit breaker, in order. Returns the number of rejections, or the first violation.
pub fn check(limit: Limit, decisions: &[Decision]) -> Result<u64, Violation> {
    let mut rejections = 0;
    let mut refilled = false;
    for decision in decisions {
        let Decision { at_ms, usage, .. } = *decision;
        let limit = match limit {
            Limit::Fixed(limit) => limit,
            Limit::Budget { percent, minimum } => {
                minimum.max(decision.active_requests * percent / 100)
            }
        };
        match (decision.admitted, usage < limit) {
            (true, true) => refilled |= rejections > 0 && usage + 1 == limit,
            (false, false) => rejections += 1,
            (true, false) => {
                return Err(Violation::AdmittedAtLimit {
                    at_ms,
                    usage,
                    limit,
                });
            }
            (false, true) => {
                return Err(Violation::RejectedBelowLimit {
                    at_ms,
                    usage,
                    limit,
                });
            }
        }
    }

    refilled
        .then_some(rejections)
        .ok_or(Violation::NotExercised)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks decisions that are given as pairs of usage and admission, each made with eight active requests.
    fn verdict(limit: Limit, decisions: &[(u32, bool)]) -> Result<u64, Violation> {
        let decisions = decisions.iter().map(|&(usage, admitted)| Decision {
            at_ms: 0,
            usage,
            active_requests: 8,
            admitted,
        });
        check(limit, &decisions.collect::<Vec<_>>())
    }

    /// Limits that all allow a usage of two when eight requests are active.
    const LIMITS: [Limit; 3] = [
        Limit::Fixed(2),
        Limit::Budget {
            percent: 30,
            minimum: 1,
        },
        Limit::Budget {
            percent: 10,
            minimum: 2,
        },
    ];

    #[test]
    fn rejection_exactly_at_the_limit_passes() {
        for limit in LIMITS {
            assert_eq!(
                verdict(limit, &[(0, true), (1, true), (2, false), (1, true)]),
                Ok(1)
            );
        }
    }

    #[test]
    fn breaker_must_reject_at_its_limit() {
        for limit in LIMITS {
            let found = verdict(limit, &[(1, true), (2, true)]);
            assert!(matches!(found, Err(Violation::AdmittedAtLimit { .. })));
        }
    }

    #[test]
    fn breaker_must_not_reject_below_its_limit() {
        for limit in LIMITS {
            let found = verdict(limit, &[(1, true), (2, false), (1, false)]);
            assert!(matches!(found, Err(Violation::RejectedBelowLimit { .. })));
        }
    }

    #[test]
    fn history_must_reach_the_limit_and_refill_the_breaker() {
        for decisions in [&[][..], &[(0, true), (1, true)], &[(2, false), (0, true)]] {
            assert_eq!(verdict(LIMITS[0], decisions), Err(Violation::NotExercised));
        }
    }
}
