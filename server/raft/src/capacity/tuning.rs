//! Chooses the storage engine's [`Tuning`] from the size of the store, its load and the space that it has left.

use crate::storage::disk_space::RESERVE_BYTES;
use crate::storage::engine::Tuning;

/// With less free space than this, the storage engine keeps its compactions small, until twice as much is free again.
pub const CONSERVE_BYTES: u64 = 4 * RESERVE_BYTES;
/// The sizes from which a store counts as large and as very large, until it has shrunk by half.
const LARGE_STORE_BYTES: u64 = 24 << 20;
const VERY_LARGE_STORE_BYTES: u64 = 64 << 20;
/// Infrequent compactions exceed the disk's reserve, so they need this much room on the disk and below the quota.
const HEADROOM_BYTES: u64 = 2 << 30;

pub struct Space {
    pub store_bytes: u64,
    pub free_bytes: u64,
    /// Zero if there is no quota.
    pub quota_bytes: u64,
    /// True if the disk is full or the quota is exceeded.
    pub is_short: bool,
    /// True during a burst of writes, for which a small store would otherwise be compacted every second.
    pub is_bursting: bool,
}

impl Tuning {
    /// Returns the tuning that should follow this one.
    pub(crate) fn next(self, space: &Space) -> Tuning {
        let hysteresis = |applies| if applies { 2 } else { 1 };
        let reaches = |bytes: u64, tuning| space.store_bytes >= bytes / hysteresis(self >= tuning);
        let headroom = match space.quota_bytes {
            0 => space.free_bytes,
            quota => space
                .free_bytes
                .min(quota.saturating_sub(space.store_bytes)),
        };
        if space.free_bytes < CONSERVE_BYTES * hysteresis(self == Tuning::ConserveSpace) {
            Tuning::ConserveSpace
        } else if space.is_short {
            // Write buffers count against the quota.
            Tuning::Normal
        } else if space.is_bursting && headroom >= HEADROOM_BYTES {
            Tuning::VeryLargeStore
        } else if !reaches(LARGE_STORE_BYTES, Tuning::LargeStore) {
            Tuning::Normal
        } else if headroom < HEADROOM_BYTES {
            Tuning::LargeStore
        } else if reaches(VERY_LARGE_STORE_BYTES, Tuning::VeryLargeStore) {
            Tuning::VeryLargeStore
        } else {
            Tuning::LargeStoreWithHeadroom
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_grow_with_the_store_only_while_there_is_room() {
        let mut tuning = Tuning::Normal;
        for (store_mib, free_mib, quota_mib, expected) in [
            (20, 9000, 8192, Tuning::Normal),
            (30, 9000, 8192, Tuning::LargeStoreWithHeadroom),
            (70, 9000, 8192, Tuning::VeryLargeStore),
            (40, 9000, 0, Tuning::VeryLargeStore),
            (20, 9000, 8192, Tuning::LargeStoreWithHeadroom),
            (7000, 9000, 8192, Tuning::LargeStore),
            (500, 1000, 8192, Tuning::LargeStore),
            (500, 200, 8192, Tuning::ConserveSpace),
            (500, 400, 8192, Tuning::ConserveSpace),
            (10, 600, 8192, Tuning::Normal),
        ] {
            tuning = tuning.next(&Space {
                store_bytes: store_mib << 20,
                free_bytes: free_mib << 20,
                quota_bytes: quota_mib << 20,
                is_short: false,
                is_bursting: false,
            });
            assert_eq!(tuning, expected, "{store_mib} MiB, {free_mib} MiB free");
        }
    }

    #[test]
    fn a_small_store_has_large_buffers_only_during_a_burst_and_with_room() {
        let mut tuning = Tuning::Normal;
        for (is_bursting, free_mib, is_short, expected) in [
            (true, 9000, false, Tuning::VeryLargeStore),
            (false, 9000, false, Tuning::Normal),
            (true, 1000, false, Tuning::Normal),
            (true, 9000, true, Tuning::Normal),
            (true, 200, false, Tuning::ConserveSpace),
        ] {
            tuning = tuning.next(&Space {
                store_bytes: 5 << 20,
                free_bytes: free_mib << 20,
                quota_bytes: 0,
                is_short,
                is_bursting,
            });
            assert_eq!(tuning, expected, "{free_mib} MiB free");
        }
    }
}
