//! A witness: a voter that lets a cluster on two sites survive the loss of either.
//!
//! It runs only a Raft replica. Its store is a full copy, but it has neither the key that decrypts Secrets nor the key of
//! any CA. Its only credential is a peer certificate, which lasts as long as the peer CA.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use prost::Message;
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_identity::{ReloadableCertificate, Subject, TrustStore};
use trireme_raft::{Dial, Member, RemoteMembership, Replica};

use crate::cluster::peer_query;
use crate::cluster::status::LocalStatus;
use crate::network::endpoint::StableEndpoint;
use crate::network::listener::listen;
use crate::options::ServerOptions;
use crate::replication::repair::{self, Damage, RepairRecord, known_members};
use crate::replication::replica::{OpenReplica, PeerTransport, stop_after_remount};
use crate::replication::set_aside::{self, rejoin_advice};
use crate::rotation::witness::WitnessRotator;
use crate::runtime::retry::{LIFECYCLE_BACKOFF, sleep_with_backoff};
use crate::security::access::revocation_list::{self, Follower};
use crate::storage::directory::{Directory, Identity, port_of};

/// Interval at which a witness without a quorum checks whether it is still a member.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A witness gets a new certificate only when the peer CA is rotated, so the certificate lasts as long as a peer CA does.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);

/// Returns the subject of a witness's certificate.
pub fn subject(member: &Member) -> Subject {
    let address = member.peer_address.parse::<std::net::SocketAddr>();
    let mut addresses = vec![member.name.clone()];
    addresses.extend(address.map(|address| address.ip().to_string()));
    Subject {
        common_name: member.name.clone(),
        organization: None,
        addresses,
    }
}

/// Runs a witness until `shutdown` is cancelled. `ready` is notified once it is a voter.
pub async fn run(
    options: &ServerOptions,
    directory: &Directory,
    mut identity: Identity,
    ready: &Notify,
    shutdown: &CancellationToken,
) -> Result<()> {
    check_address(options, directory, &identity)?;
    let (trust, certificate) = load_credentials(directory).with_context(|| {
        let rejoin = rejoin_advice(directory);
        format!(
            "failed to load the witness's certificates; never copy them from a server; {rejoin}"
        )
    })?;
    if let Some(warning) = set_aside::warning(directory) {
        tracing::warn!("{warning}");
    }
    let transport = PeerTransport::start(
        trust.clone(),
        certificate.clone(),
        options.timing.clone(),
        None,
        listen(port_of(&identity.peer_address)?)?.into_std()?,
    )?;
    let OpenReplica {
        replica,
        server: peer_server,
        store,
    } = crate::replication::replica::open(directory, &mut identity, &transport, shutdown).await?;
    tokio::spawn(repair::save_membership_changes(
        directory.clone(),
        replica.clone(),
    ));
    report_status(options, directory, &identity, &replica);
    peer_query::serve(&replica, options.maintenance, StableEndpoint::default());

    let revocations = Follower {
        directory: directory.clone(),
        replica: replica.clone(),
        cluster: transport.cluster.clone(),
        trust: None,
        peer_trust: trust.clone(),
    };
    let rotator = WitnessRotator {
        directory: directory.clone(),
        name: identity.name.clone(),
        replica: replica.clone(),
        cluster: transport.cluster.clone(),
        trust,
        certificate,
    };
    let _revocations = AbortOnDropHandle::new(tokio::spawn(revocations.run()));
    let _rotation = AbortOnDropHandle::new(tokio::spawn(rotator.run()));

    let witness = Witness {
        directory,
        identity: &identity,
        replica: &replica,
        cluster: RemoteMembership::new(transport.dial.clone(), options.timing.clone()),
        shutdown,
    };
    let voting = async {
        witness.become_voter().await?;
        tracing::info!(
            name = identity.name,
            id = identity.id,
            "voting as a witness"
        );
        ready.notify_one();
        anyhow::Ok(witness.wait_until_invalid().await)
    };
    tokio::select! {
        biased;
        () = shutdown.cancelled() => {}
        failure = replica.failed() => {
            return Err(repair::store_error(directory, &identity, &replica, failure, shutdown).await);
        }
        error = stop_after_remount(directory, &identity, &transport, store) => return Err(error),
        () = wait_until_revoked(&*transport.dial, directory, &replica) => return Err(witness.removed()),
        stopped = voting => {
            let (Ok(error) | Err(error)) = stopped;
            return Err(error);
        }
    }

    peer_server.stop().await;
    replica.shutdown().await;
    tracing::info!("stopped");
    Ok(())
}

/// Waits until a peer rejects this witness's certificate as revoked, which is final. A removed witness can no longer ask
/// for the membership.
async fn wait_until_revoked(dial: &dyn Dial, directory: &Directory, replica: &Replica) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if replica.status().leader.is_some() && !replica.has_lost_quorum() {
            continue;
        }
        for (id, member) in known_members(directory) {
            // In TLS 1.3, the alert arrives after the client has completed the handshake.
            let probe = async { dial.dial(id, &member).await?.read_u8().await };
            let Ok(Err(error)) = tokio::time::timeout(POLL_INTERVAL, probe).await else {
                continue;
            };
            let alert = rustls::Error::AlertReceived(rustls::AlertDescription::CertificateRevoked);
            if error.get_ref().and_then(|cause| cause.downcast_ref()) == Some(&alert) {
                return;
            }
        }
    }
}

/// Returns the trust store for the peer CA and the witness's own credential.
fn load_credentials(
    directory: &Directory,
) -> Result<(Arc<TrustStore>, Arc<ReloadableCertificate>)> {
    let ca_pem = directory.read("tls/peer-ca.pem")?;
    let ca_pem = ca_pem.context("tls/peer-ca.pem is missing")?;
    trireme_identity::check_ca_bundle(&ca_pem)?;
    let credential = directory.credential("peer")?;
    let credential = credential.context("tls/peer.pem or its key is missing")?;
    credential.check_key()?;
    let trust = TrustStore::of(&ca_pem)?;
    revocation_list::load_file(directory, revocation_list::PEER_FILE, &trust);
    Ok((trust, ReloadableCertificate::new(&credential)?))
}

/// Rejects a new address, because a witness cannot reissue its certificate.
fn check_address(
    options: &ServerOptions,
    directory: &Directory,
    identity: &Identity,
) -> Result<()> {
    let stored: std::net::SocketAddr = identity.peer_address.parse()?;
    ensure!(
        options.address.is_none_or(|address| address == stored.ip())
            && options.peer_port.is_none_or(|port| port == stored.port()),
        "a witness cannot move from {stored}: run `trireme member remove {}`; then, {}",
        identity.name,
        rejoin_advice(directory)
    );
    Ok(())
}

/// Makes the witness's status available to the other servers, which query it on the Raft port.
fn report_status(
    options: &ServerOptions,
    directory: &Directory,
    identity: &Identity,
    replica: &Arc<Replica>,
) {
    let local = LocalStatus::new(directory, identity, options);
    let weak = Arc::downgrade(replica);
    replica.set_details(Box::new(move || {
        let status = weak.upgrade().map(|replica| local.of(&replica));
        status.unwrap_or_default().encode_to_vec().into()
    }));
}

struct Witness<'a> {
    directory: &'a Directory,
    identity: &'a Identity,
    replica: &'a Replica,
    cluster: RemoteMembership,
    shutdown: &'a CancellationToken,
}

impl Witness<'_> {
    /// Returns the membership that a quorum of the other servers confirms.
    async fn confirmed_members(&self) -> Option<BTreeMap<u64, Member>> {
        let mut known = known_members(self.directory);
        known.extend(self.replica.status().members);
        known.retain(|_, member| member.name != self.identity.name);
        self.cluster.confirmed_members(&known).await
    }

    async fn become_voter(&self) -> Result<()> {
        if self.identity.member {
            return Ok(());
        }

        let was_member = RepairRecord::read(self.directory)?.is_refilling(self.identity);
        let mut backoff = LIFECYCLE_BACKOFF;
        loop {
            let members = self.confirmed_members().await;
            if was_member && members.as_ref().is_some_and(|all| !self.is_listed(all)) {
                bail!(self.removed());
            }
            let members = members.unwrap_or_default();
            let member = self.identity.as_member();
            match self
                .cluster
                .add_voter(&members, self.identity.id, member)
                .await
            {
                Ok(()) => break,
                Err(error) => tracing::warn!(%error, "failed to become a Raft member; retrying"),
            }
            sleep_with_backoff(&mut backoff, self.shutdown).await?;
        }

        self.replica.require_recipient(false);
        Ok(self.directory.write_identity(&Identity {
            member: true,
            ..self.identity.clone()
        })?)
    }

    /// Waits until the witness has been removed or replaced, and returns the error to stop with.
    async fn wait_until_invalid(&self) -> anyhow::Error {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !self.replica.has_lost_quorum() {
                continue;
            }
            let members = self.confirmed_members().await;
            let Some(members) = members.filter(|all| !all.contains_key(&self.identity.id)) else {
                continue;
            };
            if !self.is_listed(&members) {
                return self.removed();
            }

            let damage = Damage {
                cause: "this store is from before the witness was last repaired or replaced"
                    .to_owned(),
                has_unique_writes: false,
            };
            return repair::stop_for_repair(
                self.directory,
                self.identity,
                &members,
                damage,
                self.shutdown,
            )
            .await;
        }
    }

    /// Returns true if this machine is a member, under any ID.
    fn is_listed(&self, members: &BTreeMap<u64, Member>) -> bool {
        let this = self.identity.as_member();
        members.values().any(|member| *member == this)
    }

    fn removed(&self) -> anyhow::Error {
        anyhow!(
            "witness {} was removed from the cluster; {}",
            self.identity.name,
            rejoin_advice(self.directory)
        )
    }
}
