//! The inventory of credentials: the certificates of people and programs, and the machines.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use trireme_api::revocation::NODE_BINDINGS;
use trireme_api::{ETCD_USER_PREFIX, MASTERS};
use trireme_identity::{CertificateId, TrustStore, certificates};
use trireme_model::kinds;
use trireme_proto::v1::CredentialEntry;
use trireme_raft::Replica;
use trireme_state::{KeyValue, Operation, Txn};

use super::members;
use super::node_names::{self, Binding};
use super::records::{self, RecordError};
use crate::storage::stored::{self, PutFeed};

const ISSUED: &str = "/credentials/issued/";
/// Expired certificates are deleted only from an inventory that is larger than this. They would include valid ones if
/// the leader's clock is ahead.
const MIN_RECORDS: usize = 1000;
/// Maximum number of records that one pass deletes, which is below the limit of a transaction.
const MAX_DELETIONS: usize = 100;

/// Adds the first certificate in `pem` to the inventory. Returns false unless `trust` accepts it.
pub async fn record(replica: &Replica, trust: &TrustStore, pem: &str) -> Result<bool, RecordError> {
    let leaf = trireme_identity::split_bundle(pem).unwrap_or_default();
    let Some(leaf) = leaf.into_iter().next().filter(|leaf| accepts(trust, leaf)) else {
        return Ok(false);
    };
    let Some(id) = CertificateId::of_pem(&leaf) else {
        return Ok(false);
    };
    records::ensure(replica, format!("{ISSUED}{}", id.fingerprint), leaf).await?;
    Ok(true)
}

fn verify(trust: &TrustStore, pem: &str) -> Result<(), rustls::Error> {
    let chain = certificates(pem).unwrap_or_default();
    trust.verify_chain(&chain, rustls::pki_types::UnixTime::now())
}

fn accepts(trust: &TrustStore, pem: &str) -> bool {
    verify(trust, pem).is_ok()
}

/// On the leader, records the certificates of CertificateSigningRequests. Never returns.
pub async fn record_signed_requests(replica: Arc<Replica>, trust: Arc<TrustStore>) {
    let prefix = kinds::CERTIFICATE_SIGNING_REQUEST.prefix(None);
    let mut leadership = replica.leadership();
    while leadership.wait_for(|now| now.is_leader).await.is_ok() {
        let mut feed = PutFeed::new(replica.clone(), &prefix);
        let recording = async {
            loop {
                for pem in feed.next().await.iter().filter_map(signed_certificate) {
                    while record(&replica, &trust, &pem).await.is_err() {
                        tokio::time::sleep(stored::RETRY_INTERVAL).await;
                    }
                }
            }
        };
        tokio::select! {
            _ = recording => {}
            _ = leadership.wait_for(|now| !now.is_leader) => {}
        }
    }
}

fn signed_certificate(request: &KeyValue) -> Option<String> {
    let request = stored::object(request)?;
    let pem = STANDARD.decode(request["status"]["certificate"].as_str()?);
    String::from_utf8(pem.ok()?).ok()
}

/// Deletes the records of the certificates that expired first, until `MIN_RECORDS` records are left.
pub async fn prune(replica: &Replica) -> Result<(), RecordError> {
    let all = records::list::<String>(replica, ISSUED)?;
    let now = Timestamp::now().as_second();
    let mut expired = Vec::new();
    for (fingerprint, pem) in &all {
        let not_after = CertificateId::of_pem(pem).map_or(0, |id| id.not_after);
        if not_after < now {
            expired.push((not_after, fingerprint));
        }
    }
    expired.sort();
    expired.truncate(all.len().saturating_sub(MIN_RECORDS));
    let deletions = expired.iter().map(|(_, fingerprint)| Operation::Delete {
        key: format!("{ISSUED}{fingerprint}").into(),
    });

    let txn = Txn {
        success: deletions.take(MAX_DELETIONS).collect(),
        ..Txn::default()
    };
    match txn.success.is_empty() {
        true => Ok(()),
        false => records::commit(replica, txn).await,
    }
}

/// Lists the machines, and the certificates that have neither expired nor lost their CA.
pub fn list(replica: &Replica, trust: &TrustStore) -> Result<Vec<CredentialEntry>, RecordError> {
    let certificates = records::list::<String>(replica, ISSUED)?;
    let mut entries: Vec<_> = certificates
        .values()
        .filter_map(|pem| certificate_entry(trust, pem))
        .collect();

    let bindings = records::list::<Binding>(replica, NODE_BINDINGS)?;
    for name in node_names::all(replica)? {
        let token = bindings.get(&name).map(|binding| binding.token.clone());
        entries.push(CredentialEntry {
            is_outdated: node_names::must_enroll(replica, &name)?,
            ..machine_entry("node", name, token)
        });
    }
    let tokens = records::list::<String>(replica, members::TOKENS)?;
    for member in replica.status().members.into_values() {
        let token = tokens.get(&member.name).cloned();
        entries.push(machine_entry("server", member.name, token));
    }

    entries.sort_by_key(|entry| (entry.kind.clone(), entry.name.clone(), entry.not_after));
    Ok(entries)
}

fn certificate_entry(trust: &TrustStore, pem: &str) -> Option<CredentialEntry> {
    let is_revoked = match verify(trust, pem) {
        Ok(()) => false,
        Err(rustls::Error::InvalidCertificate(rustls::CertificateError::Revoked)) => true,
        Err(_) => return None,
    };
    let id = CertificateId::of_pem(pem)?;
    let kind = if id.name.starts_with(ETCD_USER_PREFIX) {
        "etcd"
    } else if id.groups.iter().any(|group| group == MASTERS) {
        "administrator"
    } else {
        "user"
    };
    Some(CredentialEntry {
        kind: kind.to_owned(),
        name: id.name,
        groups: id.groups,
        fingerprint: id.fingerprint,
        not_after: id.not_after,
        is_revoked,
        ..CredentialEntry::default()
    })
}

fn machine_entry(kind: &str, name: String, token: Option<String>) -> CredentialEntry {
    CredentialEntry {
        kind: kind.to_owned(),
        name,
        token: token.unwrap_or_default(),
        ..CredentialEntry::default()
    }
}
