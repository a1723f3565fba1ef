//! The administrator's rules for names outside the cluster domain: host entries, and zones with their own resolvers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde::{Deserialize, Serialize};

use super::resolver::{labels, record};

/// The names are in lower case and have no final dot. The root zone is the empty name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomRules {
    /// The resolvers of each zone. An empty list stands for the node's resolvers.
    pub zones: BTreeMap<String, Vec<SocketAddr>>,
    pub hosts: BTreeMap<String, BTreeSet<IpAddr>>,
}

impl CustomRules {
    /// Returns the records of a host entry, which can lack the requested type. Returns `None` for any other name.
    pub(super) fn answers(&self, name: &Name, kind: RecordType) -> Option<Vec<Record>> {
        let addresses = self.hosts.get(&labels(name).join("."))?;
        let data = addresses.iter().map(|address| RData::from(*address));
        let matching = data.filter(|data| data.record_type() == kind);
        Some(matching.map(|data| record(name, data)).collect())
    }

    /// Returns the resolvers of the closest zone of a name, unless they are the node's.
    pub(super) fn resolvers(&self, name: &Name) -> Option<&[SocketAddr]> {
        let labels = labels(name);
        let mut zones = (0..=labels.len()).map(|first| labels[first..].join("."));
        let resolvers = zones.find_map(|zone| self.zones.get(&zone))?;
        (!resolvers.is_empty()).then_some(resolvers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    #[test]
    fn the_closest_zone_selects_the_resolvers() {
        let resolver = |port| vec![SocketAddr::from(([192, 0, 2, 1], port))];
        let zones = [
            ("", resolver(1)),
            ("corp.example", resolver(2)),
            ("www.corp.example", Vec::new()),
        ];
        let rules = CustomRules {
            zones: zones.map(|(zone, list)| (zone.to_owned(), list)).into(),
            ..CustomRules::default()
        };
        let port = |text| Some(rules.resolvers(&name(text))?[0].port());
        assert_eq!(port("DB.Corp.example."), Some(2));
        assert_eq!(port("acorp.example."), Some(1));
        assert_eq!(port("a.www.corp.example."), None);
    }

    #[test]
    fn a_host_entry_hides_the_other_records_of_its_name() {
        let rules = CustomRules {
            hosts: [(
                "nas.example".to_owned(),
                [IpAddr::from([192, 0, 2, 7])].into(),
            )]
            .into(),
            ..CustomRules::default()
        };
        let count = |text, kind| Some(rules.answers(&name(text), kind)?.len());
        assert_eq!(count("NAS.example.", RecordType::A), Some(1));
        assert_eq!(count("nas.example.", RecordType::AAAA), Some(0));
        assert_eq!(count("a.nas.example.", RecordType::A), None);
    }
}
