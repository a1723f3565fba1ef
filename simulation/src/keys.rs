//! The store keys that the simulated clients write and the checkers read, and direct access to keys.

use bytes::Bytes;
use trireme_raft::Replica;
use trireme_state::{Command, Compare, KeyValue, Operation, RangeError, RangeRequest, Txn};

/// Prefix of the store keys that simulated clients read and write directly, without the Kubernetes API. The same string
/// is the HTTP path prefix for these requests.
pub const RAW_PREFIX: &str = "/simulation/";
/// Storage key prefix of the ConfigMaps.
pub const CONFIG_MAP_PREFIX: &str = "/registry/configmaps/default/";
/// Storage key prefix of the pods.
pub const POD_PREFIX: &str = "/registry/pods/default/";

/// Reads a key from a replica's own copy of the store.
pub fn read(replica: &Replica, key: &str) -> Result<Option<KeyValue>, RangeError> {
    let request = RangeRequest {
        start: key.to_owned().into(),
        ..RangeRequest::default()
    };
    Ok(replica.range(&request)?.kvs.pop())
}

/// Returns a request for all keys with this prefix. All keys are ASCII.
pub fn prefix_range(prefix: &str) -> RangeRequest {
    RangeRequest {
        start: prefix.to_owned().into(),
        end: [prefix.as_bytes(), &[u8::MAX]].concat().into(),
        ..RangeRequest::default()
    }
}

/// Returns a command that writes or deletes a key if the key was last modified at revision `equals`.
pub fn compare_and_swap(key: &str, equals: u64, value: Option<u64>) -> Command {
    let key = Bytes::from(key.to_owned());
    let operation = match value {
        None => Operation::Delete { key: key.clone() },
        Some(value) => Operation::Put {
            key: key.clone(),
            value: value.to_string().into(),
        },
    };
    Command::Txn(Txn {
        compare: vec![Compare::ModRevision { key, equals }],
        success: vec![operation],
        failure: Vec::new(),
    })
}
