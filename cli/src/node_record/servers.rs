//! The server addresses in a node's `node.json`.

use serde::{Deserialize, Serialize};
use trireme_client::KnownServers;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedServers {
    /// All server addresses that the node knows, in order of preference. Releases before 0.2.0 read only this field and
    /// ignore `members`.
    pub servers: Vec<String>,
    /// The addresses in `servers` that belong to cluster members. Such an address is dropped when its member is removed
    /// from the cluster.
    #[serde(default)]
    pub members: Vec<String>,
}

impl SavedServers {
    pub fn known(&self) -> KnownServers {
        let all = self.servers.iter().cloned();
        let (members, others) = all.partition(|address| self.members.contains(address));
        KnownServers { members, others }
    }

    /// Replaces the saved addresses. Addresses that were already saved keep their order, so that each node keeps its
    /// preferred server and the load stays spread across the servers.
    pub fn update(&mut self, known: &KnownServers) {
        let mut servers = known.candidates(&[]);
        let position = |address: &String| self.servers.iter().position(|saved| saved == address);
        servers.sort_by_key(|address| position(address).unwrap_or(usize::MAX));
        self.servers = servers;
        self.members.clone_from(&known.members);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn list_from_older_release_tracks_members_across_restarts() {
        let written = r#"{"servers": ["lb:1", "b:1", "a:1"]}"#;
        let mut saved: SavedServers = serde_json::from_str(written).unwrap();
        for (members, expected) in [
            ("a:1 b:1 c:1", "lb:1 b:1 a:1 c:1"),
            ("c:1 d:1", "lb:1 c:1 d:1"),
        ] {
            let mut known = saved.known();
            known.replace_members(&list(members), "lb:1");
            saved.update(&known);
            saved = serde_json::from_str(&serde_json::to_string(&saved).unwrap()).unwrap();
            assert_eq!(saved.servers, list(expected));
        }
    }
}
