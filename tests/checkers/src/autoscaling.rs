//! Checker for the HorizontalPodAutoscaler: the replica count stays within its bounds, and grows no faster than the
//! default scale-up policy allows.

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("the desired replica count {size} is outside the range {least} to {most}")]
    OutOfBounds { size: i64, least: i64, most: i64 },
    #[error("the replica count jumped from {before} to {now} in one step")]
    TooFast { before: i64, now: i64 },
}

/// The default HorizontalPodAutoscaler policy allows one scale-up step to add this many pods or to double the replica
/// count, whichever adds more.
const MAX_ADDED_PODS: i64 = 4;

/// Checks one autoscaler step from `before` to `now` replicas. The new count must be between `least` and `most`, and
/// must not grow faster than the default scale-up policy allows.
pub fn step(before: i64, now: i64, least: i64, most: i64) -> Result<(), Violation> {
    if now < least || now > most {
        return Err(Violation::OutOfBounds {
            size: now,
            least,
            most,
        });
    }
    if now > (2 * before).max(before + MAX_ADDED_PODS) {
        return Err(Violation::TooFast { before, now });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_stay_in_bounds_and_grow_by_steps() {
        assert_eq!(step(2, 6, 1, 20), Ok(()));
        assert_eq!(step(8, 16, 1, 20), Ok(()));
        assert_eq!(step(16, 1, 1, 20), Ok(()));
        assert!(matches!(step(2, 7, 1, 20), Err(Violation::TooFast { .. })));
        assert!(matches!(step(8, 17, 1, 20), Err(Violation::TooFast { .. })));
        let least = 2;
        let most = 6;
        for size in [1, 7] {
            let found = step(6, size, least, most);
            assert_eq!(found, Err(Violation::OutOfBounds { size, least, most }));
        }
    }
}
