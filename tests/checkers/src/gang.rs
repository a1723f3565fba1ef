//! Checker for gang scheduling. No pod of a pod group may be bound to a node until the cluster has capacity for the
//! group's minimum number of pods.

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("only {placed} pods of a group are bound, but its minimum is {least}")]
pub struct PartialGang {
    pub placed: i64,
    pub least: i64,
}

/// Checks that the number of bound pods in a group is either zero or at least the group's minimum. This property is
/// guaranteed only if no pods are deleted, and only while the scheduler is not partway through a set of bindings.
pub fn all_or_none(placed: i64, least: i64) -> Result<(), PartialGang> {
    if placed > 0 && placed < least {
        return Err(PartialGang { placed, least });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partially_bound_group_is_found() {
        for placed in [0, 3, 4] {
            assert_eq!(all_or_none(placed, 3), Ok(()));
        }
        let placed = 2;
        let least = 3;
        assert_eq!(
            all_or_none(placed, least),
            Err(PartialGang { placed, least })
        );
    }
}
