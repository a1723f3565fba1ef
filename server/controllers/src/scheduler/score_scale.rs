//! The range of plugin scores, and overflow-safe scaling into it.

pub(super) const MAX_SCORE: i64 = 100;

/// Returns `part / whole` scaled by `unit`, without overflow.
pub(super) fn share(part: i64, whole: i64, unit: i64) -> i64 {
    if let Some(scaled) = part.checked_mul(unit) {
        return scaled / whole;
    }
    let share = i128::from(part) * i128::from(unit) / i128::from(whole);
    i64::try_from(share).unwrap_or(unit)
}
