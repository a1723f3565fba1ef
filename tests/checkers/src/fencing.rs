//! Checker for leases with fencing tokens. A lease has one holder at a time, and each new holder has a greater token
//! than the previous holder. Once a guarded resource has accepted a write from a holder, it never accepts a write from
//! an earlier holder.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A period during which a client considered itself the lease holder. The times of all clients are measured on the same
/// clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    pub holder: String,
    pub token: u64,
    pub from_ms: u64,
    pub until_ms: u64,
}

/// A write that was accepted by the resource that the lease protects, with the fencing token that the writer presented.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guarded {
    pub revision: u64,
    pub token: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("token {token} was issued to both {one} and {other}")]
    Shared {
        token: u64,
        one: String,
        other: String,
    },
    #[error("{one:?} and {other:?} held the lease at the same time")]
    Overlap { one: Tenure, other: Tenure },
    #[error("{later:?} followed {earlier:?} without a greater token")]
    NotGreater { earlier: Tenure, later: Tenure },
    #[error(
        "the write at revision {revision} was accepted with token {token}, after a write with token {newest}"
    )]
    NotFenced {
        revision: u64,
        token: u64,
        newest: u64,
    },
}

pub fn check(tenures: &[Tenure], guarded: &[Guarded]) -> Result<(), Violation> {
    let mut holders: BTreeMap<u64, &str> = BTreeMap::new();
    for tenure in tenures {
        let one = *holders.entry(tenure.token).or_insert(&tenure.holder);
        if one != tenure.holder {
            return Err(Violation::Shared {
                token: tenure.token,
                one: one.to_owned(),
                other: tenure.holder.clone(),
            });
        }
    }

    let mut in_order: Vec<&Tenure> = tenures.iter().collect();
    in_order.sort_by_key(|tenure| (tenure.from_ms, tenure.until_ms));
    for pair in in_order.windows(2) {
        let earlier = pair[0];
        let later = pair[1];
        if later.from_ms < earlier.until_ms {
            return Err(Violation::Overlap {
                one: earlier.clone(),
                other: later.clone(),
            });
        }
        if later.token <= earlier.token {
            return Err(Violation::NotGreater {
                earlier: earlier.clone(),
                later: later.clone(),
            });
        }
    }

    let mut by_revision: Vec<&Guarded> = guarded.iter().collect();
    by_revision.sort_by_key(|write| write.revision);
    let mut newest = 0;
    for write in by_revision {
        if write.token < newest {
            return Err(Violation::NotFenced {
                revision: write.revision,
                token: write.token,
                newest,
            });
        }
        newest = write.token;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenure(holder: &str, token: u64, from_ms: u64, until_ms: u64) -> Tenure {
        Tenure {
            holder: holder.to_owned(),
            token,
            from_ms,
            until_ms,
        }
    }

    #[test]
    fn one_holder_at_a_time_and_greater_tokens() {
        let valid = [tenure("a", 1, 0, 10), tenure("b", 2, 10, 30)];
        let write = |revision, token| Guarded { revision, token };
        assert_eq!(
            check(&valid, &[write(7, 2), write(3, 1), write(5, 1)]),
            Ok(())
        );
        assert!(matches!(
            check(&valid, &[write(3, 2), write(5, 1)]),
            Err(Violation::NotFenced { revision: 5, .. })
        ));
        let with = |other| check(&[valid.as_slice(), &[other]].concat(), &[]);
        assert!(matches!(
            with(tenure("c", 3, 29, 40)),
            Err(Violation::Overlap { .. })
        ));
        assert!(matches!(
            with(tenure("c", 2, 30, 40)),
            Err(Violation::Shared { token: 2, .. })
        ));
        assert!(matches!(
            with(tenure("a", 1, 30, 40)),
            Err(Violation::NotGreater { .. })
        ));
    }
}
