//! Tells a server that has a new address from a copy of that server on another machine.
//!
//! Both have the same files and flags. A copy is recognized because its original still responds, or because the machine
//! or the data directory is no longer the one in which the server last had a quorum.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use trireme_raft::Replica;

use crate::cluster::peers::Peers;
use crate::options::ServerOptions;
use crate::replication::repair::known_members;
use crate::replication::set_aside::rejoin_advice;
use crate::security::credentials::Credentials;
use crate::storage::directory::{Directory, Identity};

/// The file with the [`Fingerprint`]. Release 0.2.0 and earlier do not write it.
const MACHINE_FILE: &str = "machine-id";
/// The files that identify a machine. Hypervisors give a cloned VM a new UUID, even if it keeps its machine ID.
const MACHINE_IDS: [&str; 2] = ["/etc/machine-id", "/sys/class/dmi/id/product_uuid"];
const INTERFACES: &str = "/sys/class/net";
/// The value of `addr_assign_type` for a MAC address that the hardware has supplied.
const PERMANENT_ADDRESS: &str = "0";
/// Interval between attempts to reach a quorum.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Fails if the server `stored`, which is starting at a new address, is a copy. Two servers must never use Raft under one
/// ID.
pub async fn check_move(
    directory: &Directory,
    stored: &Identity,
    options: &ServerOptions,
) -> Result<()> {
    let lifetime = options.certificate_lifetime;
    let credentials = Credentials::open(directory, stored, lifetime, false, &options.endpoint)?;
    let tls = trireme_client::live_config(credentials.trust, credentials.server)?;
    ensure!(
        !Peers::new(tls).is_running(&stored.as_member()).await,
        "server {} is running at {}, so this data directory is a copy of it. To use this machine as another server, \
         choose another --name; then, {}",
        stored.name,
        stored.api_address,
        rejoin_advice(directory)
    );
    check_machine(directory, stored)
}

fn check_machine(directory: &Directory, stored: &Identity) -> Result<()> {
    // The copy of a single server is a cluster of its own.
    let members = known_members(directory);
    let has_other_servers = members.values().any(|member| member.name != stored.name);
    ensure!(
        !has_other_servers || !is_copy(directory),
        "this data directory is a copy of server {}, which last ran at {} on another machine or disk. If that server \
         will never start again, remove the file {} to confirm the move. To use this machine as another server, choose \
         another --name; then, {}",
        stored.name,
        stored.api_address,
        directory.path(MACHINE_FILE).display(),
        rejoin_advice(directory)
    );
    Ok(())
}

fn is_copy(directory: &Directory) -> bool {
    let recorded = Fingerprint::recorded(directory);
    recorded.is_some_and(|recorded| !recorded.matches(&Fingerprint::of(directory)))
}

/// Records the machine once this server has reached a quorum. A copy that was first started without a network, at its
/// original's address, therefore remains recognizable.
pub async fn record_machine(directory: Directory, replica: Arc<Replica>) {
    let current = Fingerprint::of(&directory);
    if Fingerprint::recorded(&directory).as_ref() == Some(&current) {
        return;
    }
    while replica.read_barrier().await.is_err() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    if let Err(error) = current.record(&directory) {
        tracing::warn!(%error, "failed to record the machine's ID");
    }
}

/// The machine and the data directory in which a server runs.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Fingerprint {
    digest: String,
    /// They tell machines apart whose disks were copied block by block, and whose boards have the same DMI UUID or none.
    mac_addresses: BTreeSet<String>,
}

impl Fingerprint {
    fn of(directory: &Directory) -> Fingerprint {
        let interfaces = std::fs::read_dir(INTERFACES)
            .into_iter()
            .flatten()
            .flatten();
        Fingerprint {
            digest: digest(directory),
            mac_addresses: interfaces
                .filter_map(|interface| permanent_address(&interface.path()))
                .collect(),
        }
    }

    /// An unreadable record matches no machine.
    fn recorded(directory: &Directory) -> Option<Fingerprint> {
        let text = directory.read(MACHINE_FILE).ok().flatten()?;
        Some(serde_json::from_str(&text).unwrap_or_default())
    }

    fn record(&self, directory: &Directory) -> Result<()> {
        directory.write(MACHINE_FILE, &serde_json::to_string(self)?)?;
        Ok(())
    }

    /// Adding, removing or replacing some of the network cards does not make a machine another one.
    fn matches(&self, other: &Fingerprint) -> bool {
        let has_other_cards = !self.mac_addresses.is_empty()
            && !other.mac_addresses.is_empty()
            && self.mac_addresses.is_disjoint(&other.mac_addresses);
        self.digest == other.digest && !has_other_cards
    }
}

/// Returns the permanent MAC address of an interface in sysfs, if the interface is a network card.
fn permanent_address(interface: &Path) -> Option<String> {
    let read = |name| {
        let text = std::fs::read_to_string(interface.join(name)).ok()?;
        Some(text.trim().to_owned())
    };
    if !interface.join("device").exists() {
        return None;
    }
    match read("addr_assign_type")? == PERMANENT_ADDRESS {
        true => read("address"),
        false => read("bonding_slave/perm_hwaddr"),
    }
}

/// Returns a digest that changes if the directory's files are copied, or if its disk is used in another machine. It omits
/// the device number, which can change at a reboot.
fn digest(directory: &Directory) -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let mut facts = Vec::from(MACHINE_IDS.map(read));
    if let Ok(metadata) = directory.root().metadata() {
        let created = metadata.created().unwrap_or(UNIX_EPOCH);
        let created = created.duration_since(UNIX_EPOCH).unwrap_or_default();
        facts.push(metadata.ino().to_string());
        facts.push(created.as_nanos().to_string());
    }
    trireme_identity::fingerprint(facts.join("\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tempfile::TempDir;
    use trireme_raft::Member;

    use super::*;
    use crate::replication::repair::save_members;
    use crate::storage::directory::tests::FIRST_RELEASE;

    /// Returns a directory whose server knows of the servers `names`.
    fn directory_with_members(folder: &TempDir, names: &[&str]) -> Directory {
        let directory = Directory::open(folder.path()).unwrap();
        let member = |name: &&str| Member {
            name: (*name).to_owned(),
            ..Member::default()
        };
        let members: BTreeMap<u64, Member> = (1..).zip(names.iter().map(member)).collect();
        save_members(&directory, &members).unwrap();
        directory
    }

    #[test]
    fn only_the_copy_of_a_server_with_peers_is_kept_from_moving() {
        let identity: Identity = serde_json::from_str(FIRST_RELEASE).unwrap();
        let folders = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let original = directory_with_members(&folders[0], &["server-1", "server-2"]);
        let copy = directory_with_members(&folders[1], &["server-1", "server-2"]);
        let single_copy = directory_with_members(&folders[2], &["server-1"]);
        for directory in [&original, &copy, &single_copy] {
            Fingerprint::of(&original).record(directory).unwrap();
        }

        check_machine(&original, &identity).unwrap();
        check_machine(&single_copy, &identity).unwrap();
        let error = check_machine(&copy, &identity).unwrap_err().to_string();
        assert!(error.contains("is a copy of server server-1"), "{error}");

        copy.remove(MACHINE_FILE).unwrap();
        check_machine(&copy, &identity).unwrap();
    }

    #[test]
    fn a_block_copy_is_recognized_by_its_network_cards() {
        let machine = |addresses: &[&str]| Fingerprint {
            digest: "identical".to_owned(),
            mac_addresses: addresses
                .iter()
                .map(|address| (*address).to_owned())
                .collect(),
        };
        let original = machine(&["a", "b"]);
        assert!(!original.matches(&machine(&["c", "d"])));
        assert!(
            original.matches(&machine(&["a", "c"])),
            "one card was replaced"
        );
        assert!(original.matches(&machine(&[])), "no card is visible");
    }
}
