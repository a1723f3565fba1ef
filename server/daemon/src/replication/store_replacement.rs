//! Replaces a store that cannot be used by an empty one, as the [repair decision](crate::decision::repair) directs.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_client::{Client, ClientConfig};
use trireme_raft::Member;
use trireme_raft::damage::is_io_error;
use trireme_raft::fault_point::FaultPoint;
use trireme_raft::repair::{new_server_id, wait_for_intact_quorum};

use crate::decision::repair::{Decision, Peers, Problem, Store, decide};
use crate::replication::member_record::from_proto;
use crate::replication::repair::{
    Damage, MEMBERS_FILE, NO_COPY_ADVICE, RepairRecord, forget_damage, known_members,
    record_damage, save_members, unrepairable,
};
use crate::replication::replica::PeerTransport;
use crate::replication::set_aside;
use crate::storage::contents::has_store;
use crate::storage::directory::{Directory, Identity, device_and_inode};
use crate::storage::remount::Remounted;

/// Interval at which a damaged server logs that it is still waiting for a quorum.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which a waiting server decides again. It bounds the delay after a disk has been mounted.
const DECISION_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between requests for the member list, if the server has not saved one.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The membership that a quorum has confirmed, or the reason why the other servers cannot help.
type Response = Result<BTreeMap<u64, Member>>;

/// Returns the members that the first responding server of `identity.others` reports.
async fn query_members(
    identity: &Identity,
    tls: &rustls::ClientConfig,
) -> Result<BTreeMap<u64, Member>> {
    let config = ClientConfig::new(identity.others.clone(), tls.clone(), "trireme-server");
    let client = Client::new(config)?;
    let status = loop {
        match client.cluster_status().await {
            Ok(status) => break status,
            Err(_) => tokio::time::sleep(QUERY_INTERVAL).await,
        }
    };
    let servers = status
        .servers
        .into_iter()
        .filter_map(|reported| reported.server);
    Ok(servers.map(from_proto).collect())
}

/// Waits until the other servers confirm that they have a quorum, and returns the membership.
async fn confirm_quorum(
    directory: &Directory,
    identity: &Identity,
    cause: &str,
    transport: &PeerTransport,
) -> Result<BTreeMap<u64, Member>> {
    let mut known = known_members(directory);
    if known.is_empty() {
        // Release 0.1.0 writes no member list.
        ensure!(
            !identity.others.is_empty(),
            "{cause}: the store is damaged, and {MEMBERS_FILE} lists no servers. If the cluster has other servers, start \
             this server with --join HOST:PORT instead of --bootstrap to repair it. Otherwise, {NO_COPY_ADVICE}"
        );
        let Some(tls) = &transport.api_tls else {
            bail!(
                "{cause}: the store is damaged, and {MEMBERS_FILE} lists no servers; {}",
                set_aside::rejoin_advice(directory)
            );
        };
        known = query_members(identity, tls).await?;
    }
    let dial = transport.dial.clone();
    let timing = transport.timing.clone();
    let leader = transport.leader_address.clone();
    let confirmed =
        wait_for_intact_quorum(identity.name.clone(), known, leader, dial, timing).await;
    let members = confirmed.map_err(|reason| unrepairable(directory, cause, reason))?;

    let is_other_server = |member: &Member| member.name != identity.name && !member.is_witness();
    ensure!(
        members.values().any(is_other_server),
        "{cause}: the store is damaged, and a repair needs another server that is not a witness; {NO_COPY_ADVICE}"
    );
    Ok(members)
}

/// The disk that is mounted at the store's path, and whether it has a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreMount {
    device_and_inode: Option<(u64, u64)>,
    has_database: bool,
}

impl StoreMount {
    pub fn of(directory: &Directory) -> StoreMount {
        let store = directory.store();
        StoreMount {
            device_and_inode: device_and_inode(&store),
            has_database: store.join("db/CURRENT").exists(),
        }
    }
}

/// How a starting server has learned that its store is damaged.
pub enum Finding {
    Recorded(Damage),
    /// The store failed to open while `mount` was in place.
    FailedOpen {
        cause: String,
        mount: StoreMount,
    },
}

impl Finding {
    fn cause(&self) -> &str {
        match self {
            Finding::Recorded(damage) => &damage.cause,
            Finding::FailedOpen { cause, .. } => cause,
        }
    }

    fn problem(&self, directory: &Directory) -> Result<Problem> {
        let has_failed_to_open = matches!(self, Finding::FailedOpen { .. });
        Ok(if RepairRecord::read(directory)?.is_unreadable {
            Problem::UnreadableRecord
        } else if is_io_error(self.cause()) && !FaultPoint::NeverReopen.fires() {
            Problem::IoError
        } else if has_failed_to_open && matches!(has_store(directory), Ok(false)) {
            Problem::Empty
        } else {
            Problem::Damaged
        })
    }

    fn is_remounted(&self, directory: &Directory) -> bool {
        match self {
            _ if directory.is_hidden() => true,
            Finding::Recorded(_) => false,
            Finding::FailedOpen { mount, .. } => *mount != StoreMount::of(directory),
        }
    }

    fn into_damage(self) -> Damage {
        match self {
            Finding::Recorded(damage) => damage,
            Finding::FailedOpen { cause, .. } => Damage {
                cause,
                has_unique_writes: false,
            },
        }
    }
}

/// Waits until the other servers confirm that they have a quorum. Then sets the damaged store aside and gives the server
/// a new ID, with which the server must join the cluster. If no other server has an intact copy, leaves the store
/// unchanged.
///
/// Returns without replacing the store if the cause may have gone away, so that the caller tries to open it again.
pub async fn replace_store(
    directory: &Directory,
    identity: &mut Identity,
    finding: Finding,
    transport: &PeerTransport,
    shutdown: &CancellationToken,
) -> Result<()> {
    let problem = finding.problem(directory)?;
    let is_voter = identity.member;
    let found_at = Instant::now();
    let decide_now = |response: Option<&Response>| {
        let store = Store {
            problem,
            is_voter,
            is_remounted: finding.is_remounted(directory),
            waited: found_at.elapsed(),
        };
        let peers = match response {
            None => Peers::NoResponse,
            Some(Ok(_)) => Peers::HaveQuorum,
            Some(Err(_)) => Peers::CannotHelp,
        };
        decide(store, peers)
    };

    let cause = finding.cause();
    let rejecting = transport.reject_peers().await?;
    let confirming = confirm_quorum(directory, identity, cause, transport);
    let waiting = wait_for_decision(cause, confirming, &decide_now);
    let Some(response) = shutdown.run_until_cancelled(waiting).await else {
        bail!("{cause}: the store is damaged; stopped before it was repaired");
    };
    rejecting.stop().await;

    if directory.is_hidden() {
        return Err(Remounted(directory.root().to_owned()).into());
    }
    let decision = decide_now(response.as_ref());
    if let Decision::Reopen { clears_record } | Decision::Refuse { clears_record } = decision
        && clears_record
    {
        forget_damage(directory)?;
    }
    match (decision, response) {
        (Decision::Refill, Some(Ok(members))) => {
            start_refill(directory, identity, finding.into_damage(), members)
        }
        (Decision::Refuse { .. }, Some(Err(error))) => Err(error),
        _ => Ok(()),
    }
}

/// Waits for as long as `decide_now` says so. Returns the response of the other servers, if there has been one.
async fn wait_for_decision(
    cause: &str,
    confirming: impl Future<Output = Response>,
    decide_now: impl Fn(Option<&Response>) -> Decision,
) -> Option<Response> {
    let mut confirming = pin!(confirming);
    let mut reminders = tokio::time::interval(REMINDER_INTERVAL);
    let mut response = None;
    loop {
        let decision = decide_now(response.as_ref());
        if !decision.is_waiting() {
            return response;
        }

        tokio::select! {
            biased;
            confirmed = &mut confirming, if decision == Decision::WaitForPeers => response = Some(confirmed),
            _ = reminders.tick() => tracing::error!(
                cause,
                "the store is damaged; waiting for the other servers to confirm that they have a quorum. If the \
                 quorum is lost permanently, run `trireme recover` on a server that is intact. If that has been \
                 done, run `trireme store set-aside` here and join again"
            ),
            () = tokio::time::sleep(DECISION_INTERVAL) => {}
        }
    }
}

/// Sets the store aside and takes a new ID. The order of the steps makes a crash between any two of them safe: until the
/// new ID is saved, a restart finds the damage record and repeats all of them.
fn start_refill(
    directory: &Directory,
    identity: &mut Identity,
    damage: Damage,
    members: BTreeMap<u64, Member>,
) -> Result<()> {
    record_damage(directory, identity, &damage)?;
    save_members(directory, &members)?;
    let record = set_aside::Record {
        cause: damage.cause,
        is_deletable: !damage.has_unique_writes,
        needs_export: damage.has_unique_writes,
        ..set_aside::Record::default()
    };
    if let Some(store) = set_aside::move_store(directory, record)? {
        tracing::warn!(path = %store.path.display(), "set the damaged store aside");
        set_aside::make_room(directory, store.size_bytes())?;
    }

    let old_id = std::mem::replace(&mut identity.id, new_server_id());
    identity.member = false;
    // With an empty store, the server that created the cluster would otherwise create another one.
    identity.bootstrap = false;
    let others = members
        .into_values()
        .filter(|member| member.name != identity.name && !member.is_witness());
    identity.others = others.map(|member| member.api_address).collect();
    directory.write_identity(identity)?;
    tracing::warn!(
        old_id,
        id = identity.id,
        "refilling the store from the other servers"
    );
    Ok(())
}
