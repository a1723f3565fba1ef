//! Host-wide records of the running `trireme up` clusters. The records are stored outside the clusters' data
//! directories, so that a cluster can still be found and stopped after its directory is deleted. Like the processes
//! that they describe, the records do not survive a reboot.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::state::State;

const RECORDS: &str = "/run/trireme";

/// A cluster on this host and its data directory.
#[derive(Clone, Debug)]
pub struct Record {
    pub data: PathBuf,
    pub state: State,
}

fn path(records: &Path, state: &State) -> PathBuf {
    records.join(format!("{}.json", state.id))
}

/// Returns the records of all clusters on this host. Unreadable files, which are partially written or unrelated, are
/// skipped.
pub fn all() -> Vec<Record> {
    all_in(Path::new(RECORDS))
}

fn all_in(records: &Path) -> Vec<Record> {
    let Ok(entries) = std::fs::read_dir(records) else {
        return Vec::new();
    };
    let mut found: Vec<Record> = entries
        .flatten()
        .filter_map(|entry| {
            let text = std::fs::read_to_string(entry.path()).ok()?;
            let state: State = serde_json::from_str(&text).ok()?;
            let data = state.machines.first()?.data.parent()?.to_owned();
            Some(Record { data, state })
        })
        .collect();
    found.sort_by(|a, b| a.data.cmp(&b.data));
    found
}

/// Returns the last recorded state of the cluster whose data directory is `data`.
pub fn of(data: &Path) -> Option<State> {
    let found = all().into_iter().find(|record| record.data == data);
    found.map(|record| record.state)
}

/// Returns the data directory of another cluster that has taken over this cluster's subnet number (the N in
/// 10.89.N.0/24), if any. Both clusters then use the same names for their network namespaces, links, firewall rules and
/// cgroups.
pub fn successor(state: &State, data: &Path) -> Option<PathBuf> {
    let has_same_id = |record: &Record| record.state.id == state.id && record.data != data;
    all()
        .into_iter()
        .find(has_same_id)
        .map(|record| record.data)
}

pub fn write(state: &State) -> Result<()> {
    write_in(Path::new(RECORDS), state)
}

fn write_in(records: &Path, state: &State) -> Result<()> {
    std::fs::create_dir_all(records)
        .with_context(|| format!("failed to create {}", records.display()))?;
    state.write(&path(records, state))
}

pub fn remove(state: &State) {
    remove_in(Path::new(RECORDS), state);
}

fn remove_in(records: &Path, state: &State) {
    // Ignore errors: the record may already have been deleted, or lost in a reboot of the host.
    let _ = std::fs::remove_file(path(records, state));
    // Remove the records directory if it is empty, which is the case after the last record is removed.
    let _ = std::fs::remove_dir(records);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_cluster::state::{Machine, Role};

    #[test]
    fn cluster_is_found_without_its_data_directory() {
        let scratch = tempfile::tempdir().expect("directory");
        let records = scratch.path().join("records");
        let state = |number: u8| State {
            id: format!("t{number}"),
            bridge: format!("trireme{number}"),
            gateway: [10, 89, number, 1].into(),
            ipv6: None,
            machines: vec![Machine {
                name: "server-1".to_owned(),
                role: Role::Server,
                address: [10, 89, number, 11].into(),
                second: None,
                namespace: PathBuf::from("/run/netns/x"),
                link: "x".to_owned(),
                data: PathBuf::from(format!("/gone/{number}/server-1")),
                log: PathBuf::from("/gone/logs/x"),
                process: None,
            }],
            api_port: 1,
            balancer: None,
            forwarding_was_on: None,
            registries: None,
            audit: None,
            disabled: Vec::new(),
            etcd_port: None,
            resolv_conf: None,
            authentication_config: None,
            authorization_config: None,
        };
        write_in(&records, &state(2)).expect("written");
        write_in(&records, &state(1)).expect("written");
        std::fs::write(records.join("t3.json"), "{").expect("written");

        let found: Vec<(PathBuf, String)> = all_in(&records)
            .into_iter()
            .map(|record| (record.data, record.state.id))
            .collect();
        let pair = |data: &str, id: &str| (PathBuf::from(data), id.to_owned());
        assert_eq!(found, [pair("/gone/1", "t1"), pair("/gone/2", "t2")]);
        std::fs::remove_file(records.join("t3.json")).expect("removed");
        remove_in(&records, &state(1));
        remove_in(&records, &state(2));
        assert!(!records.exists());
    }
}
