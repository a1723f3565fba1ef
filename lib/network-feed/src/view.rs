//! A node's copy of the feed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::endpoints::SliceHeader;
use crate::mirror::Mirror;
use crate::node::Node;
use crate::node_names::NodeNames;
use crate::policy::{Member, PeerSet, Policy};
use crate::service::Service;
use crate::shared_map::SharedMap;
use crate::slices::Slices;
use crate::wire::{
    Digest, Digests, Key, NamespaceLabels, RecordDifference, RecordKind, ShardDifference,
};
use crate::{Labels, ObjectKey};

/// The nodes by name.
pub type Nodes = BTreeMap<String, Arc<Node>>;

/// All Services and EndpointSlices. In a clone that is kept, an unchanged object keeps its `Arc`, and a changed one does not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Services {
    pub services: SharedMap<ObjectKey, Arc<Service>>,
    /// The EndpointSlices by the namespace and name of their Service.
    pub slices: SharedMap<ObjectKey, Arc<Slices>>,
}

/// The NetworkPolicies of the subscribed namespaces, and the pods that they refer to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policies {
    pub policies: BTreeMap<ObjectKey, Arc<Policy>>,
    pub namespace_labels: BTreeMap<String, Labels>,
    members: BTreeMap<Key, Arc<BTreeSet<Member>>>,
}

impl Policies {
    /// Returns the members of one of a policy's [peer sets](Policy::peer_sets).
    pub fn members(&self, set: &PeerSet) -> impl Iterator<Item = Member> + use<'_> {
        let members = self.members.get(&set.key()).into_iter();
        members.flat_map(|members| members.iter().copied())
    }
}

/// The parts of a [`View`] that an update has changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changed {
    pub nodes: bool,
    pub services: bool,
    pub policies: bool,
    /// The new [trigger times](SliceHeader::trigger_time) of EndpointSlices.
    pub trigger_times: Vec<String>,
}

/// The reason that an update could not be applied. The view is then unusable, and the node must start with an empty one.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("failed to decode an update of the network feed: {0}")]
    Undecodable(#[from] prost::DecodeError),
    #[error("the network feed has an invalid record for {namespace}/{name}")]
    InvalidRecord { namespace: String, name: String },
    #[error("the digest of the network feed differs from that of the server")]
    Diverged,
}

#[derive(Default)]
pub struct View {
    pub nodes: Nodes,
    pub services: Services,
    pub policies: Policies,
    mirror: Mirror,
    node_names: NodeNames,
}

impl View {
    /// Returns the digests with which to start a subscription.
    pub fn digests(&self) -> Digests {
        self.mirror.digests()
    }

    /// Applies one [`Update`](crate::Update), and verifies the result.
    pub fn apply(&mut self, mut payload: Bytes, digest: Digest) -> Result<Changed, ApplyError> {
        let mut changed = Changed::default();
        while !payload.is_empty() {
            let shard = ShardDifference::decode_length_delimited(&mut payload)?;
            for record in self.mirror.apply(shard) {
                let key = Key::decode(&*record.key)?;
                if self
                    .apply_record(key.clone(), &record, &mut changed)
                    .is_none()
                {
                    let Key {
                        namespace, name, ..
                    } = key;
                    return Err(ApplyError::InvalidRecord { namespace, name });
                }
            }
        }

        if self.mirror.digest() != digest {
            return Err(ApplyError::Diverged);
        }
        Ok(changed)
    }

    /// Returns `None` if the record cannot be decoded.
    fn apply_record(
        &mut self,
        key: Key,
        record: &RecordDifference,
        changed: &mut Changed,
    ) -> Option<()> {
        match key.kind() {
            RecordKind::Node => {
                changed.nodes = true;
                let decode = |value: &[u8]| Node::decode(value).ok().map(Arc::new);
                apply_value(&mut self.nodes, key.name, record, decode)
            }
            RecordKind::Service => {
                changed.services = true;
                let services = self.services.services.make_mut();
                let decode = |value: &[u8]| Service::decode_compact(value).map(Arc::new);
                apply_value(services, (key.namespace, key.name), record, decode)
            }
            RecordKind::EndpointSlice => {
                changed.services = true;
                self.services.apply_slice(
                    key,
                    record,
                    &mut self.node_names,
                    &mut changed.trigger_times,
                )
            }
            RecordKind::Namespace => {
                changed.policies = true;
                let decode = |value: &[u8]| Some(NamespaceLabels::decode(value).ok()?.labels);
                apply_value(
                    &mut self.policies.namespace_labels,
                    key.namespace,
                    record,
                    decode,
                )
            }
            RecordKind::Policy => {
                changed.policies = true;
                let policy_key = (key.namespace.clone(), key.name);
                let decode = |value: &[u8]| {
                    let spec = serde_json::from_slice(value).ok()?;
                    Policy::read(&key.namespace, &spec).ok().map(Arc::new)
                };
                apply_value(&mut self.policies.policies, policy_key, record, decode)
            }
            RecordKind::SelectedPods | RecordKind::NamedPort => {
                changed.policies = true;
                self.policies.apply_peer_set(key, record)
            }
            RecordKind::Unknown => Some(()),
        }
    }
}

impl Services {
    fn apply_slice(
        &mut self,
        key: Key,
        record: &RecordDifference,
        node_names: &mut NodeNames,
        trigger_times: &mut Vec<String>,
    ) -> Option<()> {
        let service = (key.namespace, key.name);
        let by_service = self.slices.make_mut();
        let slices = Arc::make_mut(by_service.entry(service.clone()).or_default());
        if record.is_deleted {
            slices.remove(&key.qualifier);
            if slices.is_empty() {
                by_service.remove(&service);
            }
            return Some(());
        }

        let slice = slices.edit(key.qualifier);
        if let Some(value) = &record.value {
            let header = SliceHeader::decode_compact(value)?;
            if header.trigger_time != slice.header.trigger_time {
                trigger_times.extend(header.trigger_time.clone());
            }
            slice.header = header;
        }
        slice.apply_members(record, node_names)
    }
}

impl Policies {
    fn apply_peer_set(&mut self, key: Key, record: &RecordDifference) -> Option<()> {
        if record.is_deleted {
            self.members.remove(&key);
            return Some(());
        }
        let members = Arc::make_mut(self.members.entry(key).or_default());
        apply_members(members, record)
    }
}

fn apply_value<K: Ord, V>(
    values: &mut BTreeMap<K, V>,
    key: K,
    record: &RecordDifference,
    decode: impl FnOnce(&[u8]) -> Option<V>,
) -> Option<()> {
    if record.is_deleted {
        values.remove(&key);
    } else if let Some(value) = &record.value {
        values.insert(key, decode(value)?);
    }
    Some(())
}

/// Removes before it adds. If a member changes only in a field of a later release, it is then kept.
fn apply_members(members: &mut BTreeSet<Member>, record: &RecordDifference) -> Option<()> {
    for removed in &record.removed {
        members.remove(&Member::decode(removed)?);
    }
    for added in &record.added {
        members.insert(Member::decode(added)?);
    }
    Some(())
}
