//! User namespaces (`hostUsers: false`): selects the range of host UIDs and GIDs for each pod.

use std::collections::BTreeSet;

/// Number of host UIDs and GIDs that are mapped into each pod's user namespace. Each pod's range starts at a multiple
/// of this number, so the ranges never overlap.
pub const PER_POD: u32 = 65_536;
/// The user whose subordinate IDs are used for pods. The Kubernetes kubelet uses the same user name, so the same entry
/// in `/etc/subuid` works for both the kubelet and this agent.
const OWNER: &str = "kubelet";

/// The host IDs that are available for pods, in ranges of [`PER_POD`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdRanges {
    first: u32,
    count: u32,
}

/// The reason that the subordinate ID ranges of the host cannot be used for user namespaces.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangeError {
    #[error("{file}: user {OWNER} has more than one subordinate ID range")]
    MultipleRanges { file: &'static str },
    #[error("{file}: invalid subordinate ID range for user {OWNER}: {range:?}")]
    InvalidRange { file: &'static str, range: String },
    #[error("user {OWNER} has different ID ranges in /etc/subuid and /etc/subgid")]
    Mismatch,
    #[error("user {OWNER} has an ID range in only one of /etc/subuid and /etc/subgid")]
    Incomplete,
    #[error(
        "the subordinate ID range of {OWNER} starts at {first}, which is not a positive multiple of {PER_POD}"
    )]
    Unaligned { first: u32 },
    #[error(
        "user {OWNER} has {length} subordinate IDs, but user namespaces for {max_pods} pods need {needed} IDs"
    )]
    TooSmall {
        length: u32,
        max_pods: u32,
        needed: u64,
    },
}

impl IdRanges {
    /// Parses the contents of `/etc/subuid` and `/etc/subgid`. If the files have no entry for the `kubelet` user, the
    /// ranges start after the first 65,536 IDs, which belong to the host.
    pub fn read(users: &str, groups: &str, max_pods: u32) -> Result<IdRanges, RangeError> {
        let range = |text: &str, file: &'static str| range_of(text, file).transpose();
        let found = [range(users, "/etc/subuid"), range(groups, "/etc/subgid")];
        let (first, length) = match found {
            [None, None] => {
                // The `kubelet` user has no subordinate ID range, so provide one range per pod. Limit the number of
                // ranges so that the highest host ID fits in 32 bits.
                let count = max_pods.min(u32::MAX / PER_POD - 1);
                return Ok(IdRanges {
                    first: PER_POD,
                    count,
                });
            }
            [Some(users), Some(groups)] => match (users?, groups?) {
                (users, groups) if users == groups => users,
                _ => return Err(RangeError::Mismatch),
            },
            _ => return Err(RangeError::Incomplete),
        };

        let needed = u64::from(max_pods) * u64::from(PER_POD);
        if first < PER_POD || first % PER_POD != 0 {
            return Err(RangeError::Unaligned { first });
        }
        if u64::from(length) < needed {
            return Err(RangeError::TooSmall {
                length,
                max_pods,
                needed,
            });
        }

        Ok(IdRanges {
            first,
            count: length / PER_POD,
        })
    }

    /// Returns the first UID of an unused range.
    pub fn first_free(&self, in_use: &BTreeSet<u32>) -> Option<u32> {
        let all = (0..self.count).map(|index| self.first + index * PER_POD);
        all.into_iter().find(|first| !in_use.contains(first))
    }
}

/// Returns the start and length of the subordinate ID range of [`OWNER`], which may have only one range. `text` is the
/// content of `file`, whose lines have the format `name:first:length`.
fn range_of(text: &str, file: &'static str) -> Result<Option<(u32, u32)>, RangeError> {
    let lines = text.lines().filter_map(|line| line.split_once(':'));
    let mut entries = lines.filter(|(owner, _)| *owner == OWNER);
    let Some((_, range)) = entries.next() else {
        return Ok(None);
    };
    if entries.next().is_some() {
        return Err(RangeError::MultipleRanges { file });
    }
    let read = |text: &str| text.trim().parse::<u32>().ok();
    let numbers = range.split_once(':');
    let numbers = numbers.and_then(|(first, length)| Some((read(first)?, read(length)?)));
    match numbers {
        Some((first, length)) if first.checked_add(length).is_some() => Ok(Some((first, length))),
        _ => Err(RangeError::InvalidRange {
            file,
            range: range.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_get_distinct_ranges() {
        let ranges = IdRanges::read("", "root:1:2\n", 2).unwrap();
        let mut in_use = BTreeSet::new();
        for expected in [Some(65_536), Some(131_072), None] {
            let free = ranges.first_free(&in_use);
            assert_eq!(free, expected);
            in_use.extend(free);
        }
        in_use.remove(&65_536);
        assert_eq!(ranges.first_free(&in_use), Some(65_536));
        let many = IdRanges::read("", "", u32::MAX).unwrap();
        assert_eq!(many.count, 65_534);
    }

    #[test]
    fn uses_configured_subordinate_ids() {
        let line = "user:100000:65536\nkubelet:1310720:262144\n";
        let ranges = IdRanges::read(line, line, 4).unwrap();
        assert_eq!(ranges.first_free(&BTreeSet::new()), Some(1_310_720));
        assert_eq!(ranges.count, 4);
        let error_for =
            |users: &str, groups: &str| IdRanges::read(users, groups, 4).unwrap_err().to_string();
        assert!(error_for(line, "").contains("only one of"));
        assert!(error_for(line, "kubelet:65536:262144").contains("different ID ranges"));
        for (both, expected) in [
            ("kubelet:100000:262144", "multiple"),
            ("kubelet:0:262144", "multiple"),
            ("kubelet:65536:65536", "4 pods need 262144"),
            ("kubelet:x:1", "invalid subordinate ID range"),
            ("kubelet:4294901760:65537", "invalid subordinate ID range"),
            ("kubelet:1:1\nkubelet:2:1", "more than one"),
        ] {
            let message = error_for(both, both);
            assert!(message.contains(expected), "{message}");
        }
    }
}
