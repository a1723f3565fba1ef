//! Builds and parses the IDs by which the container runtime identifies this node's containers.

use sha2::{Digest, Sha256};

/// Returns the ID under which the container runtime knows one run of a container. `attempt` increases with each
/// restart, so IDs are never reused on a node.
pub(crate) fn container_id(uid: &str, container: &str, attempt: u32) -> String {
    // The ID has at most 36 (UID) + 63 (container name) + 10 (attempt) + 2 (separators) bytes, which is within the
    // runtime's limit of 120.
    format!("{uid}_{container}_{attempt}")
}

/// Returns the ID that appears in pod statuses, cgroup paths, log links and CRI. Log shippers and security agents
/// recognize only IDs of 64 hexadecimal digits.
pub(crate) fn public_id(id: &str) -> String {
    hex::encode(Sha256::digest(id))
}

/// Splits a container ID into pod UID, container name and attempt.
pub(crate) fn parse(id: &str) -> Option<(&str, &str, u32)> {
    let (uid, rest) = id.split_once('_')?;
    let (container, attempt) = rest.rsplit_once('_')?;
    Some((uid, container, attempt.parse().ok()?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn id_round_trips() {
        let id = super::container_id("0a-1b", "app-1", 12);
        assert_eq!(super::parse(&id), Some(("0a-1b", "app-1", 12)));
        assert_eq!(super::parse("nonsense"), None);
    }
}
