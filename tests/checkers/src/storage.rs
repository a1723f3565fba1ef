//! Checkers for PersistentVolumes and PersistentVolumeClaims. A volume is bound to at most one claim, and no other
//! claim sees the volume's data. A claim is not deleted while it is mounted, and objects that must be retained are not
//! deleted.

use std::collections::{BTreeMap, BTreeSet};

/// A completed binding of a claim to a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    /// UID of the claim.
    pub claim: String,
    /// UID of the volume.
    pub volume: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("volume {volume} is bound to two claims: {one} and {other}")]
    TwoClaims {
        volume: String,
        one: String,
        other: String,
    },
    #[error("volume {volume} holds the data of claim {before}, but is bound to claim {now}")]
    ForeignData {
        volume: String,
        before: String,
        now: String,
    },
    #[error("claim {claim} was deleted while pod {pod} mounts it")]
    InUse { claim: String, pod: String },
    #[error("{what} was deleted but should have been retained")]
    NotRetained { what: String },
    #[error("a single-node volume is attached to {nodes:?}")]
    AttachedTwice { nodes: Vec<String> },
    #[error("pod {pod} uses the volume on node {node}, where it is not attached")]
    NotAttached { pod: String, node: String },
}

/// Maps each volume's UID to the UID of the claim whose data the volume holds. An entry remains until the volume is
/// recycled.
#[derive(Clone, Debug, Default)]
pub struct Owners(BTreeMap<String, String>);

impl Owners {
    /// Records that a PersistentVolume has been recycled, so that binding it to another claim is no longer a violation.
    pub fn recycled(&mut self, volume: &str) {
        self.0.remove(volume);
    }

    /// Records and checks all current bindings.
    ///
    /// # Errors
    /// Fails if a volume is bound to two claims, or holds the data of another claim.
    pub fn observe(&mut self, bindings: &[Binding]) -> Result<(), Violation> {
        let mut now: BTreeMap<&str, &str> = BTreeMap::new();
        for Binding { claim, volume } in bindings {
            if let Some(other) = now.insert(volume, claim) {
                return Err(Violation::TwoClaims {
                    volume: volume.clone(),
                    one: other.to_owned(),
                    other: claim.clone(),
                });
            }
            let owner = self.0.entry(volume.clone());
            let owner = owner.or_insert_with(|| claim.clone());
            if *owner != *claim {
                return Err(Violation::ForeignData {
                    volume: volume.clone(),
                    before: owner.clone(),
                    now: claim.clone(),
                });
            }
        }
        Ok(())
    }
}

/// Checks that every mounted claim still exists. `mounted` contains pairs of claim UID and pod name.
pub fn mounted_claims_exist<'a>(
    mounted: impl IntoIterator<Item = (&'a str, &'a str)>,
    claims: &BTreeSet<String>,
) -> Result<(), Violation> {
    let mut mounted = mounted.into_iter();
    match mounted.find(|(claim, _)| !claims.contains(*claim)) {
        Some((claim, pod)) => Err(Violation::InUse {
            claim: claim.to_owned(),
            pod: pod.to_owned(),
        }),
        None => Ok(()),
    }
}

/// Checks that every object in `before` still exists with the same name and UID.
pub fn retained(
    before: &BTreeMap<String, String>,
    now: &BTreeMap<String, String>,
) -> Result<(), Violation> {
    let mut before = before.iter();
    match before.find(|&(name, uid)| now.get(name) != Some(uid)) {
        Some((name, _)) => Err(Violation::NotRetained { what: name.clone() }),
        None => Ok(()),
    }
}

/// Checks that a single-node volume is attached to at most one node, and that every pod that uses the volume runs on
/// that node. `users` contains pairs of pod and node.
pub fn attached_once<'a>(
    nodes: &[String],
    users: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<(), Violation> {
    if nodes.len() > 1 {
        let nodes = nodes.to_vec();
        return Err(Violation::AttachedTwice { nodes });
    }
    let mut users = users.into_iter();
    match users.find(|(_, node)| !nodes.iter().any(|it| it == node)) {
        Some((pod, node)) => Err(Violation::NotAttached {
            pod: pod.to_owned(),
            node: node.to_owned(),
        }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binding(claim: &str, volume: &str) -> Binding {
        Binding {
            claim: claim.to_owned(),
            volume: volume.to_owned(),
        }
    }

    #[test]
    fn a_volume_has_one_claim() {
        let mut owners = Owners::default();
        let apart = [binding("a", "v1"), binding("b", "v2")];
        assert_eq!(owners.observe(&apart), Ok(()));
        let shared = [binding("a", "v1"), binding("c", "v1")];
        let found = owners.observe(&shared);
        assert!(matches!(found, Err(Violation::TwoClaims { .. })));
    }

    #[test]
    fn a_volume_keeps_its_owner_until_it_is_recycled() {
        let mut owners = Owners::default();
        assert_eq!(owners.observe(&[binding("a", "v")]), Ok(()));
        assert_eq!(owners.observe(&[]), Ok(()));
        let other = [binding("b", "v")];
        let found = owners.observe(&other);
        assert!(matches!(found, Err(Violation::ForeignData { .. })));
        owners.recycled("v");
        assert_eq!(owners.observe(&other), Ok(()));
    }

    #[test]
    fn a_volume_is_attached_where_it_is_used_and_nowhere_else() {
        let one = "n1".to_owned();
        let two = "n2".to_owned();
        assert_eq!(attached_once(&[], []), Ok(()));
        let there = [one.clone()];
        assert_eq!(attached_once(&there, [("db-0", "n1")]), Ok(()));
        assert!(attached_once(&there, [("db-0", "n1"), ("db-1", "n2")]).is_err());
        assert!(attached_once(&[one, two], []).is_err());
    }

    #[test]
    fn mounted_and_retained_objects_must_exist() {
        let claims = BTreeSet::from(["a".to_owned()]);
        assert_eq!(mounted_claims_exist([("a", "db-0")], &claims), Ok(()));
        assert!(mounted_claims_exist([("a", "db-0"), ("b", "db-1")], &claims).is_err());
        let volume = |uid: &str| BTreeMap::from([("disk".to_owned(), uid.to_owned())]);
        assert_eq!(retained(&volume("1"), &volume("1")), Ok(()));
        assert!(retained(&volume("1"), &volume("2")).is_err());
        assert!(retained(&volume("1"), &BTreeMap::new()).is_err());
    }
}
