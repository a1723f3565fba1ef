//! The storage keys of the revocation list and of node names. They are not API objects, and witnesses can read them.
//!
//! The server process maintains them. The API server only ends a node's access, in the transaction that deletes its Node.

use bytes::Bytes;
use trireme_raft::Replica;
use trireme_state::{CREDENTIALS_CLUSTER_VERSION, Compare, Operation, RangeError, Txn};

use crate::request::clock;

/// The prefix of the revocation list.
pub const REVOKED: &str = "/credentials/revoked/";
/// Followed by a common name. The value is the name's [epoch](trireme_identity::Revocations), in decimal.
pub const REVOKED_USERS: &str = "/credentials/revoked/users/";
/// Followed by the name of a node. The value binds that name to a machine.
pub const NODE_BINDINGS: &str = "/credentials/nodes/";
/// Followed by the name of a node. The value is the last step of a key rotation that the node has applied.
pub const NODE_PROGRESS: &str = "/credentials/node-progress/";
pub const NODE_USER_PREFIX: &str = "system:node:";
/// The time within which a revocation ends all connections, with a margin for the clocks of different servers.
const ENFORCEMENT_DELAY_MS: u64 = 60_000;

/// Parses the value of an entry for a name.
pub fn parse_epoch(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).unwrap_or_default();
    text.parse().unwrap_or(0)
}

/// Returns the transaction that raises the epoch at `key`, and the new epoch, which is greater than `known` too.
///
/// The epoch is at least the current time, so that it also exceeds an epoch that a forced recovery has lost.
pub fn raise_epoch(replica: &Replica, key: String, known: u64) -> Result<(Txn, u64), RangeError> {
    let key = Bytes::from(key);
    let stored = replica.get(&key)?;
    let previous = stored.as_ref().map_or(0, |kv| parse_epoch(&kv.value));
    let now = u64::try_from(clock::now().as_millisecond()).unwrap_or(0);
    let epoch = now.max(previous.max(known) + 1);

    let txn = Txn {
        compare: vec![Compare::ModRevision {
            key: key.clone(),
            equals: stored.map_or(0, |kv| kv.mod_revision),
        }],
        success: vec![Operation::Put {
            key,
            value: epoch.to_string().into(),
        }],
        failure: Vec::new(),
    };
    Ok((txn, epoch))
}

/// Returns the key of the epoch of a node's certificates.
pub fn node_epoch_key(name: &str) -> String {
    format!("{REVOKED_USERS}{NODE_USER_PREFIX}{name}")
}

/// Returns true if `epoch` was set so recently that a revoked certificate may still have an open connection.
pub(crate) fn is_recent(epoch: u64) -> bool {
    let now = u64::try_from(clock::now().as_millisecond()).unwrap_or(0);
    now < epoch.saturating_add(ENFORCEMENT_DELAY_MS)
}

/// Extends the transaction that deletes a Node, so that it revokes the node's certificates and releases its name.
pub(crate) fn revoke_node(replica: &Replica, name: &str, txn: &mut Txn) -> Result<(), RangeError> {
    if replica.cluster_version() < CREDENTIALS_CLUSTER_VERSION {
        return Ok(());
    }
    let (revocation, _) = raise_epoch(replica, node_epoch_key(name), 0)?;
    txn.compare.extend(revocation.compare);
    txn.success.extend(revocation.success);
    for prefix in [NODE_BINDINGS, NODE_PROGRESS] {
        let key = format!("{prefix}{name}").into();
        txn.success.push(Operation::Delete { key });
    }
    Ok(())
}
