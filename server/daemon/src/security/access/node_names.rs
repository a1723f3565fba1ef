//! Binds the name of a node to its machine, as k3s does with node passwords, and limits the names in its certificate.
//!
//! Deleting the Node releases the name and revokes the machine's certificates.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use trireme_api::NODES;
use trireme_api::revocation::{NODE_BINDINGS, NODE_USER_PREFIX, node_epoch_key, raise_epoch};
use trireme_identity::{Subject, fingerprint};
use trireme_model::cidr::IpRange;
use trireme_model::kinds::NODE;
use trireme_raft::Replica;
use trireme_state::{Compare, Revision};

use super::members::SERVER_NAMES;
use super::records::{self, Record, RecordError};
use crate::storage::directory::Identity;
use crate::storage::stored::{self, prefix_range};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Binding {
    /// The SHA-256 of the machine's password. It is empty for an agent of release 0.3.0 or earlier.
    pub password_sha256: String,
    /// The name of the join token that the machine has used, if known.
    pub token: String,
    /// True if the Node comes from a backup. The first machine that joins with its name gets it.
    pub is_released: bool,
}

/// The result of a machine's request for a name.
pub enum Claim {
    /// The machine may have a certificate with this epoch.
    Granted {
        epoch: u64,
    },
    Taken,
}

fn binding(replica: &Replica, name: &str) -> Result<Record<Binding>, RecordError> {
    Record::read(replica, format!("{NODE_BINDINGS}{name}"))
}

fn hash(password: Option<&str>) -> String {
    password.map_or_else(String::new, |password| fingerprint(password.as_bytes()))
}

/// Binds `name` to a joining machine, unless another machine has a Node of that name. Call it after a read barrier.
pub async fn claim(
    replica: &Replica,
    name: &str,
    password: Option<&str>,
    token: &str,
) -> Result<Claim, RecordError> {
    let current = binding(replica, name)?;
    let next = Binding {
        password_sha256: hash(password),
        token: token.to_owned(),
        is_released: false,
    };
    let mut txn = current.replacement(&next)?;
    let current = current.value.unwrap_or_default();

    if password.is_some() && current.password_sha256 == next.password_sha256 {
        let epoch = Record::read(replica, node_epoch_key(name))?
            .value
            .unwrap_or(0);
        records::commit(replica, txn).await?;
        return Ok(Claim::Granted { epoch });
    }
    if !current.is_released {
        let key = NODE.key("", name);
        if replica.get(key.as_bytes())?.is_some() {
            return Ok(Claim::Taken);
        }
        txn.compare.push(Compare::ModRevision {
            key: key.into(),
            equals: 0,
        });
    }

    // Another machine may have a certificate for the name without having registered its Node.
    let (revocation, epoch) = raise_epoch(replica, node_epoch_key(name), 0)?;
    txn.compare.extend(revocation.compare);
    txn.success.extend(revocation.success);
    records::commit(replica, txn).await?;
    Ok(Claim::Granted { epoch })
}

/// Returns true if `name` is bound to `password`, and that binding does not come from a backup at `restored_revision`.
pub fn is_bound_to(
    replica: &Replica,
    name: &str,
    password: Option<&str>,
    restored_revision: Revision,
) -> Result<bool, RecordError> {
    let current = binding(replica, name)?;
    let is_match = |binding: &Binding| binding.password_sha256 == hash(password);
    Ok(password.is_some()
        && current.revision > restored_revision
        && current.value.as_ref().is_some_and(is_match))
}

/// Returns true if the node has not given the cluster a password yet.
pub fn must_enroll(replica: &Replica, name: &str) -> Result<bool, RecordError> {
    let current = binding(replica, name)?.value.unwrap_or_default();
    Ok(records::is_supported(replica) && current.password_sha256.is_empty())
}

/// Binds `name` to the password of a machine that has proved that it has a certificate with `epoch`.
pub async fn enroll(
    replica: &Replica,
    name: &str,
    password: &str,
    epoch: u64,
) -> Result<(), RecordError> {
    let current = binding(replica, name)?;
    let next = Binding {
        password_sha256: hash(Some(password)),
        is_released: false,
        ..current.value.clone().unwrap_or_default()
    };
    if !records::is_supported(replica) || current.value.as_ref() == Some(&next) {
        return Ok(());
    }

    let required = Record::<u64>::read(replica, node_epoch_key(name))?;
    if required.value.is_some_and(|required| epoch < required) {
        return Err(RecordError::Conflict);
    }
    let mut txn = current.replacement(&next)?;
    txn.compare.push(required.unchanged());
    records::commit(replica, txn).await
}

/// Releases the name of a Node that was restored from a backup at `restored_revision`, because its machine must leave and
/// join again. Does nothing if a machine has claimed the name since.
pub async fn release_restored(
    replica: &Replica,
    name: &str,
    restored_revision: Revision,
) -> Result<(), RecordError> {
    let current = binding(replica, name)?;
    let node = replica.get(NODE.key("", name).as_bytes())?;
    let is_restored = node.is_some_and(|node| node.create_revision <= restored_revision)
        && current.revision <= restored_revision;
    if !is_restored || !records::is_supported(replica) {
        return Ok(());
    }
    let released = Binding {
        is_released: true,
        ..Binding::default()
    };
    records::commit(replica, current.replacement(&released)?).await
}

/// Returns the names of all Nodes.
pub fn all(replica: &Replica) -> Result<Vec<String>, RecordError> {
    let prefix = NODE.prefix(None);
    let mut names = Vec::new();
    for page in stored::pages(replica, prefix_range(&prefix), None) {
        for node in page? {
            names.push(String::from_utf8_lossy(&node.key[prefix.len()..]).into_owned());
        }
    }
    Ok(names)
}

/// The names and addresses at which clients expect the API server or a Service.
pub struct ReservedNames {
    names: BTreeSet<String>,
    service_ranges: Vec<IpRange>,
    cluster_domain: String,
}

impl ReservedNames {
    /// `own` are the names in this server's certificate.
    pub fn read(
        replica: &Replica,
        identity: &Identity,
        own: Vec<String>,
    ) -> Result<ReservedNames, RecordError> {
        let published = records::list::<Vec<String>>(replica, SERVER_NAMES)?;
        let all = own.into_iter().chain(published.into_values().flatten());
        let mut names: BTreeSet<String> = all.map(|name| canonical(&name)).collect();
        for (_, member) in replica.status().api_servers() {
            names.insert(member.name.clone());
            let Ok(address) = member.api_address.parse::<SocketAddr>() else {
                continue;
            };
            // Servers of release 0.3.0 verify a node by its address, which it may share with one of them.
            match records::is_supported(replica) {
                true => names.insert(address.ip().to_string()),
                false => names.remove(&address.ip().to_string()),
            };
        }

        let service_cidrs = crate::network::dual_stack_cidr::service_cidrs(identity);
        Ok(ReservedNames {
            names,
            service_ranges: service_cidrs.split(',').flat_map(str::parse).collect(),
            cluster_domain: identity.cluster_domain.clone(),
        })
    }

    /// Returns the subject of a node's certificate. It covers the node's name and address unless they are reserved.
    pub fn subject(&self, name: &str, address: Option<IpAddr>) -> Subject {
        let address = address.map(|address| address.to_canonical());
        let address = address.filter(|address| self.allows_address(*address));
        let mut addresses = Vec::from_iter(address.map(|address| address.to_string()));
        if self.allows_name(name) {
            addresses.push(name.to_owned());
        }
        // A certificate without any name could not serve the kubelet API.
        if addresses.is_empty() {
            addresses.push("node.invalid".to_owned());
        }
        Subject {
            common_name: format!("{NODE_USER_PREFIX}{name}"),
            organization: Some(NODES.to_owned()),
            addresses,
        }
    }

    fn allows_address(&self, address: IpAddr) -> bool {
        let mut ranges = self.service_ranges.iter();
        !address.is_loopback()
            && !address.is_unspecified()
            && !self.names.contains(&address.to_string())
            && !ranges.any(|range| range.offset_of(address).is_some())
    }

    fn allows_name(&self, name: &str) -> bool {
        let wildcard = name
            .split_once('.')
            .map(|(_, parent)| format!("*.{parent}"));
        name.parse::<IpAddr>().is_err()
            && !self.names.contains(name)
            && wildcard.is_none_or(|wildcard| !self.names.contains(&wildcard))
            && !name.ends_with(".svc")
            && !name.ends_with(&format!(".svc.{}", self.cluster_domain))
    }
}

fn canonical(name: &str) -> String {
    match name.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => name.trim_end_matches('.').to_ascii_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_certificate_has_no_name_of_the_api_server() {
        let names = ["s1", "192.0.2.11", "API.example.com", "*.lb.example.com"];
        let reserved = ReservedNames {
            names: names.map(canonical).into(),
            service_ranges: vec!["10.43.0.0/16".parse().unwrap()],
            cluster_domain: "cluster.local".to_owned(),
        };
        let covered = |name, address: &str| reserved.subject(name, address.parse().ok()).addresses;

        assert_eq!(covered("n1", "192.0.2.21"), ["192.0.2.21", "n1"]);
        for (name, address) in [
            ("s1", "192.0.2.11"),
            ("api.example.com", "::ffff:192.0.2.11"),
            ("a.lb.example.com", "10.43.0.1"),
            ("kubernetes.default.svc", "127.0.0.2"),
            ("hook.shop.svc.cluster.local", "::"),
            ("192.0.2.12", "*"),
        ] {
            assert_eq!(covered(name, address), ["node.invalid"], "{name}");
        }
    }
}
