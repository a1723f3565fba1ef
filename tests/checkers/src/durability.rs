//! Durability checkers: no acknowledged write is lost, and the stored state is the result of the writes.

use std::collections::BTreeMap;

use crate::watch::Write;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("acknowledged write {acknowledged:?} is not in the store's history")]
    Lost { acknowledged: Write },
    #[error("acknowledged write {acknowledged:?} is in the store's history as {stored:?}")]
    Changed { acknowledged: Write, stored: Write },
    #[error("two writes of key {key:?} have revision {revision}")]
    Duplicate { key: String, revision: u64 },
    #[error("key {key:?} has {found:?}, but its last write set {expected:?}")]
    State {
        key: String,
        found: Option<u64>,
        expected: Option<u64>,
    },
}

/// Checks that every acknowledged write is in the store's history, at the revision given in its acknowledgement.
pub fn check(acknowledged: &[Write], stored: &[Write]) -> Result<(), Violation> {
    let mut by_revision_and_key: BTreeMap<(u64, &str), &Write> = BTreeMap::new();
    for write in stored {
        if by_revision_and_key
            .insert((write.revision, write.key.as_str()), write)
            .is_some()
        {
            return Err(Violation::Duplicate {
                key: write.key.clone(),
                revision: write.revision,
            });
        }
    }

    for write in acknowledged {
        match by_revision_and_key.get(&(write.revision, write.key.as_str())) {
            None => {
                return Err(Violation::Lost {
                    acknowledged: write.clone(),
                });
            }
            Some(stored) if *stored != write => {
                return Err(Violation::Changed {
                    acknowledged: write.clone(),
                    stored: (*stored).clone(),
                });
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Checks that the store has the latest acknowledged write of each key. The check is valid only if each key has a
/// single writer, and that writer has no write in flight. Both maps contain revisions by key, and the store may have
/// additional keys.
pub fn check_newest(
    acknowledged: &BTreeMap<String, u64>,
    stored_revisions: &BTreeMap<String, u64>,
) -> Result<(), Violation> {
    for (key, revision) in acknowledged {
        let found = stored_revisions.get(key).copied();
        if found != Some(*revision) {
            return Err(Violation::State {
                key: key.clone(),
                found,
                expected: Some(*revision),
            });
        }
    }
    Ok(())
}

/// Checks that the store's key-value contents (`state`) equal the result of applying the writes in `stored` in revision
/// order.
pub fn check_state(stored: &[Write], state: &BTreeMap<String, u64>) -> Result<(), Violation> {
    let mut ordered: Vec<&Write> = stored.iter().collect();
    ordered.sort_by_key(|write| write.revision);
    let mut expected: BTreeMap<&str, Option<u64>> = BTreeMap::new();
    for write in ordered {
        expected.insert(&write.key, write.value);
    }
    for key in expected
        .keys()
        .copied()
        .chain(state.keys().map(String::as_str))
    {
        let found = state.get(key).copied();
        let expected = expected.get(key).copied().flatten();
        if found != expected {
            return Err(Violation::State {
                key: key.to_string(),
                found,
                expected,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(revision: u64, key: &str, value: Option<u64>) -> Write {
        Write {
            revision,
            key: key.to_string(),
            value,
        }
    }

    #[test]
    fn lost_and_changed_writes_are_found() {
        let stored = [
            write(1, "a", Some(1)),
            write(2, "b", Some(2)),
            write(2, "a", None),
        ];
        assert_eq!(
            check(&[write(2, "a", None), write(1, "a", Some(1))], &stored),
            Ok(())
        );
        assert!(matches!(
            check(&[write(3, "a", Some(3))], &stored).unwrap_err(),
            Violation::Lost { .. }
        ));
        assert!(matches!(
            check(&[write(2, "b", Some(9))], &stored).unwrap_err(),
            Violation::Changed { .. }
        ));
        let twice = [write(1, "a", Some(1)), write(1, "a", Some(2))];
        assert!(matches!(
            check(&[], &twice).unwrap_err(),
            Violation::Duplicate { .. }
        ));
    }

    #[test]
    fn a_store_without_the_newest_write_is_found() {
        let revisions =
            |pairs: &[(&str, u64)]| pairs.iter().map(|(k, v)| (k.to_string(), *v)).collect();
        let acknowledged = revisions(&[("a", 3), ("b", 5)]);
        let stored_revisions = revisions(&[("a", 3), ("b", 5), ("c", 4)]);
        assert_eq!(check_newest(&acknowledged, &stored_revisions), Ok(()));
        assert!(check_newest(&acknowledged, &revisions(&[("a", 3), ("b", 4)])).is_err());
        assert!(check_newest(&acknowledged, &revisions(&[("a", 3)])).is_err());
    }

    #[test]
    fn the_state_follows_from_the_writes() {
        let stored = [
            write(3, "a", Some(3)),
            write(1, "a", Some(1)),
            write(2, "b", None),
        ];
        let state =
            |pairs: &[(&str, u64)]| pairs.iter().map(|(k, v)| (k.to_string(), *v)).collect();
        assert_eq!(check_state(&stored, &state(&[("a", 3)])), Ok(()));
        assert!(check_state(&stored, &state(&[("a", 1)])).is_err());
        assert!(check_state(&stored, &state(&[])).is_err());
        assert!(check_state(&stored, &state(&[("a", 3), ("c", 1)])).is_err());
    }
}
