//! Key rotation, in the phases of Talos: accept, issue, drop.
//!
//! One server creates the next keys and sends them to the disks of all servers. They are never in the store, so neither a
//! backup nor the previous keys reveal them. Only then does that server commit the [`Rotation`] record.
//!
//! Each member applies the record's phase to its files, and reports that in the store. The leader begins the next phase
//! when all members have reported. Every step can be repeated, so a rotation continues after any crash or election.

mod coordinator;
mod next_keys;
mod server;
pub mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trireme_raft::Replica;

use crate::security::access::records::{self, Record, RecordError};
pub use coordinator::record_cluster_ca;
pub use server::Rotator;

const RECORD: &str = "/credentials/rotation";
const MEMBER_PROGRESS: &str = "/credentials/member-progress/";
/// Interval at which a member reads the record from its replica.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Key {
    ClusterCa,
    PeerCa,
    #[serde(rename = "service-account-key")]
    ServiceAccount,
    #[serde(rename = "root-key")]
    Root,
}

impl Key {
    pub const ALL: [Key; 4] = [Key::ClusterCa, Key::PeerCa, Key::ServiceAccount, Key::Root];

    pub fn name(self) -> &'static str {
        match self {
            Key::ClusterCa => "cluster-ca",
            Key::PeerCa => "peer-ca",
            Key::ServiceAccount => "service-account-key",
            Key::Root => "root-key",
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// The previous keys are in use, and the next ones are accepted too.
    Accept,
    /// The next keys are in use, and the previous ones are still accepted. An operator ends this phase.
    Issue,
    /// Only the next keys are accepted.
    Drop,
    Done,
}

/// The current or last rotation. It contains no private key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rotation {
    id: u64,
    /// The ID of the Raft cluster. A restore or a forced recovery changes it, and abandons the rotation.
    cluster: String,
    keys: BTreeSet<Key>,
    /// The servers that have received the next keys.
    servers: BTreeSet<String>,
    phase: Phase,
    /// The Unix time at which the phase began.
    since: i64,
    /// The fingerprint of each key that has ever been rotated, by which a reverted server notices that it is outdated.
    fingerprints: BTreeMap<Key, String>,
    /// The next peer CA, and the certificates that it has issued for the witnesses.
    peer_ca_pem: String,
    witness_certificates: BTreeMap<String, String>,
}

impl Rotation {
    /// Reads the record from the local replica.
    fn read(replica: &Replica, cluster: &str) -> Result<Record<Rotation>, RecordError> {
        let mut record = Record::<Rotation>::read(replica, RECORD.to_owned())?;
        record.value.take_if(|rotation| rotation.cluster != cluster);
        Ok(record)
    }

    /// Identifies what machines must apply. Nothing remains to apply after the phase `Drop`.
    fn step(&self) -> String {
        let phase = match self.phase {
            Phase::Accept => "accept",
            Phase::Issue => "issue",
            Phase::Drop | Phase::Done => "drop",
        };
        format!("{:016x}/{phase}", self.id)
    }
}

/// Returns true if a rotation has started and is not done.
pub fn is_in_progress(replica: &Replica, cluster: &str) -> Result<bool, RecordError> {
    let current = Rotation::read(replica, cluster)?.value;
    Ok(current.is_some_and(|rotation| rotation.phase != Phase::Done))
}

/// The last step of the rotation that a member has applied.
#[derive(PartialEq, Serialize, Deserialize)]
struct Progress {
    step: String,
    /// The CSR of a witness, for its certificate from the next peer CA.
    request_pem: String,
}

impl Progress {
    async fn report(self, replica: &Replica, member: &str) -> Result<(), RecordError> {
        records::ensure(replica, format!("{MEMBER_PROGRESS}{member}"), self).await
    }
}
