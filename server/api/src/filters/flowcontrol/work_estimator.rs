//! API Priority and Fairness work estimator: estimates a list's seats from the last observed size of its collection.

use std::collections::BTreeMap;
use std::sync::Mutex;

use trireme_model::kinds::Kind;
use trireme_sync::lock;

/// A list request takes one API Priority and Fairness seat for each this many bytes of listed objects, as in
/// Kubernetes.
const SEAT_BYTES: u64 = 100_000;
/// Maximum number of collections whose size is tracked. Only collections that need more than one seat to list are
/// tracked, because only the few largest collections affect the estimates.
const MAX_COLLECTIONS: usize = 1024;

#[derive(Clone, Copy)]
struct Size {
    objects: u64,
    bytes: u64,
}

#[derive(Default)]
pub(crate) struct WorkEstimator(Mutex<BTreeMap<String, Size>>);

impl WorkEstimator {
    /// Records the observed object count and total size of a collection.
    pub fn record_size(&self, prefix: &str, objects: u64, bytes: u64) {
        let mut sizes = lock(&self.0);
        if bytes <= SEAT_BYTES {
            sizes.remove(prefix);
        } else if sizes.len() < MAX_COLLECTIONS || sizes.contains_key(prefix) {
            sizes.insert(prefix.to_owned(), Size { objects, bytes });
        }
    }

    /// Estimates the number of API Priority and Fairness seats that a list request needs. `limit` is the maximum number
    /// of objects to list, or 0 for no limit.
    pub fn list_seats(&self, kind: &Kind, namespace: Option<&str>, limit: u64) -> u64 {
        let sizes = lock(&self.0);
        if sizes.is_empty() {
            return 1;
        }
        let Some(size) = sizes.get(&kind.prefix(namespace)) else {
            return 1;
        };
        let bytes = match limit {
            0 => size.bytes,
            limit => size.bytes * limit.min(size.objects) / size.objects.max(1),
        };
        bytes.div_ceil(SEAT_BYTES).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trireme_model::kinds::POD;

    #[test]
    fn seats_follow_last_observed_size() {
        let estimator = WorkEstimator::default();
        assert_eq!(estimator.list_seats(POD, None, 0), 1);
        estimator.record_size(&POD.prefix(None), 1000, 2_000_000);
        assert_eq!(estimator.list_seats(POD, None, 0), 20);
        assert_eq!(estimator.list_seats(POD, None, 500), 10);
        assert_eq!(estimator.list_seats(POD, None, 5000), 20);
        assert_eq!(estimator.list_seats(POD, Some("a"), 0), 1);
        estimator.record_size(&POD.prefix(None), 10, 20_000);
        assert_eq!(estimator.list_seats(POD, None, 0), 1);
    }
}
