//! Reduces API objects to records, and publishes their differences in batches.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::discovery::v1 as discovery;
use serde_json::Value;
use trireme_model::kinds::{ENDPOINT_SLICE, Kind, NAMESPACE, NETWORK_POLICY, NODE, POD, SERVICE};
use trireme_model::meta;
use trireme_model::selector::SelectorError;
use trireme_model::typed::Typed;

use crate::ObjectKey;
use crate::endpoints::{Endpoint, EndpointSlice, service_name};
use crate::node::Node;
use crate::peer_index::PeerIndex;
use crate::policy::{PodProfile, Policy, pod_addresses};
use crate::service::Service;
use crate::table::{ShardId, Table};
use crate::wire::{Key, NamespaceLabels, RecordKind, encode};

/// The kinds that a publisher always needs. For pods, see [`Publisher::needs_pods`].
pub const PUBLISHED_KINDS: [&Kind; 5] = [NODE, SERVICE, ENDPOINT_SLICE, NAMESPACE, NETWORK_POLICY];

/// The reason that an object was ignored. The record of its previous version stays.
#[derive(Debug, thiserror::Error)]
pub enum InvalidObject {
    #[error(transparent)]
    Fields(#[from] serde_json::Error),
    #[error(transparent)]
    Selector(#[from] SelectorError),
}

/// The feed's source. Call [`update`](Self::update) for a batch of changes and then [`publish`](Self::publish). No
/// subscription may be polled in between.
#[derive(Default)]
pub struct Publisher {
    pub(crate) table: Table,
    peers: PeerIndex,
    /// The key of each EndpointSlice's record. It contains the name of the Service, which can change.
    slice_keys: BTreeMap<ObjectKey, Key>,
    /// The peer sets of each policy.
    policy_sets: BTreeMap<ObjectKey, Vec<Key>>,
    /// The shards of the peer sets that the policies of each namespace use, with the number of uses.
    imports: BTreeMap<String, BTreeMap<ShardId, usize>>,
    /// The namespaces that have gained or lost such a shard since the last batch.
    changed_imports: BTreeSet<ShardId>,
}

impl Publisher {
    /// Returns true while a policy refers to pods. The caller must then supply all pods before it publishes, and their
    /// changes afterwards. If this is false when it publishes, the publisher forgets the pods.
    pub fn needs_pods(&self) -> bool {
        self.peers.has_sets()
    }

    /// Applies the new state of an object, or its deletion if `object` is `None`.
    pub fn update(
        &mut self,
        kind: &Kind,
        key: ObjectKey,
        object: Option<Value>,
    ) -> Result<(), InvalidObject> {
        let (namespace, name) = &key;
        if kind == NODE {
            let node = object.map(core::Node::read).transpose()?;
            let value = node.map(|node| encode(&Node::from(node)));
            self.set_value(&Key::new(RecordKind::Node, "", name), value);
        } else if kind == SERVICE {
            let service = object.map(core::Service::read).transpose()?;
            let value = service.map(|service| encode(&Service::from(service)));
            self.set_value(&Key::new(RecordKind::Service, namespace, name), value);
        } else if kind == ENDPOINT_SLICE {
            self.update_slice(key, object.map(discovery::EndpointSlice::read).transpose()?);
        } else if kind == NAMESPACE {
            self.update_namespace(name, object.as_ref());
        } else if kind == NETWORK_POLICY {
            self.update_policy(key, object.as_ref())?;
        } else if kind == POD {
            self.update_pod(namespace, name, object.as_ref());
        }
        Ok(())
    }

    /// Makes the updates available to subscriptions. Returns false if they amount to no difference.
    pub fn publish(&mut self) -> bool {
        if !self.needs_pods() {
            self.peers.clear_pods();
        }
        self.table
            .publish(std::mem::take(&mut self.changed_imports))
    }

    /// Returns the shards that a node with pods in these namespaces needs, besides those of the cluster.
    pub(crate) fn shards_for(&self, namespaces: &BTreeSet<String>) -> BTreeSet<ShardId> {
        let mut shards = BTreeSet::new();
        for namespace in namespaces {
            let id = ShardId::namespace(namespace);
            shards.insert(self.table.shared_id(id));
            let imports = self.imports.get(namespace).into_iter();
            shards.extend(imports.flat_map(BTreeMap::keys).cloned());
        }
        shards
    }

    fn set_value(&mut self, key: &Key, value: Option<Bytes>) {
        match value {
            Some(value) => self.table.edit(key).set_value(value),
            None => self.table.delete(key),
        }
    }

    fn update_slice(
        &mut self,
        (namespace, name): ObjectKey,
        slice: Option<discovery::EndpointSlice>,
    ) {
        let service = slice.as_ref().and_then(service_name);
        let key = service.map(|service| {
            Key::new(RecordKind::EndpointSlice, &namespace, service).with_qualifier(&name)
        });
        let old_key = match &key {
            Some(key) => self.slice_keys.insert((namespace, name), key.clone()),
            None => self.slice_keys.remove(&(namespace, name)),
        };
        if let Some(old_key) = old_key.filter(|old_key| Some(old_key) != key.as_ref()) {
            self.table.delete(&old_key);
        }

        if let Some((key, slice)) = key.zip(slice) {
            let EndpointSlice { header, endpoints } = slice.into();
            let mut record = self.table.edit(&key);
            record.set_value(encode(&header));
            record.set_members(endpoints.into_iter().map(Endpoint::encode).collect());
        }
    }

    fn update_namespace(&mut self, name: &str, namespace: Option<&Value>) {
        let labels = namespace.map(meta::labels);
        let value = labels
            .clone()
            .map(|labels| encode(&NamespaceLabels { labels }));
        self.set_value(&Key::new(RecordKind::Namespace, name, ""), value);
        self.peers.set_namespace(&mut self.table, name, labels);
    }

    fn update_policy(
        &mut self,
        key: ObjectKey,
        policy: Option<&Value>,
    ) -> Result<(), SelectorError> {
        let (namespace, name) = &key;
        let spec = policy.map(|policy| &policy["spec"]);
        let parsed = spec.map(|spec| Policy::read(namespace, spec)).transpose()?;
        let value = spec.map(|spec| spec.to_string().into());
        self.set_value(&Key::new(RecordKind::Policy, namespace, name), value);

        // Acquire before releasing, so that a set that the policy keeps is not computed again.
        let mut set_keys = Vec::new();
        for set in parsed.iter().flat_map(Policy::peer_sets) {
            let set_key = set.key();
            self.add_import(namespace, &set_key);
            self.peers.acquire(&mut self.table, set);
            set_keys.push(set_key);
        }
        for set_key in self.policy_sets.remove(&key).unwrap_or_default() {
            self.remove_import(namespace, &set_key);
            self.peers.release(&mut self.table, &set_key);
        }
        if !set_keys.is_empty() {
            set_keys.shrink_to_fit();
            self.policy_sets.insert(key, set_keys);
        }
        Ok(())
    }

    fn add_import(&mut self, namespace: &str, set: &Key) {
        let shards = self.imports.entry(namespace.to_owned()).or_default();
        let uses = shards.entry(ShardId::of(set)).or_default();
        *uses += 1;
        if *uses == 1 {
            self.changed_imports.insert(ShardId::namespace(namespace));
        }
    }

    fn remove_import(&mut self, namespace: &str, set: &Key) {
        let Some(shards) = self.imports.get_mut(namespace) else {
            return;
        };
        let shard = ShardId::of(set);
        match shards.get_mut(&shard) {
            Some(uses) if *uses > 1 => *uses -= 1,
            _ => {
                shards.remove(&shard);
                self.changed_imports.insert(ShardId::namespace(namespace));
            }
        }
        if shards.is_empty() {
            self.imports.remove(namespace);
        }
    }

    fn update_pod(&mut self, namespace: &str, name: &str, pod: Option<&Value>) {
        let addresses = pod.map(pod_addresses).unwrap_or_default();
        let profile = pod
            .filter(|_| !addresses.is_empty())
            .and_then(PodProfile::read);
        if profile
            .as_ref()
            .is_some_and(|profile| self.peers.has_pod(name, profile, &addresses))
        {
            return;
        }

        self.peers.remove_pod(&mut self.table, namespace, name);
        if let Some(profile) = profile {
            self.peers
                .add_pod(&mut self.table, name, profile, addresses);
        }
    }
}
