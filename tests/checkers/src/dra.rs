//! Checkers for Dynamic Resource Allocation (DRA): no device is allocated twice or beyond its shared capacity, and a
//! bound pod's devices are on its node.

use std::collections::BTreeMap;

/// The allocation of a whole device, or of part of a shared device's capacity, to a ResourceClaim.
#[derive(Clone, Debug)]
pub struct Allocation {
    pub claim: String,
    pub device: String,
    /// The node that the device is on.
    pub node: String,
    /// `share` is the amount that is allocated to the claim, and `capacity` is the total capacity of the device. Both
    /// are 1 for an exclusive device.
    pub share: u64,
    pub capacity: u64,
    /// The pods that the claim is reserved for.
    pub pods: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("device {device} is overallocated by the claims {claims:?}")]
    Overallocated { device: String, claims: Vec<String> },
    #[error("pod {pod} is on node {node}, but its devices are not")]
    WrongNode { pod: String, node: String },
}

pub fn not_overallocated(allocations: &[Allocation]) -> Result<(), Violation> {
    let mut allocated: BTreeMap<&str, (u64, Vec<String>)> = BTreeMap::new();
    for allocation in allocations {
        let (sum, claims) = allocated.entry(&allocation.device).or_default();
        *sum += allocation.share;
        claims.push(allocation.claim.clone());
        if *sum > allocation.capacity {
            return Err(Violation::Overallocated {
                device: allocation.device.clone(),
                claims: claims.clone(),
            });
        }
    }
    Ok(())
}

/// Checks that a pod has allocated devices, and that all of them are on the pod's node. For a pod that needs devices,
/// this property holds from the time the pod is bound until it terminates.
pub fn devices_on_node(allocations: &[Allocation], pod: &str, node: &str) -> Result<(), Violation> {
    let mut pod_allocations = allocations
        .iter()
        .filter(|allocation| allocation.pods.iter().any(|it| it == pod))
        .peekable();
    match pod_allocations.peek().is_some()
        && pod_allocations.all(|allocation| allocation.node == node)
    {
        true => Ok(()),
        false => Err(Violation::WrongNode {
            pod: pod.to_owned(),
            node: node.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(share: u64, of: u64) -> Allocation {
        Allocation {
            claim: "c".into(),
            device: "d".into(),
            node: "n".into(),
            share,
            capacity: of,
            pods: vec!["p".into()],
        }
    }

    #[test]
    fn overallocation_and_remote_devices_are_found() {
        assert!(not_overallocated(&[grant(1, 1), grant(1, 1)]).is_err());
        assert!(not_overallocated(&[grant(2, 4), grant(3, 4)]).is_err());
        assert_eq!(not_overallocated(&[grant(2, 4), grant(2, 4)]), Ok(()));
        assert_eq!(devices_on_node(&[grant(1, 1)], "p", "n"), Ok(()));
        assert!(devices_on_node(&[grant(1, 1)], "p", "m").is_err());
        assert!(devices_on_node(&[grant(1, 1)], "q", "n").is_err());
    }
}
