//! Zone tolerance: whether the healthy servers keep a quorum and an API when all servers of one zone fail.

use std::collections::BTreeSet;

use serde::Serialize;
use trireme_proto::v1::ServerStatus;

use super::status::{is_witness, name, voters};

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct ZoneTolerance {
    /// The zones whose loss would stop the API.
    pub critical_zones: Vec<String>,
    /// The voters that have no zone or do not respond. If there are any, `critical_zones` is empty.
    pub servers_without_zone: Vec<String>,
}

impl ZoneTolerance {
    /// Returns `None` if no server has a zone.
    pub fn of(servers: &[ServerStatus]) -> Option<ZoneTolerance> {
        let (without_zone, with_zone): (Vec<_>, Vec<_>) =
            voters(servers).partition(|server| server.zone.is_empty());
        if with_zone.is_empty() {
            return None;
        }

        let is_critical = |zone: &&String| {
            let remaining: Vec<_> = with_zone
                .iter()
                .filter(|server| server.zone != **zone && server.healthy)
                .collect();
            let has_quorum = 2 * remaining.len() > with_zone.len();
            let has_api = remaining.iter().any(|server| !is_witness(server));
            without_zone.is_empty() && !(has_quorum && has_api)
        };
        let zones: BTreeSet<&String> = with_zone.iter().map(|server| &server.zone).collect();
        Some(ZoneTolerance {
            critical_zones: zones.into_iter().filter(is_critical).cloned().collect(),
            servers_without_zone: without_zone
                .iter()
                .map(|server| name(server).to_owned())
                .collect(),
        })
    }

    pub fn tolerates_any_zone(&self) -> bool {
        self.critical_zones.is_empty() && self.servers_without_zone.is_empty()
    }

    /// Returns one line that describes the zone tolerance.
    pub fn text(&self) -> String {
        if !self.servers_without_zone.is_empty() {
            let names = self.servers_without_zone.join(", ");
            format!("Zone tolerance is unknown: no response or no --zone from {names}")
        } else if !self.critical_zones.is_empty() {
            let zones = self.critical_zones.join(" or ");
            format!("Does not tolerate the loss of zone {zones}")
        } else {
            "Tolerates the loss of any one zone".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use trireme_proto::v1::Server;
    use trireme_raft::Member;

    use super::*;

    /// Returns the text for servers with these zones. The zone `w` holds witnesses, and an unhealthy server's zone
    /// ends with `!`.
    fn text(zones: &[&str]) -> Option<String> {
        let servers = zones.iter().enumerate().map(|(index, zone)| ServerStatus {
            server: Some(Server {
                name: format!("s{index}"),
                api_address: match zone.starts_with('w') {
                    true => Member::WITNESS.to_owned(),
                    false => String::new(),
                },
                ..Server::default()
            }),
            zone: zone.trim_end_matches('!').to_owned(),
            healthy: !zone.ends_with('!'),
            ..ServerStatus::default()
        });
        let servers: Vec<ServerStatus> = servers.collect();
        ZoneTolerance::of(&servers).map(|tolerance| tolerance.text())
    }

    #[test]
    fn every_zone_must_leave_a_quorum_with_an_api() {
        let tolerant = "Tolerates the loss of any one zone";
        for (zones, expected) in [
            (&["a", "b", "w"][..], tolerant),
            (&["a", "a", "b", "b", "w"], tolerant),
            (
                &["a", "b", "w!"],
                "Does not tolerate the loss of zone a or b",
            ),
            (
                &["a", "a!", "b", "b", "w"],
                "Does not tolerate the loss of zone b",
            ),
            (&["a", "a", "b"], "Does not tolerate the loss of zone a"),
            (
                &["a", "a", "b", "w"],
                "Does not tolerate the loss of zone a",
            ),
            (&["a", "b"], "Does not tolerate the loss of zone a or b"),
            (
                &["a", "w", "w"],
                "Does not tolerate the loss of zone a or w",
            ),
            (
                &["a", "b", ""],
                "Zone tolerance is unknown: no response or no --zone from s2",
            ),
        ] {
            assert_eq!(text(zones).as_deref(), Some(expected), "{zones:?}");
        }
        assert_eq!(text(&["", "", ""]), None);
    }
}
