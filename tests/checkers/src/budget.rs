//! Checkers for PodDisruptionBudgets and ResourceQuotas.

use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("only {healthy} healthy pods are left, but the budget requires {desired}")]
    TooFewPods { healthy: i64, desired: i64 },
    #[error("{used} {what} are in use, but the quota is {hard}")]
    OverQuota { what: String, used: i64, hard: i64 },
}

/// Checks that at least as many pods are healthy as the PodDisruptionBudget requires. This holds as long as pods are
/// removed only by eviction.
pub fn within_disruption_budget(healthy: i64, desired: i64) -> Result<(), Violation> {
    if healthy < desired {
        return Err(Violation::TooFewPods { healthy, desired });
    }
    Ok(())
}

/// Checks that usage does not exceed a quota. Both maps are keyed by resource name.
pub fn within_quota(
    used: &BTreeMap<String, i64>,
    hard: &BTreeMap<String, i64>,
) -> Result<(), Violation> {
    for (what, hard) in hard {
        let used = used.get(what).copied().unwrap_or(0);
        if used > *hard {
            return Err(Violation::OverQuota {
                what: what.clone(),
                used,
                hard: *hard,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enough_pods_are_left() {
        assert_eq!(within_disruption_budget(2, 2), Ok(()));
        let found = within_disruption_budget(1, 2);
        let healthy = 1;
        let desired = 2;
        assert_eq!(found, Err(Violation::TooFewPods { healthy, desired }));
    }

    #[test]
    fn a_quota_limits_only_its_resources() {
        let amounts = |list: &[(&str, i64)]| -> BTreeMap<String, i64> {
            let owned = list
                .iter()
                .map(|(what, amount)| ((*what).to_owned(), *amount));
            owned.collect()
        };
        let hard = amounts(&[("pods", 3), ("secrets", 1)]);
        assert_eq!(
            within_quota(&amounts(&[("pods", 3), ("cpu", 9)]), &hard),
            Ok(())
        );
        let over = within_quota(&amounts(&[("pods", 4)]), &hard).unwrap_err();
        assert_eq!(over.to_string(), "4 pods are in use, but the quota is 3");
    }
}
