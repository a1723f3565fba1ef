//! Maglev consistent hashing (Eisenbud et al., NSDI 2016), with Envoy's handling of weights.

use std::sync::Arc;

use twox_hash::XxHash64;

use super::ring::key;
use crate::upstream::Host;

/// A lookup table with a prime number of entries, each of which points to a host.
#[derive(Clone, Debug, Default)]
pub struct MaglevTable {
    /// Indices into `hosts`.
    entries: Vec<u32>,
    hosts: Vec<Arc<Host>>,
}

/// The state of one host while the Maglev table is filled. Each host visits the table's slots in its own pseudo-random
/// order (permutation), defined by `offset` and `skip`.
struct Permutation {
    offset: u64,
    skip: u64,
    next: u64,
    share: f64,
    target: f64,
}

const FREE: u32 = u32::MAX;

impl MaglevTable {
    /// Builds a Maglev lookup table with `table_size` entries. `shares` lists each host with its fraction of the total
    /// weight, and `max_weight` is the largest of those fractions.
    #[must_use]
    pub fn new(
        shares: &[(Arc<Host>, f64)],
        max_weight: f64,
        table_size: u64,
        by_name: bool,
    ) -> MaglevTable {
        let Ok(length) = usize::try_from(table_size) else {
            return MaglevTable::default();
        };
        if shares.is_empty() || length < 2 {
            return MaglevTable::default();
        }

        let mut permutations: Vec<Permutation> = shares
            .iter()
            .map(|(host, share)| {
                let key = key(host, by_name);
                Permutation {
                    offset: XxHash64::oneshot(0, key.as_bytes()) % table_size,
                    skip: XxHash64::oneshot(1, key.as_bytes()) % (table_size - 1) + 1,
                    next: 0,
                    share: *share,
                    target: 0.0,
                }
            })
            .collect();

        let mut entries = vec![FREE; length];
        let mut filled = 0;
        let mut round = 1.0;
        while filled < length {
            for (index, permutation) in permutations.iter_mut().enumerate() {
                if filled == length {
                    break;
                }
                // Hosts claim Maglev table entries in rounds, and a host with a lower weight skips some rounds. For
                // example, a host with a third of the maximum weight claims an entry in every third round.
                if round * permutation.share < permutation.target {
                    continue;
                }
                permutation.target += max_weight;
                loop {
                    let at =
                        (permutation.offset + permutation.skip * permutation.next) % table_size;
                    permutation.next += 1;
                    // The index is in bounds, because it is reduced modulo `table_size`.
                    let entry = &mut entries[usize::try_from(at).unwrap_or(0)];
                    if *entry == FREE {
                        *entry = u32::try_from(index).unwrap_or(0);
                        break;
                    }
                }
                filled += 1;
            }
            round += 1.0;
        }

        MaglevTable {
            entries,
            hosts: shares.iter().map(|(host, _)| host.clone()).collect(),
        }
    }

    /// Returns the host for `hash`. For a retry, most bits of the hash are flipped before the lookup, so that the retry
    /// usually uses a different table entry.
    #[must_use]
    pub fn choose(&self, hash: u64, attempt: u32) -> Option<&Arc<Host>> {
        if self.entries.is_empty() {
            return None;
        }
        let hash = if attempt > 0 {
            hash ^ (u64::MAX - u64::from(attempt) + 1)
        } else {
            hash
        };
        let at = usize::try_from(hash % self.entries.len() as u64).ok()?;
        self.hosts.get(self.entries[at] as usize)
    }

    /// Returns the number of table entries of each host, in host order.
    #[must_use]
    pub fn counts(&self) -> Vec<u32> {
        let mut counts = vec![0; self.hosts.len()];
        for entry in &self.entries {
            counts[*entry as usize] += 1;
        }
        counts
    }
}
