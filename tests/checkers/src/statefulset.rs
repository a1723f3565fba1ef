//! Checkers for StatefulSets. They verify three properties:
//!
//! - At most one pod runs under each name.
//! - The pods of an ordered StatefulSet are created, deleted and updated one at a time.
//! - A rolling update does not replace pods whose ordinal is below the partition.

use std::collections::BTreeMap;

/// A pod whose containers are running on a node, regardless of its state in the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Running {
    pub name: String,
    pub uid: String,
    pub node: String,
}

/// A pod of a StatefulSet, as stored in the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub index: i64,
    pub uid: String,
    /// True if the pod is ready and not being deleted.
    pub available: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("{} is running twice: {one:?} {other:?}", .one.name)]
    Twice { one: Running, other: Running },
    #[error(
        "pods {missing:?} of {first} to {last} are unavailable at the same time, but at most one may be"
    )]
    OutOfOrder {
        missing: Vec<i64>,
        first: i64,
        last: i64,
    },
    #[error("pod {index} was replaced below the partition {partition}")]
    BelowPartition { index: i64, partition: i64 },
}

/// Checks that no two pods with the same name are running on the nodes.
pub fn at_most_one(running: &[Running]) -> Result<(), Violation> {
    let mut by_name: BTreeMap<&str, &Running> = BTreeMap::new();
    for one in running {
        if let Some(other) = by_name.insert(&one.name, one) {
            return Err(Violation::Twice {
                one: other.clone(),
                other: one.clone(),
            });
        }
    }
    Ok(())
}

/// Checks that at most one pod is unavailable among the ordinals from `first` to the highest ordinal that exists. This
/// property holds for an ordered StatefulSet as long as nothing except the StatefulSet controller deletes the pods.
pub fn in_order(first: i64, members: &[Member]) -> Result<(), Violation> {
    let Some(last) = members.iter().map(|it| it.index).max() else {
        return Ok(());
    };
    let available = |index: &i64| members.iter().any(|it| it.index == *index && it.available);
    let missing: Vec<i64> = (first..=last).filter(|index| !available(index)).collect();
    if missing.len() > 1 {
        return Err(Violation::OutOfOrder {
            missing,
            first,
            last,
        });
    }
    Ok(())
}

/// Checks that a StatefulSet rolling update has not replaced any pod whose ordinal is below `partition`. `partition` is
/// an absolute pod ordinal.
pub fn unchanged_below_partition(
    partition: i64,
    before: &[Member],
    now: &[Member],
) -> Result<(), Violation> {
    let below = before.iter().filter(|it| it.index < partition);
    for old in below {
        let is_same = |new: &Member| new.index == old.index && new.uid == old.uid;
        if !now.iter().any(is_same) {
            let index = old.index;
            return Err(Violation::BelowPartition { index, partition });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running(name: &str, uid: &str, node: &str) -> Running {
        Running {
            name: name.to_owned(),
            uid: uid.to_owned(),
            node: node.to_owned(),
        }
    }

    fn member(index: i64, uid: &str, available: bool) -> Member {
        Member {
            index,
            uid: uid.to_owned(),
            available,
        }
    }

    #[test]
    fn a_pod_name_runs_at_most_once() {
        let valid = [running("db-0", "a", "n1"), running("db-1", "b", "n1")];
        assert_eq!(at_most_one(&valid), Ok(()));
        let again = [&valid[..], &[running("db-0", "c", "n2")]].concat();
        let Err(Violation::Twice { one, other }) = at_most_one(&again) else {
            panic!("no violation was found");
        };
        assert_eq!((one.uid.as_str(), other.uid.as_str()), ("a", "c"));
    }

    #[test]
    fn at_most_one_pod_is_unavailable() {
        let pods = |serving: [bool; 3]| {
            let pods = serving.iter().zip(5..);
            let pods = pods.map(|(available, index)| member(index, "u", *available));
            pods.collect::<Vec<Member>>()
        };
        assert_eq!(in_order(5, &[]), Ok(()));
        assert_eq!(in_order(5, &pods([true, true, false])), Ok(()));
        assert_eq!(in_order(5, &pods([true, false, true])), Ok(()));
        let two = in_order(5, &pods([true, false, false]));
        let missing = vec![6, 7];
        assert_eq!(
            two,
            Err(Violation::OutOfOrder {
                missing,
                first: 5,
                last: 7
            })
        );
        // A pod that does not exist also counts as unavailable.
        assert!(in_order(4, &pods([true, false, true])).is_err());
    }

    #[test]
    fn pods_below_the_partition_are_not_replaced() {
        let before = [member(0, "a", true), member(1, "b", true)];
        let rolled = [member(0, "a", true), member(1, "c", false)];
        assert_eq!(unchanged_below_partition(1, &before, &rolled), Ok(()));
        assert!(unchanged_below_partition(2, &before, &rolled).is_err());
        assert!(unchanged_below_partition(1, &before, &rolled[1..]).is_err());
    }
}
