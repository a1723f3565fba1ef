//! The term history: the applied log entries on both sides of each change of term.
//!
//! It is part of every snapshot. A replica that receives a snapshot uses it to check that the purged log contained the
//! entries that this replica has applied. Releases up to 0.2.0 do not maintain it, so it can have gaps.

use std::io;

use bytes::Bytes;

use crate::protocol::codec::{decode, encode};
use crate::protocol::entry::LogId;
use crate::storage::engine::{Column, Write};

/// The key of the term history in the `Meta` column family.
pub const TERM_HISTORY: &[u8] = b"terms";
/// Maximum number of entries, two for each election. That is about 3 KiB.
const MAX_ENTRIES: usize = 512;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TermHistory(Vec<LogId>);

impl TermHistory {
    /// Decodes the stored history. A store without that record has an empty one.
    pub fn decode(bytes: Option<Bytes>) -> io::Result<TermHistory> {
        let entries = bytes.map(|bytes| decode(&bytes)).transpose()?;
        Ok(TermHistory(entries.unwrap_or_default()))
    }

    /// Records that `next` follows `previous` in the log. Returns true if the term changes between them.
    pub fn observe(&mut self, previous: LogId, next: LogId) -> bool {
        if previous.leader_id.term == next.leader_id.term {
            return false;
        }

        self.0.extend([previous, next]);
        let excess = self.0.len().saturating_sub(MAX_ENTRIES);
        self.0.drain(..excess);
        true
    }

    pub fn entries(&self) -> &[LogId] {
        &self.0
    }

    /// Returns the write that stores this history.
    pub fn to_write(&self) -> Write {
        Write::Put {
            column: Column::Meta,
            key: Bytes::from_static(TERM_HISTORY),
            value: encode(&self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::leader_id_std::CommittedLeaderId;

    use super::*;

    fn log_id(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(term), index)
    }

    #[test]
    fn only_the_newest_changes_of_term_are_kept() {
        let mut history = TermHistory::default();
        assert!(!history.observe(log_id(1, 1), log_id(1, 2)));
        assert!(history.entries().is_empty());

        for term in 1..=1000 {
            assert!(history.observe(log_id(term, 2 * term), log_id(term + 1, 2 * term + 1)));
        }
        assert_eq!(history.entries().len(), MAX_ENTRIES);
        assert_eq!(history.entries().last(), Some(&log_id(1001, 2001)));
    }
}
