//! A set of CPUs or NUMA nodes, in the kernel's list format.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Linux supports at most this many CPUs.
const MAX_IDS: u32 = 8192;

/// A set of IDs, written like `0-3,8`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdSet(BTreeSet<u32>);

#[derive(Debug, thiserror::Error)]
#[error("expected a list of numbers below {MAX_IDS}, such as 0-3,8")]
pub struct InvalidList;

impl IdSet {
    /// Returns the IDs that `other` does not have.
    pub fn without(&self, other: &IdSet) -> IdSet {
        IdSet(&self.0 - &other.0)
    }

    /// Returns the IDs that `other` has too.
    pub fn within(&self, other: &IdSet) -> IdSet {
        IdSet(&self.0 & &other.0)
    }
}

impl Deref for IdSet {
    type Target = BTreeSet<u32>;

    fn deref(&self) -> &BTreeSet<u32> {
        &self.0
    }
}

impl DerefMut for IdSet {
    fn deref_mut(&mut self) -> &mut BTreeSet<u32> {
        &mut self.0
    }
}

impl FromIterator<u32> for IdSet {
    fn from_iter<I: IntoIterator<Item = u32>>(ids: I) -> IdSet {
        IdSet(ids.into_iter().collect())
    }
}

impl FromStr for IdSet {
    type Err = InvalidList;

    fn from_str(text: &str) -> Result<IdSet, InvalidList> {
        let mut ids = IdSet::default();
        for range in text.trim().split_terminator(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            match (first.trim().parse::<u32>(), last.trim().parse()) {
                (Ok(first), Ok(last)) if first <= last && last < MAX_IDS => {
                    ids.extend(first..=last)
                }
                _ => return Err(InvalidList),
            }
        }
        Ok(ids)
    }
}

impl fmt::Display for IdSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<u32> = self.iter().copied().collect();
        for (index, range) in ids.chunk_by(|id, next| id + 1 == *next).enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{}", range[0])?;
            if let [_, .., last] = range {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}
