//! Store corruption faults: a bit flip or a truncation in one file of one server's store.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use nix::sys::signal::Signal;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use super::store_file::{DamagedFile, FileKind};
use super::{ActiveFault, follower, has_three_servers, leader, process};
use crate::api::Client;
use crate::cluster::Machines;

/// Timeout for a file of the requested kind to appear. A new store has no SST file until its first scrub, after 30 s.
const FILE_TIMEOUT: Duration = Duration::from_secs(90);
/// Size of each write that grows the Raft log. It is just below the size limit of a ConfigMap.
const FILLER_BYTES: usize = 1_000_000;
/// Number of writes that make the Raft log exceed its limit of 128 MiB. The servers then purge the start of the log,
/// so an empty store can be refilled only from a snapshot.
const FILLER_WRITES: usize = 150;
/// Timeout for the writes that grow the Raft log, which is sufficient for a rate of 0.5 MB/s.
const FILLER_TIMEOUT: Duration = Duration::from_secs(300);

/// How a `corrupt-*` fault damages its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Variant {
    /// True to truncate the file, false to flip one bit.
    pub truncate: bool,
    /// True to kill the server first, and to restart it once the file is damaged.
    pub stopped: bool,
    /// True to damage the leader, false to damage a follower. `corrupt-snapshot` always damages the leader.
    pub on_leader: bool,
}

impl Variant {
    /// Returns the variant that [`crate::round::with_fault`] injects when it is called with `seed`.
    pub fn of_seed(seed: u64) -> Self {
        Self::choose(&mut ChaCha8Rng::seed_from_u64(seed))
    }

    fn choose(random: &mut ChaCha8Rng) -> Self {
        Self {
            truncate: random.random(),
            stopped: random.random(),
            on_leader: random.random(),
        }
    }
}

fn store(machines: &Machines, server: &str) -> PathBuf {
    machines.cluster.data().join(server).join("store")
}

/// Damages one file of a server. The server is running again when this function returns.
fn damage(
    machines: &Machines,
    server: &str,
    kind: FileKind,
    variant: Variant,
    random: &mut ChaCha8Rng,
) -> Result<DamagedFile> {
    let cluster = &machines.cluster;
    let store = store(machines, server);
    // Retry, because RocksDB can delete a file between the listing and the damage.
    let (damaged, _) = eventually("a store file is damaged", FILE_TIMEOUT, || {
        ensure!(!kind.files(&store)?.is_empty(), "{server} has no such file");
        if !variant.stopped {
            return DamagedFile::create(&store, kind, variant.truncate, random);
        }
        let args = cluster.stop_machine(server, Signal::SIGKILL)?;
        let damaged = DamagedFile::create(&store, kind, variant.truncate, random);
        cluster.start_machine(server, &machines.program, &args)?;
        damaged
    })?;
    Ok(damaged)
}

fn describe(server: &str, variant: Variant, file: &DamagedFile) -> String {
    let role = if variant.on_leader {
        "leader"
    } else {
        "follower"
    };
    let state = if variant.stopped {
        "stopped"
    } else {
        "running"
    };
    format!("{server} ({role}, {state}): {file}")
}

pub(super) fn file(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    kind: FileKind,
) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "store corruption") {
        return Ok(None);
    }
    let variant = Variant::choose(random);
    let name = match variant.on_leader {
        true => leader(machines)?,
        false => follower(machines, random)?,
    };
    let file = damage(machines, &name, kind, variant, random)?;
    let server = name.clone();
    let mut fault = ActiveFault::new(describe(&name, variant, &file), move |machines| {
        // A running server need not notice damage to a file that it reads only at startup. Restart the server, so that
        // the damage takes effect in this round. If the server has crashed, the `intact` check reports that.
        if !kind.is_essential()
            && !variant.stopped
            && let Ok(args) = machines.cluster.stop_machine(&server, Signal::SIGKILL)
        {
            let program = &machines.program;
            machines.cluster.start_machine(&server, program, &args)?;
        }
        Ok(())
    });
    fault.damage.push((name, file));
    Ok(Some(fault))
}

/// Damages the leader's Raft snapshot. A snapshot is read only when it is sent, so this fault also makes a follower
/// discard its store. The leader must refill that follower in spite of the damaged snapshot.
pub(super) fn snapshot(
    machines: &Machines,
    random: &mut ChaCha8Rng,
) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "corrupt-snapshot") {
        return Ok(None);
    }
    let variant = Variant {
        on_leader: true,
        ..Variant::choose(random)
    };
    grow_log(machines)?;
    let sender = leader(machines)?;
    let file = damage(machines, &sender, FileKind::Snapshot, variant, random)?;
    process::make_leader(machines, &sender)?;

    let receiver = follower(machines, random)?;
    let while_stopped = Variant {
        stopped: true,
        truncate: true,
        on_leader: false,
    };
    let current = damage(
        machines,
        &receiver,
        FileKind::Current,
        while_stopped,
        random,
    )?;
    let what = describe(&sender, variant, &file);
    let mut fault = ActiveFault::new(format!("{what}; {receiver} needs a snapshot"), |_| Ok(()));
    fault.damage = vec![(sender, file), (receiver, current)];
    Ok(Some(fault))
}

/// Overwrites a large ConfigMap until the servers have taken snapshots and have purged the start of their Raft logs.
fn grow_log(machines: &Machines) -> Result<()> {
    const COLLECTION: &str = "/api/v1/namespaces/default/configmaps";
    const NAME: &str = "jepsen-filler";
    let object = |value: String| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": {"value": value}});
    let runtime = super::client_runtime()?;
    let server = machines.targets()?.into_iter().next();
    let mut client = Client::new(server.context("the cluster has no servers")?);
    runtime.block_on(client.ensure(COLLECTION, &object(String::new())))?;
    let path = format!("{COLLECTION}/{NAME}");
    let mut written = 0;
    eventually("the Raft log exceeds its limit", FILLER_TIMEOUT, || {
        let value = format!("{written}{}", "x".repeat(FILLER_BYTES));
        let response = runtime.block_on(client.put(&path, &object(value)));
        let response = response.map_err(|error| anyhow::anyhow!("{error}"))?;
        ensure!(response.is_ok(), "{}", response.error_message());
        written += 1;
        ensure!(written >= FILLER_WRITES, "only {written} writes succeeded");
        Ok(())
    })?;
    let deleting = client.send(http::Method::DELETE, &path, "application/json", None);
    // Ignore a failed deletion, because a leftover ConfigMap affects no check.
    let _ = runtime.block_on(deleting);
    Ok(())
}
