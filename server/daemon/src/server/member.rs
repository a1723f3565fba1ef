//! A server with a running replica: finishing a repair, loading the keys and joining the cluster.

use std::sync::Arc;

use anyhow::Result;
use tokio_util::sync::CancellationToken;
use trireme_raft::Replica;
use trireme_raft::fault_point::FaultPoint;

use super::tasks::Tasks;
use crate::cluster::membership::become_member;
use crate::cluster::peers::Peers;
use crate::cluster::{clone_check, peer_query};
use crate::options::ServerOptions;
use crate::recovery::recovery_guard;
use crate::replication::repair::{self, RepairRecord, store_error};
use crate::rotation::Rotator;
use crate::security::access::revocation_list::Follower;
use crate::security::credentials::Credentials;
use crate::security::secrets::{Keyring, root};
use crate::security::service_account_keys;
use crate::storage::directory::{Directory, Identity};

/// This server's identity and its access to the cluster. Only the startup steps use it; they pass each component the
/// values that it needs.
pub(super) struct Member {
    pub directory: Directory,
    pub identity: Identity,
    pub credentials: Arc<Credentials>,
    /// The TLS configuration for the API ports of servers.
    pub client_tls: rustls::ClientConfig,
    /// The ID of the Raft cluster.
    pub cluster: String,
    pub replica: Arc<Replica>,
}

impl Member {
    /// Returns a new client of the other servers' API ports.
    pub fn peers(&self) -> Peers {
        Peers::new(self.client_tls.clone())
    }

    /// Starts following the membership and the revocations, and returns once the store can be served to clients.
    pub async fn catch_up(
        &mut self,
        options: &ServerOptions,
        tasks: &mut Tasks,
        shutdown: &CancellationToken,
    ) -> Result<()> {
        tasks.spawn(repair::save_membership_changes(
            self.directory.clone(),
            self.replica.clone(),
        ));
        peer_query::serve(&self.replica, options.maintenance, options.endpoint.clone());

        let revocations = Follower {
            directory: self.directory.clone(),
            replica: self.replica.clone(),
            cluster: self.cluster.clone(),
            trust: Some(self.credentials.trust.clone()),
            peer_trust: self.credentials.peer_trust.clone(),
        };
        tasks.spawn(revocations.clone().run());

        // Nodes and proxies already know the address of a server that is being repaired, and must not read its empty
        // store.
        if RepairRecord::read(&self.directory)?.is_refilling(&self.identity) {
            finish_repair(
                &self.directory,
                &mut self.identity,
                &self.replica,
                &self.client_tls,
                shutdown,
            )
            .await?;
        }
        revocations.load()?;
        Ok(())
    }

    /// Waits until this server is a member of the cluster.
    pub async fn join(&mut self, tasks: &mut Tasks, shutdown: &CancellationToken) -> Result<()> {
        let peers = self.peers();
        recovery_guard::check_first_start(&self.directory, &self.cluster, &peers).await?;
        become_member(
            &self.directory,
            &mut self.identity,
            &self.replica,
            &self.client_tls,
            shutdown,
        )
        .await?;
        tasks.spawn(clone_check::record_machine(
            self.directory.clone(),
            self.replica.clone(),
        ));
        Ok(())
    }
}

/// Waits until a server whose store is being refilled is a voter again.
async fn finish_repair(
    directory: &Directory,
    identity: &mut Identity,
    replica: &Arc<Replica>,
    client_tls: &rustls::ClientConfig,
    shutdown: &CancellationToken,
) -> Result<()> {
    let mut leadership = replica.leadership();
    let failure = tokio::select! {
        // The request to become a member is forwarded to the leader's API port, so a leader must open that port.
        Ok(_) = leadership.wait_for(|now| now.is_leader), if !FaultPoint::RepairedLeaderWaits.fires() => None,
        joined = become_member(directory, identity, replica, client_tls, shutdown) => joined.map(|()| None)?,
        failure = replica.failed() => Some(failure),
    };
    if let Some(failure) = failure {
        return Err(store_error(directory, identity, replica, failure, shutdown).await);
    }

    replica.require_recipient(false);
    tracing::info!(
        id = identity.id,
        "repaired the store; this server is a voter again"
    );
    Ok(())
}

/// The keys that encrypt Secrets and sign service account tokens, and their rotation.
pub(super) struct Keys {
    pub keyring: Arc<Keyring>,
    pub service_account_key_pem: String,
    pub rotator: Arc<Rotator>,
}

impl Keys {
    /// Reads the keys, and enables encryption at rest on the replica.
    pub fn load(member: &Member) -> Result<Keys> {
        let keyring = Keyring::attach(&member.replica, &root::of(&member.directory)?)?;
        let service_account_key_pem = service_account_keys::read(&member.directory)?;
        let rotator = Rotator::new(
            &member.replica,
            &member.credentials,
            &keyring,
            &member.client_tls,
            &member.cluster,
        )?;
        Ok(Keys {
            keyring,
            service_account_key_pem,
            rotator,
        })
    }
}
