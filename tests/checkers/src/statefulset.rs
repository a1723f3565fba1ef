//! StatefulSets: a pod's name has one life at a time, wherever it runs; where the order counts, pods come, go and change one by
//! one; and those below the partition stay as they are.

use std::collections::BTreeMap;

/// A pod whose containers run on a node, whatever the API says of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Running {
    pub name: String,
    pub uid: String,
    pub node: String,
}

/// A pod of one set, as the API has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub index: i64,
    pub uid: String,
    /// It serves, and nobody has told it to go.
    pub serves: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("{} lives twice: {one:?} {other:?}", .one.name)]
    Twice { one: Running, other: Running },
    #[error("{missing:?} of pods {first} to {last} do not serve at once, and go one by one")]
    OutOfOrder {
        missing: Vec<i64>,
        first: i64,
        last: i64,
    },
    #[error("pod {index} was replaced below the partition {partition}")]
    BelowPartition { index: i64, partition: i64 },
}

/// No name runs twice, counted on the nodes.
pub fn lives_once(running: &[Running]) -> Result<(), Violation> {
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

/// Of pods that come and go one by one, from `first` up to the last that there is, at most one does not serve. True as long as
/// nobody else takes any.
pub fn in_order(first: i64, members: &[Member]) -> Result<(), Violation> {
    let Some(last) = members.iter().map(|it| it.index).max() else {
        return Ok(());
    };
    let serves = |index: &i64| members.iter().any(|it| it.index == *index && it.serves);
    let missing: Vec<i64> = (first..=last).filter(|index| !serves(index)).collect();
    if missing.len() > 1 {
        return Err(Violation::OutOfOrder {
            missing,
            first,
            last,
        });
    }
    Ok(())
}

/// Pods that were there before and lie below the partition are the same now. `partition` is a pod's number.
pub fn kept_below(partition: i64, before: &[Member], now: &[Member]) -> Result<(), Violation> {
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

    fn member(index: i64, uid: &str, serves: bool) -> Member {
        Member {
            index,
            uid: uid.to_owned(),
            serves,
        }
    }

    #[test]
    fn a_name_lives_in_one_place() {
        let right = [running("db-0", "a", "n1"), running("db-1", "b", "n1")];
        assert_eq!(lives_once(&right), Ok(()));
        let again = [&right[..], &[running("db-0", "c", "n2")]].concat();
        let Err(Violation::Twice { one, other }) = lives_once(&again) else {
            panic!("nothing was found");
        };
        assert_eq!((one.uid.as_str(), other.uid.as_str()), ("a", "c"));
    }

    #[test]
    fn one_pod_at_a_time_is_missing() {
        let pods = |serving: [bool; 3]| {
            let pods = serving.iter().zip(5..);
            let pods = pods.map(|(serves, index)| member(index, "u", *serves));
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
        // One that is not there at all is missing, too.
        assert!(in_order(4, &pods([true, false, true])).is_err());
    }

    #[test]
    fn what_lies_below_the_partition_stays() {
        let before = [member(0, "a", true), member(1, "b", true)];
        let rolled = [member(0, "a", true), member(1, "c", false)];
        assert_eq!(kept_below(1, &before, &rolled), Ok(()));
        assert!(kept_below(2, &before, &rolled).is_err());
        assert!(kept_below(1, &before, &rolled[1..]).is_err());
    }
}
