//! Keeps the records of the peer sets current while policies, namespaces and pods change.
//!
//! Selectors are evaluated once for each [`PodProfile`], so another replica of a workload costs only its memberships.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use crate::Labels;
use crate::policy::{Member, PeerSet, PodProfile};
use crate::table::Table;
use crate::wire::Key;

#[derive(Default)]
pub(crate) struct PeerIndex {
    /// The sets that policies use, by [`Key::namespace`]. It is empty for a set that spans namespaces.
    sets: BTreeMap<String, BTreeMap<Key, UsedSet>>,
    namespace_labels: BTreeMap<String, Labels>,
    pods: BTreeMap<String, NamespacePods>,
}

struct UsedSet {
    set: PeerSet,
    uses: usize,
}

/// The pods of one namespace that have an IP.
#[derive(Default)]
struct NamespacePods {
    profile_by_name: BTreeMap<Arc<str>, Arc<PodProfile>>,
    replicas: BTreeMap<Arc<PodProfile>, Replicas>,
}

/// The pods that have the same profile.
struct Replicas {
    addresses_by_name: BTreeMap<Arc<str>, Box<[IpAddr]>>,
    memberships: Vec<Membership>,
}

#[derive(PartialEq)]
struct Membership {
    set: Key,
    port: u16,
}

impl Membership {
    fn add<'a>(&self, table: &mut Table, addresses: impl IntoIterator<Item = &'a IpAddr>) {
        let mut record = table.edit(&self.set);
        for &address in addresses {
            record.add_member(
                Member {
                    address,
                    port: self.port,
                }
                .encode(),
            );
        }
    }

    fn remove<'a>(&self, table: &mut Table, addresses: impl IntoIterator<Item = &'a IpAddr>) {
        let mut record = table.edit(&self.set);
        for &address in addresses {
            record.remove_member(
                Member {
                    address,
                    port: self.port,
                }
                .encode(),
            );
        }
    }
}

impl Replicas {
    fn addresses(&self) -> impl Iterator<Item = &IpAddr> {
        self.addresses_by_name.values().flatten()
    }
}

impl PeerIndex {
    pub fn has_sets(&self) -> bool {
        !self.sets.is_empty()
    }

    /// Forgets all pods. No set may be in use.
    pub fn clear_pods(&mut self) {
        self.pods.clear();
    }

    /// Counts one more use of a set, and creates its record for the first.
    pub fn acquire(&mut self, table: &mut Table, set: PeerSet) {
        let key = set.key();
        let sets = self.sets.entry(key.namespace.clone()).or_default();
        if let Some(used) = sets.get_mut(&key) {
            used.uses += 1;
            return;
        }

        table.edit(&key);
        for (profile, replicas) in candidates(&mut self.pods, &key) {
            for port in set.ports_of(profile, self.namespace_labels.get(&profile.namespace)) {
                let membership = Membership {
                    set: key.clone(),
                    port,
                };
                membership.add(table, replicas.addresses());
                replicas.memberships.push(membership);
            }
        }
        sets.insert(key, UsedSet { set, uses: 1 });
    }

    /// Undoes one [`acquire`](Self::acquire), and deletes the set's record after the last.
    pub fn release(&mut self, table: &mut Table, key: &Key) {
        let Some(sets) = self.sets.get_mut(&key.namespace) else {
            return;
        };
        if let Some(used) = sets.get_mut(key).filter(|used| used.uses > 1) {
            used.uses -= 1;
            return;
        }

        sets.remove(key);
        if sets.is_empty() {
            self.sets.remove(&key.namespace);
        }
        for (_, replicas) in candidates(&mut self.pods, key) {
            replicas
                .memberships
                .retain(|membership| membership.set != *key);
        }
        table.delete(key);
    }

    pub fn set_namespace(&mut self, table: &mut Table, name: &str, labels: Option<Labels>) {
        if self.namespace_labels.get(name) == labels.as_ref() {
            return;
        }
        match labels {
            Some(labels) => self.namespace_labels.insert(name.to_owned(), labels),
            None => self.namespace_labels.remove(name),
        };

        let Some(mut pods) = self.pods.remove(name) else {
            return;
        };
        for (profile, replicas) in &mut pods.replicas {
            let memberships = self.memberships(profile);
            if memberships == replicas.memberships {
                continue;
            }
            for membership in &replicas.memberships {
                membership.remove(table, replicas.addresses());
            }
            for membership in &memberships {
                membership.add(table, replicas.addresses());
            }
            replicas.memberships = memberships;
        }
        self.pods.insert(name.to_owned(), pods);
    }

    /// Adds a pod that the index does not have.
    pub fn add_pod(
        &mut self,
        table: &mut Table,
        name: &str,
        profile: PodProfile,
        addresses: Vec<IpAddr>,
    ) {
        let pods = self.pods.get(&profile.namespace);
        let known = pods.and_then(|pods| pods.replicas.get_key_value(&profile));
        let (profile, new_memberships) = match known {
            Some((shared, _)) => (shared.clone(), Vec::new()),
            None => {
                let memberships = self.memberships(&profile);
                (Arc::new(profile), memberships)
            }
        };

        let pods = self.pods.entry(profile.namespace.clone()).or_default();
        let name = Arc::<str>::from(name);
        pods.profile_by_name.insert(name.clone(), profile.clone());
        let replicas = pods.replicas.entry(profile).or_insert(Replicas {
            addresses_by_name: BTreeMap::new(),
            memberships: new_memberships,
        });
        for membership in &replicas.memberships {
            membership.add(table, &addresses);
        }
        replicas
            .addresses_by_name
            .insert(name, addresses.as_slice().into());
    }

    pub fn has_pod(&self, name: &str, profile: &PodProfile, addresses: &[IpAddr]) -> bool {
        let pods = self.pods.get(&profile.namespace);
        let replicas = pods.and_then(|pods| pods.replicas.get(profile));
        let known = replicas.and_then(|replicas| replicas.addresses_by_name.get(name));
        known.is_some_and(|known| **known == *addresses)
    }

    pub fn remove_pod(&mut self, table: &mut Table, namespace: &str, name: &str) {
        if let Some(pods) = self.pods.get_mut(namespace) {
            pods.remove(table, name);
            if pods.replicas.is_empty() {
                self.pods.remove(namespace);
            }
        }
    }

    fn memberships(&self, profile: &PodProfile) -> Vec<Membership> {
        let labels = self.namespace_labels.get(&profile.namespace);
        let scopes = ["", &profile.namespace].map(|scope| self.sets.get(scope));

        let mut memberships = Vec::new();
        for (key, used) in scopes.into_iter().flatten().flatten() {
            for port in used.set.ports_of(profile, labels) {
                memberships.push(Membership {
                    set: key.clone(),
                    port,
                });
            }
        }
        memberships
    }
}

impl NamespacePods {
    fn remove(&mut self, table: &mut Table, name: &str) -> Option<()> {
        let profile = self.profile_by_name.remove(name)?;
        let replicas = self.replicas.get_mut(&profile)?;
        let addresses = replicas.addresses_by_name.remove(name)?;
        for membership in &replicas.memberships {
            membership.remove(table, &addresses);
        }
        if replicas.addresses_by_name.is_empty() {
            self.replicas.remove(&profile);
        }
        Some(())
    }
}

/// Returns the pods that can be members of a set.
fn candidates<'a>(
    pods: &'a mut BTreeMap<String, NamespacePods>,
    set: &Key,
) -> impl Iterator<Item = (&'a Arc<PodProfile>, &'a mut Replicas)> + use<'a> {
    let namespaces: Vec<&mut NamespacePods> = match set.namespace.as_str() {
        "" => pods.values_mut().collect(),
        namespace => pods.get_mut(namespace).into_iter().collect(),
    };
    namespaces.into_iter().flat_map(|pods| &mut pods.replicas)
}
