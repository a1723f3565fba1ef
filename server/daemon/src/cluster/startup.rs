//! The first step of startup: loads the server's identity, or creates one by joining or bootstrapping a cluster.

mod inspect;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_client::JoinToken;
use trireme_raft::Member;
use trireme_raft::fault_point::FaultPoint;

use crate::cluster::join::join;
use crate::decision::startup::{
    Decision, ExistingCluster, Flags, JoinList, Marker, Refusal, decide,
};
use crate::network::dual_stack_cidr::{self, ClusterCidrs};
use crate::network::listener::listen;
use crate::options::{API_PORT, PEER_PORT, ServerOptions};
use crate::replication::{existing_cluster, set_aside};
use crate::runtime::retry::{LIFECYCLE_BACKOFF, sleep_with_backoff};
use crate::security::bootstrap::{bootstrap, provided_ca};
use crate::security::credentials::{SERVICE_ACCOUNT_KEY, key_digest, required};
use crate::storage::directory::{
    Directory, DirectoryError, FENCED, IDENTITY, IDENTITY_COPY, Identity, NEW_CLUSTER_MARKER,
    RESTORE_STAGING,
};
use inspect::inspect;

/// Interval at which a waiting server checks whether its data directory has been mounted.
const MOUNT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a waiting server logs what it waits for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// Keeps the server from starting until an operator has decided what happens to its data. Returns the error to stop with.
pub fn fence(directory: &Directory, reason: &str) -> anyhow::Error {
    match directory.write(FENCED, reason) {
        Ok(()) => explain(Refusal::Marked(Marker::Fenced), directory),
        Err(error) => anyhow!(error).context(format!("this server must stop, because {reason}")),
    }
}

/// Fails if `trireme store set-aside` has moved only a part of the server's files.
pub fn reject_interrupted_set_aside(directory: &Directory) -> Result<()> {
    match inspect::find_marker(directory) {
        Some(marker @ Marker::InterruptedSetAside) => {
            Err(explain(Refusal::Marked(marker), directory))
        }
        _ => Ok(()),
    }
}

/// Loads the identity from the data directory, or creates one by bootstrapping or joining.
pub async fn load_or_create_identity(
    options: &ServerOptions,
    cidrs: &ClusterCidrs,
    shutdown: &CancellationToken,
) -> Result<Identity> {
    let directory = Directory::at(&options.data);
    let flags = read_flags(options).await;
    let mut existing = ExistingCluster::Unknown;
    let mut evidence = String::new();
    let mut next_reminder = Instant::now();
    loop {
        match decide(inspect(&directory)?, flags, existing) {
            Decision::Resume => return resume(&directory, IDENTITY, options),
            Decision::ResumeFromCopy => return resume(&directory, IDENTITY_COPY, options),
            Decision::Join => return join_cluster(options, cidrs, shutdown).await,
            Decision::Bootstrap => return create_cluster(options, cidrs),
            Decision::Refuse(refusal) => return Err(explain(refusal, &directory)),
            Decision::LookForCluster => match look_for_cluster(options, flags).await? {
                Some(found) => {
                    existing = ExistingCluster::Found;
                    evidence = found;
                }
                None => existing = ExistingCluster::NotFound,
            },
            Decision::Wait => {
                if next_reminder <= Instant::now() {
                    next_reminder += REMINDER_INTERVAL;
                    tracing::error!(
                        evidence,
                        data = %options.data.display(),
                        "not creating a second cluster; waiting for this server's data directory. Mount its disk, or \
                         restart this server with --join and a token. To create a new cluster, stop the old servers \
                         and restart this one"
                    );
                }
                let pause = tokio::time::sleep(MOUNT_POLL_INTERVAL);
                let paused = shutdown.run_until_cancelled(pause).await;
                paused.context("the server was stopped before joining the cluster")?;
            }
        }
    }
}

async fn read_flags(options: &ServerOptions) -> Flags {
    let start = &options.start;
    let join = match start.servers.first() {
        None => JoinList::Empty,
        Some(first) if start.bootstrap && is_this_server(first, options).await => {
            JoinList::BeginsWithThisServer
        }
        Some(_) => JoinList::BeginsWithAnotherServer,
    };
    Flags {
        bootstrap: start.bootstrap,
        join,
        has_token: start.token.is_some(),
    }
}

/// Returns true if `server` (`host:port`) is this server's API address, or has this server's name as its host.
async fn is_this_server(server: &str, options: &ServerOptions) -> bool {
    let port = options.api_port.unwrap_or(API_PORT);
    // The hostname often resolves to a loopback address on the machine itself.
    if server == format!("{}:{port}", options.name) {
        return true;
    }
    let own = options.address.map(|ip| SocketAddr::new(ip, port));
    let resolved = tokio::net::lookup_host(server).await;
    resolved.is_ok_and(|mut addresses| addresses.any(|address| Some(address) == own))
}

async fn look_for_cluster(options: &ServerOptions, flags: Flags) -> Result<Option<String>> {
    let api_port = options.api_port.unwrap_or(API_PORT);
    let virtual_ip = options.endpoint.virtual_ip;
    let own_entries = usize::from(flags.join == JoinList::BeginsWithThisServer);
    let mut endpoints = options.start.servers[own_entries..].to_vec();
    endpoints.extend(virtual_ip.map(|ip| format!("{ip}:{api_port}")));

    let raft_port = listen(options.peer_port.unwrap_or(PEER_PORT))?;
    let timeout = options.start.search_timeout;
    Ok(existing_cluster::find(raft_port, &endpoints, timeout).await)
}

fn explain(refusal: Refusal, directory: &Directory) -> anyhow::Error {
    let data = directory.root().display();
    let rejoin = set_aside::rejoin_advice(directory);
    let cause_of = |error: Option<anyhow::Error>| {
        error.unwrap_or_else(|| anyhow!("the keys in {data} changed during startup"))
    };
    match refusal {
        Refusal::Marked(Marker::InterruptedSetAside) => anyhow!(
            "`trireme store set-aside --data {data}` or `trireme store reinstate` was interrupted; run it again. No file was lost"
        ),
        Refusal::Marked(Marker::Fenced) => {
            let reason = directory.read(FENCED).ok().flatten().unwrap_or_default();
            anyhow!(
                "this server is fenced, because {reason}. Its data is unchanged; {rejoin}. To continue with this \
                 server's data as a cluster of its own, run `trireme recover --data {data} --force-new-cluster`"
            )
        }
        Refusal::IdentityLost if directory.path(RESTORE_STAGING).exists() => {
            anyhow!("a restore into {data} was interrupted; run `trireme backup restore` again")
        }
        Refusal::IdentityLost => {
            let cause = match directory.identity() {
                Err(error) => error.to_string(),
                Ok(_) => format!("{data} has a server's data, but {IDENTITY} is missing"),
            };
            anyhow!(
                "{cause}. Nothing was changed; restore that file. If the cluster has other servers, you can instead \
                 replace this one: {rejoin}"
            )
        }
        Refusal::UnusableCa => cause_of(required(directory, "ca").err()),
        Refusal::UnusablePeerCa => cause_of(required(directory, "peer-ca").err()),
        Refusal::UnusableServiceAccountKey => cause_of(key_digest(directory).err()),
        Refusal::MixedClusters => anyhow!(
            "{} and {IDENTITY} belong to different clusters. Restore the one that was replaced; the key can be copied \
             from another server of this cluster. If you have changed the key on purpose, remove `key_digest` from \
             {IDENTITY}",
            directory.path(SERVICE_ACCOUNT_KEY).display()
        ),
        Refusal::TokenRequired => anyhow!(
            "joining requires --token or --token-file; `trireme token create --for server` on a server prints one. With --bootstrap, \
             only the first server in --join creates the cluster"
        ),
        Refusal::NoServer => anyhow!(
            "{data} contains no server yet: create a cluster with --bootstrap, or join one with --join HOST:PORT \
             --token TOKEN"
        ),
    }
}

/// Loads the identity from `file`, and brings `server.json` and its copy into agreement.
fn resume(directory: &Directory, file: &str, options: &ServerOptions) -> Result<Identity> {
    let identity = directory.identity_in(file)?;
    let mut identity = identity.with_context(|| format!("{file} has disappeared"))?;
    check_name(&identity, options)?;
    if options.witness && !identity.is_witness() {
        bail!(
            "{} contains a server that is not a witness. Start it without --witness; or, {}",
            options.data.display(),
            set_aside::rejoin_advice(directory)
        );
    }
    if file == IDENTITY_COPY {
        tracing::warn!("{IDENTITY} is missing or damaged; restoring it from {IDENTITY_COPY}");
        directory.write_identity(&identity)?;
    }
    // These writes are not needed to run, so a full disk must not prevent the start.
    if let Err(error) = protect_identity(directory, &mut identity) {
        tracing::warn!(%error, "failed to update the server's identity files");
    }

    // Add the addresses from `--join` to the stored list of other servers, because all servers in that list may have
    // been replaced while this server was down.
    if !FaultPoint::IgnoreJoin.fires() {
        let servers = &options.start.servers;
        identity.others.retain(|known| !servers.contains(known));
        identity.others.extend(servers.iter().cloned());
    }
    Ok(identity)
}

/// Adds the digest of the cluster's key to the identity if it has none, and saves a copy of the identity.
fn protect_identity(directory: &Directory, identity: &mut Identity) -> Result<()> {
    if identity.key_digest.is_empty() && !identity.is_witness() {
        identity.key_digest = key_digest(directory)?;
        directory.write_identity(identity)?;
    }
    Ok(directory.copy_identity()?)
}

/// Rejects the data directory of another server. A machine whose hostname has changed keeps its server's name, but a
/// machine with another hostname and another address is more likely a clone.
fn check_name(identity: &Identity, options: &ServerOptions) -> Result<()> {
    let stored: SocketAddr = identity.peer_address.parse()?;
    let has_same_address = options.address.is_none_or(|address| address == stored.ip());
    if identity.name == options.name || (options.is_default_name && has_same_address) {
        return Ok(());
    }
    bail!(
        "data directory {} belongs to server {:?} and cannot be used for server {:?}: start it with --name {}, or use \
         another --data",
        options.data.display(),
        identity.name,
        options.name,
        identity.name
    )
}

/// Returns the identity of a server that is not part of a cluster yet.
fn new_identity(options: &ServerOptions, cidrs: &ClusterCidrs) -> Result<Identity> {
    let host = options.address;
    let host = host.context("the server's address is not set; use --address")?;
    let address = |port| SocketAddr::new(host, port).to_string();
    Ok(Identity {
        id: 1,
        name: options.name.clone(),
        api_address: match options.witness {
            true => Member::WITNESS.to_owned(),
            false => address(options.api_port.unwrap_or(API_PORT)),
        },
        peer_address: address(options.peer_port.unwrap_or(PEER_PORT)),
        cluster_cidr: cidrs.pods.clone(),
        service_cidr: cidrs.services.clone(),
        cluster_domain: options.cluster_domain.clone(),
        cluster_dns: cidrs.dns_address().to_owned(),
        bootstrap: false,
        member: false,
        others: Vec::new(),
        restored: false,
        restored_revision: 0,
        ipv6: cidrs.ipv6.map(|cidr| cidr.to_string()).unwrap_or_default(),
        is_moving: false,
        key_digest: String::new(),
        peer_epoch: 0,
    })
}

fn create_cluster(options: &ServerOptions, cidrs: &ClusterCidrs) -> Result<Identity> {
    let mut identity = Identity {
        bootstrap: true,
        ..new_identity(options, cidrs)?
    };
    if let Some(address) = options.address {
        dual_stack_cidr::check_address(&cidrs.pods, address, true)?;
    }

    if let Some(store) = set_aside::newest_server(&Directory::at(&options.data))? {
        let data = options.data.display();
        bail!(
            "not creating an empty cluster: a server was set aside in {data}, and may have the only copy of its cluster. \
             Run `trireme store reinstate {} --data {data}` to bring it back, start this server with --join and a token, \
             or restore a backup. To create a new cluster, move {} elsewhere",
            store.number,
            store
                .keys
                .root()
                .parent()
                .unwrap_or(store.keys.root())
                .display()
        );
    }

    let directory = Directory::open(&options.data)?;
    provided_ca(&directory)?;
    directory.write(NEW_CLUSTER_MARKER, "")?;
    bootstrap(&directory, &identity)?;
    protect_identity(&directory, &mut identity)?;
    Ok(identity)
}

/// Joins the cluster. Resumes instead if a server appears in the directory, because its disk was mounted late.
async fn join_cluster(
    options: &ServerOptions,
    cidrs: &ClusterCidrs,
    shutdown: &CancellationToken,
) -> Result<Identity> {
    let token: &JoinToken = options.start.token.as_ref().context("no join token")?;
    let identity = new_identity(options, cidrs)?;
    // Do not bind to the current directory, so that a mount is noticed.
    Directory::open(&options.data)?;
    let directory = Directory::at(&options.data);
    let joining = async {
        let mut backoff = LIFECYCLE_BACKOFF;
        loop {
            let attempt = join(&directory, identity.clone(), &options.start.servers, token);
            let result = shutdown.run_until_cancelled(attempt).await;
            match result.context("the server was stopped before joining the cluster")? {
                Ok(identity) => return Ok(identity),
                Err(error) if error.is_transient() => {
                    tracing::warn!(%error, "failed to join the cluster; retrying");
                }
                Err(error) => return Err(anyhow::Error::from(error)),
            }
            sleep_with_backoff(&mut backoff, shutdown).await?;
        }
    };

    tokio::select! {
        biased;
        mounted = wait_for_identity(&directory) => mounted?,
        joined = joining => drop(joined?),
    }
    resume(&directory, IDENTITY, options)
}

/// Waits until the directory has an identity. It checks before every other step of the task that polls it.
async fn wait_for_identity(directory: &Directory) -> Result<(), DirectoryError> {
    let mut interval = tokio::time::interval(MOUNT_POLL_INTERVAL);
    std::future::poll_fn(|context| {
        while interval.poll_tick(context).is_ready() {}
        match directory.identity() {
            Ok(None) => std::task::Poll::Pending,
            found => std::task::Poll::Ready(found.map(drop)),
        }
    })
    .await
}
