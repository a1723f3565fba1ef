//! Chooses the storage engine's [`Tuning`] from the size of the store and the space that it has left.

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
        } else if space.is_short || !reaches(LARGE_STORE_BYTES, Tuning::LargeStore) {
            // Write buffers count against the quota.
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
            });
            assert_eq!(tuning, expected, "{store_mib} MiB, {free_mib} MiB free");
        }
    }
}
