//! Late mounts: a server starts before the disk of its store, or of its whole data directory, is mounted.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use super::server::Server;
use super::{Impact, STEP_TIMEOUT, Target, wait_for_quorum_without};
use crate::cluster::Machines;
use crate::fault::{ActiveFault, has_three_servers};

/// Time within which a server must use the disk that was mounted. A server that already runs on the directory below the
/// mount restarts, and may have to refill its store.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(90);

/// An empty file system that hides a directory. To a server, dropping this value looks like the mount of that directory.
struct Unmounted(PathBuf);

impl Unmounted {
    fn new(path: &Path) -> Result<Self> {
        let tmpfs = Some("tmpfs");
        mount(
            tmpfs,
            path,
            tmpfs,
            MsFlags::empty(),
            Some("size=1g,mode=0700"),
        )
        .with_context(|| format!("failed to hide {}", path.display()))?;
        Ok(Self(path.to_owned()))
    }
}

impl Drop for Unmounted {
    fn drop(&mut self) {
        if let Err(error) = umount2(&self.0, MntFlags::MNT_DETACH) {
            eprintln!("jepsen: failed to reveal {}: {error}", self.0.display());
        }
    }
}

/// Mounts one server's store within the 15 s for which the server waits.
pub fn store(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let names = [Target::Any.choose(machines, random)?];
    let servers = vec![Server::kill(machines, &names[0])?];
    start_without(machines, servers, "store", Impact::keeping_stores(&names))
}

/// Mounts the stores of a majority late, so that no quorum can refill them.
pub fn stores(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    let majority = machines.servers.len() / 2 + 1;
    let names = machines.servers.choose_multiple(random, majority);
    let names: Vec<String> = names.cloned().collect();
    let servers = names.iter().map(|name| Server::kill(machines, name));
    let servers = servers.collect::<Result<_>>()?;
    start_without(machines, servers, "store", Impact::keeping_stores(&names))
}

/// Mounts `directory` of one server so late that the server may have been refilled in the meantime.
pub fn after_refill(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    target: Target,
    directory: &str,
) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "late mount") {
        return Ok(None);
    }
    let name = target.choose(machines, random)?;
    let server = Server::kill(machines, &name)?;
    wait_for_quorum_without(machines, &name)?;
    let impact = Impact::replacing_store(&name);
    start_without(machines, vec![server], directory, impact)
}

/// Starts stopped servers while `directory`, which is relative to their data directories, is empty.
fn start_without(
    machines: &Machines,
    servers: Vec<Server>,
    directory: &str,
    impact: Impact,
) -> Result<Option<ActiveFault>> {
    let mut unmounted = Vec::new();
    for server in &servers {
        unmounted.push(Unmounted::new(&server.data.join(directory))?);
        server.start(machines)?;
    }

    let timeout = if impact.allows_repair {
        SWITCH_TIMEOUT
    } else {
        STEP_TIMEOUT
    };
    let what = impact.victims.join(", ");
    Ok(Some(impact.until(what, move |machines| {
        drop(unmounted);
        for server in &servers {
            let description = format!("{} uses the disk that was mounted", server.machine);
            eventually(&description, timeout, || {
                server.start_if_exited(machines)?;
                check_store_is_in_use(machines, server)
            })?;
        }
        Ok(())
    })))
}

/// Checks that the store in a server's data directory belongs to the member that the server is now.
fn check_store_is_in_use(machines: &Machines, server: &Server) -> Result<()> {
    let member = server.wait_until_healthy(machines)?;
    let metadata = std::fs::read(server.data.join("store/store.json"))?;
    let owner = serde_json::from_slice::<Value>(&metadata)?["server"].clone();
    ensure!(
        owner == member.id,
        "the server runs with the ID {}, but the store on the disk has the ID {owner}",
        member.id
    );
    Ok(())
}
