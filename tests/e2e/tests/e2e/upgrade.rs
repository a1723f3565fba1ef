//! Tests upgrades and rollbacks between released binaries and the current binary. Some tests open archived data stores
//! that a release wrote. Others replace the servers one at a time in a cluster under load.

mod recorded;
mod rolling;
mod snapshots;
mod store_files;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cluster::trireme;
use e2e::release::{self, FIRST, LATEST, SECOND, THIRD};
use e2e::servers::Servers;
use e2e::{Cluster, Kubectl, isolation};

/// Timeout for pods on a loaded host.
const TIMEOUT: Duration = Duration::from_secs(90);
const KUBECTL: &str = "1.37";

fn scratch() -> Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    Ok(builder
        .prefix("trireme-e2e-")
        .tempdir_in(e2e::test_directory())?)
}

/// Opens an archived data store that an earlier release wrote three times: with the current binary, with the released
/// binary, and with the current binary again. Each binary must find all objects, including the objects that were
/// written in the earlier steps.
#[test]
fn recorded_store_survives_upgrade_and_rollback() -> Result<()> {
    for version in [FIRST, SECOND, THIRD, LATEST] {
        let scratch = scratch()?;
        let check_name = "that the released store opens";
        let Some(stored) = release::store(version, &scratch.path().join("cluster"), check_name)?
        else {
            continue;
        };
        let check_name =
            "that the released binary reopens a store that the current one has written";
        let mut binaries = vec![("current", trireme()?)];
        if let Some(released) = release::program(version, scratch.path(), check_name)? {
            binaries.extend([(version, released), ("current", trireme()?)]);
        }
        // Run in a private network namespace. The archived cluster data from the earlier release has the IP addresses
        // of its servers hard-coded, and other test clusters on this host may be using those addresses.
        isolation::in_private_network(move || {
            recorded::open(version, Cluster::unstarted(scratch), stored, &binaries)
        })?;
    }
    Ok(())
}

#[test]
fn recorded_backup_restores_completely() -> Result<()> {
    [SECOND, THIRD, LATEST]
        .into_iter()
        .try_for_each(restore_backup_of)
}

fn restore_backup_of(version: &str) -> Result<()> {
    let check_name = "that the released backup restores";
    let backup = release::find(version, "cluster.backup", check_name)
        .context("the recorded backup is missing")?;
    let stored =
        release::objects(version, check_name)?.context("the recorded object list is missing")?;
    let scratch = scratch()?;
    isolation::in_private_network(|| recorded::restore(&backup, stored, scratch.path()))
}

/// Checks that servers of the first release and of the current version can run in one cluster. The test upgrades the
/// servers one at a time and rolls them back, in every possible order, while clients write and watch. A node agent of
/// either version must work with servers of the other version, and the node's pods must never restart.
#[test]
#[ignore = "repeats 36 restarts with another release"]
fn rolling_upgrade_and_rollback_from_first_release() -> Result<()> {
    let check_name =
        "that servers of both versions form one cluster and can be replaced in every order";
    MixedCluster::run(
        FIRST,
        check_name,
        &["--servers", "3", "--nodes", "1"],
        rolling::in_every_order,
    )
}

/// Upgrades a cluster from the latest release to the current build and rolls it back, one server at a time, in every
/// possible order.
#[test]
fn rolling_upgrade_and_rollback_from_latest_release() -> Result<()> {
    let check_name = "that servers of the latest release and of this build form one cluster";
    let size = ["--servers", "3", "--nodes", "1"];
    MixedCluster::run(LATEST, check_name, &size, rolling::in_every_order)
}

/// Checks that a server can install a Raft snapshot from a server that runs a different Trireme version. The test
/// forces a snapshot by letting the server fall behind until the log entries that it needs are compacted.
#[test]
#[ignore = "writes half a gigabyte"]
fn snapshots_install_across_versions() -> Result<()> {
    let check_name = "that each version can install the other's snapshots";
    MixedCluster::run(
        FIRST,
        check_name,
        &["--servers", "3", "--nodes", "0"],
        snapshots::in_both_directions,
    )
}

/// Checks that the latest release and the current binary recover each other's store files after a crash. With
/// `TRIREME_BINARY` set to a release binary, the two link different RocksDB versions.
#[test]
#[ignore = "writes several gigabytes"]
fn store_files_survive_crashes_across_versions() -> Result<()> {
    let check_name = "that each version recovers the other's store after a crash";
    let size = ["--servers", "1", "--nodes", "0"];
    MixedCluster::run(LATEST, check_name, &size, store_files::alternate_binaries)
}

/// A test cluster whose servers can be switched between a released binary and the current binary. The released binary
/// bootstraps the cluster.
struct MixedCluster<'a> {
    cluster: &'a Cluster,
    kubectl: Kubectl,
    servers: Servers,
    /// The version of the released binary.
    version: &'a str,
    released: &'a Path,
    current: PathBuf,
}

impl MixedCluster<'_> {
    /// Starts a cluster with the binary of release `version`, runs `test` on it and stops the cluster. If that
    /// binary is unavailable, reports that the check described by `check_name` is skipped.
    fn run(
        version: &str,
        check_name: &str,
        size: &[&str],
        test: fn(&MixedCluster) -> Result<()>,
    ) -> Result<()> {
        let scratch = scratch()?;
        let Some(released) = release::program(version, scratch.path(), check_name)? else {
            return Ok(());
        };
        let mut cluster = Cluster::unstarted(scratch);
        cluster.start_with_binary(&released, &[size, &["--no-sample"]].concat())?;
        let mixed = MixedCluster {
            cluster: &cluster,
            kubectl: cluster.kubectl(KUBECTL)?,
            servers: Servers::of(&cluster)?,
            version,
            released: &released,
            current: trireme()?,
        };
        test(&mixed).with_context(|| cluster.logs())?;
        cluster.down()
    }

    /// Returns the `host:port` of a server's API.
    fn address(&self, server: &str) -> Result<String> {
        let address = self.cluster.machine(server)?["address"].clone();
        Ok(format!(
            "{}:6443",
            address.as_str().context("machine has no address")?
        ))
    }
}
