//! Devices by claim: none is given twice, nor more of a shared one than it has, and a pod on a node has its devices there.

use std::collections::BTreeMap;

/// A device, or a share of it, in a claim.
#[derive(Clone, Debug)]
pub struct Grant {
    pub claim: String,
    pub device: String,
    /// Where the device is.
    pub node: String,
    /// So much `of` all that it has; 1 of 1 where it is not shared.
    pub share: u64,
    pub of: u64,
    /// The pods that the claim is reserved for.
    pub pods: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("device {device} is not enough for the claims {claims:?}")]
    Twice { device: String, claims: Vec<String> },
    #[error("pod {pod} is on {node}, and its devices are not")]
    Without { pod: String, node: String },
}

pub fn given_once(grants: &[Grant]) -> Result<(), Violation> {
    let mut given: BTreeMap<&str, (u64, Vec<String>)> = BTreeMap::new();
    for grant in grants {
        let (sum, claims) = given.entry(&grant.device).or_default();
        *sum += grant.share;
        claims.push(grant.claim.clone());
        if *sum > grant.of {
            return Err(Violation::Twice {
                device: grant.device.clone(),
                claims: claims.clone(),
            });
        }
    }
    Ok(())
}

/// Holds of a pod that needs devices, from its binding to its end.
pub fn at_hand(grants: &[Grant], pod: &str, node: &str) -> Result<(), Violation> {
    let mut own = grants
        .iter()
        .filter(|grant| grant.pods.iter().any(|it| it == pod))
        .peekable();
    match own.peek().is_some() && own.all(|grant| grant.node == node) {
        true => Ok(()),
        false => Err(Violation::Without {
            pod: pod.to_owned(),
            node: node.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(share: u64, of: u64) -> Grant {
        Grant {
            claim: "c".into(),
            device: "d".into(),
            node: "n".into(),
            share,
            of,
            pods: vec!["p".into()],
        }
    }

    #[test]
    fn too_much_and_too_far_are_found() {
        assert!(given_once(&[grant(1, 1), grant(1, 1)]).is_err());
        assert!(given_once(&[grant(2, 4), grant(3, 4)]).is_err());
        assert_eq!(given_once(&[grant(2, 4), grant(2, 4)]), Ok(()));
        assert_eq!(at_hand(&[grant(1, 1)], "p", "n"), Ok(()));
        assert!(at_hand(&[grant(1, 1)], "p", "m").is_err());
        assert!(at_hand(&[grant(1, 1)], "q", "n").is_err());
    }
}
