//! A cluster's hosts, grouped by priority and locality. The hosts stay in configuration order, because hash rings and
//! Maglev tables depend on that order.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use super::host::Host;
use crate::config::{Endpoints, Locality};
use crate::time::Nanos;

/// The hosts of one priority.
#[derive(Clone, Debug, Default)]
pub struct PriorityHosts {
    /// All hosts at this priority level, ordered so that the hosts of one locality are adjacent.
    pub hosts: Vec<Arc<Host>>,
    /// The localities at this priority level, each with the index range of its hosts.
    pub localities: Vec<LocalityHosts>,
}

/// The hosts of one locality.
#[derive(Clone, Debug)]
pub struct LocalityHosts {
    /// The locality.
    pub locality: Arc<Locality>,
    /// The locality weight. With locality-weighted load balancing, a locality with weight zero receives no traffic.
    pub weight: u32,
    /// The indexes of this locality's hosts in `PriorityHosts::hosts`, which lists all hosts of one priority level.
    pub range: Range<usize>,
}

/// All hosts of a cluster.
#[derive(Clone, Debug)]
pub struct HostSet {
    /// The hosts of each priority.
    pub priorities: Vec<PriorityHosts>,
    /// The overprovisioning factor in percent. The availability of a priority or locality is its fraction of healthy
    /// hosts multiplied by this factor.
    pub overprovisioning_factor: u32,
    /// Whether the health of a priority is computed from host weights instead of host counts.
    pub weighted_priority_health: bool,
}

impl Default for HostSet {
    fn default() -> HostSet {
        HostSet {
            priorities: vec![PriorityHosts::default()],
            overprovisioning_factor: 140,
            weighted_priority_health: false,
        }
    }
}

/// Maximum number of priority levels in a cluster. The control plane sends one priority level per locality, and each
/// level adds a comparison to the host selection of every request. Endpoints with a priority number beyond the limit
/// are placed in the last level.
const MAX_PRIORITIES: u32 = 128;

impl HostSet {
    /// Builds the host set for `endpoints`, reusing the unchanged hosts of `previous`. As in Envoy, only the first
    /// occurrence of a duplicate address is used.
    #[must_use]
    pub fn new(endpoints: &Endpoints, previous: Option<&HostSet>, now: Nanos) -> HostSet {
        let mut existing: BTreeMap<SocketAddr, &Arc<Host>> = BTreeMap::new();
        for host in previous.into_iter().flat_map(HostSet::iter) {
            existing.insert(host.address, host);
        }
        let mut members = HostSet {
            priorities: vec![PriorityHosts::default()],
            overprovisioning_factor: match endpoints.overprovisioning_factor {
                0 => 140,
                factor => factor,
            },
            weighted_priority_health: endpoints.weighted_priority_health,
        };

        let mut seen = BTreeMap::new();
        for group in &endpoints.localities {
            let priority = group.priority.min(MAX_PRIORITIES - 1);
            while members.priorities.len() <= priority as usize {
                members.priorities.push(PriorityHosts::default());
            }
            let locality = Arc::new(group.locality.clone());
            let target = &mut members.priorities[priority as usize];
            let start = target.hosts.len();
            for endpoint in &group.endpoints {
                let Some(address) = endpoint.address.socket() else {
                    continue;
                };
                if seen.insert(address, ()).is_some() {
                    continue;
                }

                let host = match existing.remove(&address) {
                    Some(host) if host.matches_endpoint(endpoint, &locality, priority) => {
                        host.refresh(endpoint);
                        host.clone()
                    }
                    other => {
                        let created = other.map_or(now, |host| host.created);
                        let Some(host) = Host::new(endpoint, locality.clone(), priority, created)
                        else {
                            continue;
                        };
                        if let Some(other) = other {
                            host.monitor.inherit(&other.monitor);
                            other.mark_removed();
                        }
                        Arc::new(host)
                    }
                };
                target.hosts.push(host);
            }

            let range = start..target.hosts.len();
            target.localities.push(LocalityHosts {
                locality,
                weight: group.weight.unwrap_or(0),
                range,
            });
        }

        for host in existing.values() {
            host.mark_removed();
        }
        members
    }

    /// Iterates over all hosts.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Host>> {
        self.priorities
            .iter()
            .flat_map(|priority| priority.hosts.iter())
    }

    /// Returns the number of hosts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.priorities
            .iter()
            .map(|priority| priority.hosts.len())
            .sum()
    }

    /// Returns true if there are no hosts.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.priorities
            .iter()
            .all(|priority| priority.hosts.is_empty())
    }

    /// Returns the hosts that have all of `labels`, keeping their priorities and localities.
    #[must_use]
    pub fn subset(&self, labels: &[(Arc<str>, Arc<str>)]) -> HostSet {
        let priorities = self
            .priorities
            .iter()
            .map(|priority| {
                let mut subset = PriorityHosts::default();
                for locality_hosts in &priority.localities {
                    let start = subset.hosts.len();
                    subset.hosts.extend(
                        priority.hosts[locality_hosts.range.clone()]
                            .iter()
                            .filter(|host| host.labels.contains_all(labels))
                            .cloned(),
                    );
                    subset.localities.push(LocalityHosts {
                        locality: locality_hosts.locality.clone(),
                        weight: locality_hosts.weight,
                        range: start..subset.hosts.len(),
                    });
                }
                subset
            })
            .collect();
        HostSet {
            priorities,
            overprovisioning_factor: self.overprovisioning_factor,
            weighted_priority_health: self.weighted_priority_health,
        }
    }
}
