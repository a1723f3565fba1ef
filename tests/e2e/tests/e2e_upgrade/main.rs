//! Today's program beside the released one: it opens what that has stored, and the two take each other's place in a
//! cluster that serves meanwhile.

mod recorded;
mod rolling;
mod snapshots;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cluster::trireme;
use e2e::release::{self, FIRST, LATEST};
use e2e::servers::Servers;
use e2e::{Cluster, Kubectl, isolation};

/// Pods on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(90);
const KUBECTL: &str = "1.37";

fn scratch() -> Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    Ok(builder.prefix("trireme-e2e-").tempdir_in("/var/tmp")?)
}

/// The released program's store is opened by today's, by the released one again, and by today's once more; each finds
/// all that was there, with what the others wrote.
#[test]
fn recorded_store_survives_upgrade_and_rollback() -> Result<()> {
    for commit in [FIRST, LATEST] {
        let scratch = scratch()?;
        let shows = "that the released store opens";
        let Some(stored) = release::store(commit, &scratch.path().join("cluster"), shows)? else {
            continue;
        };
        let shows = "that the released binary reopens a store that the current one has written";
        let mut binaries = vec![("current", trireme()?)];
        if let Some(released) = release::program(commit, scratch.path(), shows)? {
            binaries.extend([(commit, released), ("current", trireme()?)]);
        }
        // Its machines have the addresses that it was written with, which others may have on this machine.
        isolation::in_private_network(move || {
            recorded::open(commit, Cluster::unstarted(scratch), stored, &binaries)
        })?;
    }
    Ok(())
}

#[test]
fn recorded_backup_restores_completely() -> Result<()> {
    let shows = "that the released backup restores";
    let backup =
        release::find(LATEST, "cluster.backup", shows).context("the recorded backup is missing")?;
    let stored = release::objects(LATEST, shows)?.context("the recorded object list is missing")?;
    let scratch = scratch()?;
    isolation::in_private_network(|| recorded::restore(&backup, stored, scratch.path()))
}

/// Servers of both programs are one cluster: one after the other is replaced by today's program, in every order, and
/// back again, while clients write and watch. A node's agent of either program works beside servers of the other, and
/// its pods outlive all of it.
#[test]
fn rolling_upgrade_and_rollback_in_every_order() -> Result<()> {
    let shows = "that servers of both versions form one cluster and can be replaced in every order";
    MixedCluster::run(
        FIRST,
        shows,
        &["--servers", "3", "--nodes", "1"],
        rolling::in_every_order,
    )
}

/// The same rolling upgrade and rollback from the latest release.
#[test]
#[ignore = "repeats 36 restarts with another release; scripts/test.sh long runs it"]
fn rolling_upgrade_and_rollback_from_latest_release() -> Result<()> {
    let shows = "that servers of the latest release and of this build form one cluster";
    let size = ["--servers", "3", "--nodes", "1"];
    MixedCluster::run(LATEST, shows, &size, rolling::in_every_order)
}

/// A server that was away for longer than the log goes back is sent the state by one of the other program.
#[test]
#[ignore = "writes half a gigabyte; scripts/test.sh long runs it"]
fn snapshots_install_across_versions() -> Result<()> {
    let shows = "that each version can install the other's snapshots";
    MixedCluster::run(
        FIRST,
        shows,
        &["--servers", "3", "--nodes", "0"],
        snapshots::both_ways,
    )
}

/// A cluster that the released program began, and both programs.
struct MixedCluster<'a> {
    cluster: &'a Cluster,
    kubectl: Kubectl,
    servers: Servers,
    released: &'a Path,
    current: PathBuf,
}

impl MixedCluster<'_> {
    /// Starts the cluster, and ends it after `test`. Where there is no released program, says that it does not show what
    /// it `shows`.
    fn run(
        commit: &str,
        shows: &str,
        size: &[&str],
        test: fn(&MixedCluster) -> Result<()>,
    ) -> Result<()> {
        let scratch = scratch()?;
        let Some(released) = release::program(commit, scratch.path(), shows)? else {
            return Ok(());
        };
        let mut cluster = Cluster::unstarted(scratch);
        cluster.start_with_binary(&released, &[size, &["--no-sample"]].concat())?;
        let mixed = MixedCluster {
            cluster: &cluster,
            kubectl: cluster.kubectl(KUBECTL)?,
            servers: Servers::of(&cluster)?,
            released: &released,
            current: trireme()?,
        };
        test(&mixed).with_context(|| cluster.logs())?;
        cluster.down()
    }

    /// host:port of a server's own API.
    fn address(&self, server: &str) -> Result<String> {
        let address = self.cluster.machine(server)?["address"].clone();
        Ok(format!(
            "{}:6443",
            address.as_str().context("machine has no address")?
        ))
    }
}
