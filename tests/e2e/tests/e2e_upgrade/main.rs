//! Today's program beside the released one: it opens what that has stored, and the two take each other's place in a
//! cluster that serves meanwhile.

mod recorded;
mod replaced;
mod snapshots;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::cluster::trireme;
use e2e::release::{self, FIRST, LATEST};
use e2e::servers::Servers;
use e2e::{Cluster, Kubectl, room};

/// Pods on a loaded machine.
const PATIENCE: Duration = Duration::from_secs(90);
const KUBECTL: &str = "1.37";

fn scratch() -> Result<tempfile::TempDir> {
    let mut builder = tempfile::Builder::new();
    Ok(builder.prefix("trireme-e2e-").tempdir_in("/var/tmp")?)
}

/// The released program's store is opened by today's, by the released one again, and by today's once more; each finds
/// all that was there, with what the others wrote.
#[test]
fn the_recorded_store_opens_whole_and_opens_again_in_the_released_program() -> Result<()> {
    for commit in [FIRST, LATEST] {
        let scratch = scratch()?;
        let shows = "that the released store opens";
        let Some(stored) = release::store(commit, &scratch.path().join("cluster"), shows)? else {
            continue;
        };
        let shows = "that the released program opens a store again that today's has written to";
        let mut turns = vec![("today's", trireme()?)];
        if let Some(released) = release::program(commit, scratch.path(), shows)? {
            turns.extend([(commit, released), ("today's", trireme()?)]);
        }
        // Its machines have the addresses that it was written with, which others may have on this machine.
        room::apart(move || recorded::open(commit, Cluster::unstarted(scratch), stored, &turns))?;
    }
    Ok(())
}

#[test]
fn the_recorded_backup_restores_whole() -> Result<()> {
    let shows = "that the released backup restores";
    let backup = release::find(LATEST, "cluster.backup", shows).context("the recorded backup")?;
    let stored = release::objects(LATEST, shows)?.context("the recorded objects")?;
    let scratch = scratch()?;
    room::apart(|| recorded::restore(&backup, stored, scratch.path()))
}

/// Servers of both programs are one cluster: one after the other is replaced by today's program, in every order, and
/// back again, while clients write and watch. A node's agent of either program works beside servers of the other, and
/// its pods outlive all of it.
#[test]
fn servers_are_replaced_in_every_order_and_back_while_they_serve() -> Result<()> {
    let shows = "that servers of both programs are one cluster, replaced in every order";
    Both::run(
        FIRST,
        shows,
        &["--servers", "3", "--nodes", "1"],
        replaced::in_every_order,
    )
}

/// The same rolling upgrade and rollback from the latest release.
#[test]
#[ignore = "repeats 36 restarts with another release; scripts/test.sh long runs it"]
fn servers_of_the_latest_release_are_replaced_in_every_order_and_back() -> Result<()> {
    let shows = "that servers of the latest release and of this build form one cluster";
    let size = ["--servers", "3", "--nodes", "1"];
    Both::run(LATEST, shows, &size, replaced::in_every_order)
}

/// A server that was away for longer than the log goes back is sent the state by one of the other program.
#[test]
#[ignore = "writes half a gigabyte; scripts/test.sh long runs it"]
fn snapshots_pass_between_the_programs() -> Result<()> {
    let shows = "that snapshots of either program are read by the other";
    Both::run(
        FIRST,
        shows,
        &["--servers", "3", "--nodes", "0"],
        snapshots::both_ways,
    )
}

/// A cluster that the released program began, and both programs.
struct Both<'a> {
    cluster: &'a Cluster,
    kubectl: Kubectl,
    servers: Servers,
    released: &'a Path,
    today: PathBuf,
}

impl Both<'_> {
    /// Starts the cluster, and ends it after `test`. Where there is no released program, says that it does not show what
    /// it `shows`.
    fn run(commit: &str, shows: &str, size: &[&str], test: fn(&Both) -> Result<()>) -> Result<()> {
        let scratch = scratch()?;
        let Some(released) = release::program(commit, scratch.path(), shows)? else {
            return Ok(());
        };
        let mut cluster = Cluster::unstarted(scratch);
        cluster.start_by(&released, &[size, &["--no-sample"]].concat())?;
        let both = Both {
            cluster: &cluster,
            kubectl: cluster.kubectl(KUBECTL)?,
            servers: Servers::of(&cluster)?,
            released: &released,
            today: trireme()?,
        };
        test(&both).with_context(|| cluster.logs())?;
        cluster.down()
    }

    /// host:port of a server's own API.
    fn address(&self, server: &str) -> Result<String> {
        let address = self.cluster.machine(server)?["address"].clone();
        Ok(format!("{}:6443", address.as_str().context("an address")?))
    }
}
