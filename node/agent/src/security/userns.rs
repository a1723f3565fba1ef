//! User namespaces: allocates a range of host UIDs to each pod that uses a user namespace. The pod keeps the range from
//! the creation of its first sandbox until the pod is removed.

use std::collections::BTreeMap;
use std::sync::Mutex;

use trireme_node_lifecycle::userns::{IdRanges, RangeError};
use trireme_sync::lock;

use crate::config::AgentConfig;
use crate::host::checkpoint::{self, PodDirectory, Record};

/// The reason that no range of host IDs could be allocated for a pod's user namespace.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UserNamespaceError {
    #[error(transparent)]
    InvalidRanges(#[from] RangeError),
    #[error("no free UID range is left for a user namespace")]
    RangesExhausted,
    #[error(transparent)]
    Checkpoint(#[from] std::io::Error),
}

pub(crate) struct UserNamespaces {
    ranges: Result<IdRanges, RangeError>,
    /// Maps a pod's UID to the first host user ID of the range that its user namespace maps to.
    allocated: Mutex<BTreeMap<String, u32>>,
}

impl UserNamespaces {
    /// Creates the allocator of host user ID ranges for user namespaces. Restores the ranges that the previous agent
    /// process allocated to pods.
    pub fn new(config: &AgentConfig, records: &[Record]) -> Self {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let ranges = IdRanges::read(&read("/etc/subuid"), &read("/etc/subgid"), config.max_pods);
        if let Err(problem) = &ranges {
            tracing::warn!(
                problem = problem.to_string(),
                "user namespaces are unavailable for pods"
            );
        }
        let allocated = records.iter().filter_map(|(uid, _)| {
            let file = PodDirectory::new(&config.data, uid).users();
            Some((uid.clone(), checkpoint::read_json(&file)?))
        });
        UserNamespaces {
            ranges,
            allocated: Mutex::new(allocated.collect()),
        }
    }

    /// Returns the first host user ID of the range for the pod's user namespace. Allocates and checkpoints the range on
    /// the first call.
    pub fn allocate(&self, uid: &str, directory: &PodDirectory) -> Result<u32, UserNamespaceError> {
        let mut allocated = lock(&self.allocated);
        if let Some(first) = allocated.get(uid) {
            return Ok(*first);
        }
        let ranges = self.ranges.as_ref().map_err(Clone::clone)?;
        let in_use = allocated.values().copied().collect();
        let first = ranges
            .first_free(&in_use)
            .ok_or(UserNamespaceError::RangesExhausted)?;
        checkpoint::write_json(&directory.users(), &first)?;
        allocated.insert(uid.to_owned(), first);
        Ok(first)
    }

    pub fn release(&self, uid: &str) {
        lock(&self.allocated).remove(uid);
    }
}
