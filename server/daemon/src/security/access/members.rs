//! Revokes the peer certificates of removed servers and witnesses.
//!
//! A member must take part in its own removal, so the revocation can only follow it. A record for each member lets any
//! server complete the revocation if the leader fails in between.

use trireme_api::revocation::raise_epoch;
use trireme_raft::Replica;
use trireme_state::Operation;

use super::records::{self, Record, RecordError};
use super::revocation_list::peer_prefix;

pub const TOKENS: &str = "/credentials/member-tokens/";
pub const SERVER_NAMES: &str = "/credentials/server-names/";

fn record_prefix(cluster: &str) -> String {
    format!("/credentials/members/{cluster}/")
}

/// Returns the epoch that a new peer certificate for `name` needs.
pub fn peer_epoch(replica: &Replica, cluster: &str, name: &str) -> Result<u64, RecordError> {
    let record = Record::read(replica, format!("{}{name}", peer_prefix(cluster)))?;
    Ok(record.value.unwrap_or(0))
}

/// Records the current members, and revokes the certificates of those that have been removed.
pub async fn reconcile(replica: &Replica, cluster: &str) -> Result<(), RecordError> {
    let prefix = record_prefix(cluster);
    let differences = || -> Result<Vec<(String, bool)>, RecordError> {
        let mut recorded = records::list::<bool>(replica, &prefix)?;
        let status = replica.status();
        if status.applied_index < status.membership_index {
            return Ok(Vec::new());
        }
        let names = || status.members.values().map(|member| &member.name);
        let added = names().filter(|name| !recorded.contains_key(*name));
        let mut changes: Vec<_> = added.map(|name| (name.clone(), true)).collect();
        recorded.retain(|recorded, _| names().all(|name| name != recorded));
        changes.extend(recorded.into_keys().map(|name| (name, false)));
        Ok(changes)
    };
    if !records::is_supported(replica) || differences()?.is_empty() {
        return Ok(());
    }

    records::catch_up(replica).await?;
    for (name, is_member) in differences()? {
        let record = Record::<bool>::read(replica, format!("{prefix}{name}"))?;
        match (is_member, record.value) {
            (true, None) => records::commit(replica, record.replacement(&true)?).await?,
            (false, Some(_)) => revoke(replica, cluster, &name).await?,
            _ => {}
        }
    }
    Ok(())
}

/// Revokes all peer certificates that have been issued for `name` so far.
pub async fn revoke(replica: &Replica, cluster: &str, name: &str) -> Result<(), RecordError> {
    let record = Record::<bool>::read(replica, format!("{}{name}", record_prefix(cluster)))?;
    let (mut txn, _) = raise_epoch(replica, format!("{}{name}", peer_prefix(cluster)), 0)?;
    txn.compare.push(record.unchanged());
    for key in [record.key, format!("{SERVER_NAMES}{name}").into()] {
        txn.success.push(Operation::Delete { key });
    }
    records::commit(replica, txn).await?;
    tracing::info!(name, "revoked the peer certificate of a removed member");
    Ok(())
}
