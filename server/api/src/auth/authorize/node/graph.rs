//! An index that tells the Node authorizer which objects each node may read. It records the objects that each node's
//! pods reference and the volumes that those pods mount. Kubernetes calls this index the graph.
//!
//! The index watches this server's local replica of the store, and applies pending watch events at the start of each
//! query. Results are therefore as fresh as the replica. Loading the index and applying a long backlog are too
//! expensive for the async runtime, so a query on the runtime fails closed and the request repeats it on the executor.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, TryLockError};
use std::task::Poll;

use bytes::Bytes;
use trireme_model::meta::Skip;
use trireme_model::status::Status;
use trireme_model::volumes::ephemeral_claim;
use trireme_model::{Value, kinds, meta};
use trireme_raft::Watch;
use trireme_state::EventKind;
use trireme_state::RangeError;
use trireme_sync::lock;

use crate::request::offload;
use crate::storage::store::{Store, event_bytes, prefix_range};

/// Minimum cost of a watch batch, in bytes. A batch may have needed a read from the store, however small its events
/// are. This limits a query on the async runtime to 32 batches.
const MIN_BATCH_COST_BYTES: usize = offload::MIN_READ_BYTES / 32;

/// The large parts of a pod that reference no object.
const UNUSED_FIELDS: Skip<'static> = Skip(&[
    (
        "metadata",
        Skip(&[
            ("annotations", Skip::FIELD),
            ("labels", Skip::FIELD),
            ("managedFields", Skip::FIELD),
        ]),
    ),
    (
        "status",
        Skip(&[
            ("conditions", Skip::FIELD),
            ("containerStatuses", Skip::FIELD),
            ("initContainerStatuses", Skip::FIELD),
        ]),
    ),
]);

/// The kinds that a node may read only if one of its pods references the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReferenceKind {
    Secret,
    ConfigMap,
    ServiceAccount,
    Claim,
    ResourceClaim,
}

/// Identifies an object that a pod references, such as a Secret or ConfigMap. The object is in the pod's namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reference {
    kind: ReferenceKind,
    namespace: String,
    name: String,
}

pub(crate) struct Graph {
    store: Store,
    state: Mutex<Option<(Watch, Index)>>,
}

#[derive(Default)]
pub(super) struct Index {
    pods: BTreeMap<Bytes, Pod>,
    /// For each referenced object, the number of referencing pods per node.
    uses: BTreeMap<Arc<Reference>, BTreeMap<Arc<str>, usize>>,
    volumes: BTreeMap<Bytes, Volume>,
}

struct Pod {
    node: Arc<str>,
    /// The pod's references, shared with other pods that reference the same objects.
    references: Vec<Arc<Reference>>,
}

struct Volume {
    /// The PVC to which the volume is bound.
    claim: Reference,
    /// The namespace and name of each Secret passed to the CSI driver.
    secrets: Vec<(String, String)>,
}

impl Graph {
    pub fn new(store: Store) -> Graph {
        Graph {
            store,
            state: Mutex::new(None),
        }
    }

    /// Evaluates `predicate` on the index of which nodes' pods reference which objects, after bringing the index up to
    /// date with the store. Returns false if the index cannot be loaded. On the async runtime, also returns false if
    /// the index is locked, not loaded or far behind.
    pub(super) fn query(&self, predicate: impl FnOnce(&Index) -> bool) -> bool {
        if offload::can_leave_runtime() {
            let mut state = match self.state.try_lock() {
                Ok(state) => state,
                Err(TryLockError::Poisoned(error)) => error.into_inner(),
                Err(TryLockError::WouldBlock) => return false,
            };
            let Some((watch, index)) = state.as_mut() else {
                return false;
            };
            return index.apply_pending(watch, offload::MIN_READ_BYTES) && predicate(index);
        }
        let mut state = lock(&self.state);
        if let Some((watch, index)) = state.as_mut()
            && index.apply_pending(watch, usize::MAX)
        {
            return predicate(index);
        }
        let loaded = self.load().inspect_err(|error| {
            tracing::warn!(
                error = error.to_string(),
                "failed to load the node authorizer graph"
            );
        });
        *state = loaded.ok();
        state.as_ref().is_some_and(|(_, index)| predicate(index))
    }

    /// Lists all pods and PersistentVolumes and starts a watch. The storage keys of the two kinds sort close to each
    /// other, so a single watch on one key range covers both kinds.
    fn load(&self) -> Result<(Watch, Index), LoadError> {
        let (start, _) = prefix_range(&kinds::PERSISTENT_VOLUME.prefix(None));
        let (_, end) = prefix_range(&kinds::POD.prefix(None));
        let mut index = Index::default();
        let revision = self.store.scan((start.clone(), end.clone()), |kv| {
            index.put(&kv.key, &kv.value);
            Ok(())
        })?;
        let watch = self.store.replica().watch(start, end, revision)?;
        Ok((watch, index))
    }
}

/// The reason that the index cannot be loaded from the store.
#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    List(#[from] Status),
    #[error(transparent)]
    Watch(#[from] RangeError),
}

impl Index {
    /// Applies pending watch events until their size reaches `max_bytes`. Returns false if the index may be stale,
    /// because that limit was reached or the watch has ended.
    fn apply_pending(&mut self, watch: &mut Watch, max_bytes: usize) -> bool {
        let mut bytes = 0;
        while let Poll::Ready(next) = watch.try_next() {
            let Some(Ok(batch)) = next else {
                return false;
            };
            for event in &batch.events {
                match event.kind {
                    EventKind::Put => self.put(&event.kv.key, &event.kv.value),
                    EventKind::Delete => self.remove(&event.kv.key),
                }
            }
            bytes += event_bytes(&batch.events).max(MIN_BATCH_COST_BYTES);
            if bytes >= max_bytes {
                return false;
            }
        }
        true
    }

    fn put(&mut self, key: &Bytes, value: &[u8]) {
        let is_pod = key.starts_with(kinds::POD.prefix(None).as_bytes());
        if !is_pod && !key.starts_with(kinds::PERSISTENT_VOLUME.prefix(None).as_bytes()) {
            return;
        }
        self.remove(key);

        // An unparsable object has no references.
        let object = meta::read_without(value, UNUSED_FIELDS).unwrap_or_default();
        if !is_pod {
            self.volumes
                .extend(volume(&object).map(|references| (key.clone(), references)));
            return;
        }

        let node = object["spec"]["nodeName"].as_str().unwrap_or_default();
        if node.is_empty() {
            return;
        }
        let node: Arc<str> = node.into();
        let mut pod_references = references(&object);
        pod_references.sort();
        pod_references.dedup();

        let pod_references = pod_references.into_iter().map(|reference| {
            let existing = self.uses.get_key_value(&reference);
            let reference =
                existing.map_or_else(|| Arc::new(reference), |(existing, _)| existing.clone());
            let users = self.uses.entry(reference.clone()).or_default();
            *users.entry(node.clone()).or_default() += 1;
            reference
        });
        let pod_references = pod_references.collect();
        self.pods.insert(
            key.clone(),
            Pod {
                node,
                references: pod_references,
            },
        );
    }

    fn remove(&mut self, key: &Bytes) {
        self.volumes.remove(key);
        let Some(pod) = self.pods.remove(key) else {
            return;
        };
        for reference in &pod.references {
            let Some(users) = self.uses.get_mut(reference) else {
                continue;
            };
            if let Some(count) = users.get_mut(&pod.node) {
                *count -= 1;
                if *count == 0 {
                    users.remove(&pod.node);
                }
            }
            if users.is_empty() {
                self.uses.remove(reference);
            }
        }
    }

    fn is_used(&self, node: &str, reference: &Reference) -> bool {
        let users = self.uses.get(reference);
        users.is_some_and(|users| users.contains_key(node))
    }

    /// Returns true if a pod on the node references the object.
    pub fn is_referenced(
        &self,
        node: &str,
        kind: ReferenceKind,
        namespace: &str,
        name: &str,
    ) -> bool {
        let reference = Reference {
            kind,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        self.is_used(node, &reference)
    }

    /// Returns true if a pod on the node mounts the PVC bound to the volume.
    pub fn mounts(&self, node: &str, volume: &str) -> bool {
        let key = Bytes::from(kinds::PERSISTENT_VOLUME.key("", volume));
        let volume = self.volumes.get(&key);
        volume.is_some_and(|volume| self.is_used(node, &volume.claim))
    }

    /// Returns true if a volume mounted on the node references the Secret. The node must read such a Secret in order to
    /// pass it to the CSI driver.
    pub fn is_volume_secret(&self, node: &str, namespace: &str, name: &str) -> bool {
        self.volumes.values().any(|volume| {
            let mut secrets = volume.secrets.iter();
            secrets.any(|secret| secret.0 == namespace && secret.1 == name)
                && self.is_used(node, &volume.claim)
        })
    }
}

fn text(value: &Value, field: &str) -> String {
    value[field].as_str().unwrap_or_default().to_owned()
}

fn items<'a>(value: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    value[field].as_array().into_iter().flatten()
}

/// Parses a PersistentVolume. Returns `None` if it is unclaimed.
fn volume(volume: &Value) -> Option<Volume> {
    let spec = &volume["spec"];
    let claim = &spec["claimRef"];
    let secrets = [
        "nodeStageSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ];
    let secrets = secrets.iter().map(|field| &spec["csi"][*field]);
    let secrets = secrets.chain([&spec["iscsi"]["secretRef"]]);
    let secrets = secrets.filter(|secret| secret.is_object());
    // An iSCSI volume's Secret is in the claim's namespace by default.
    let namespace = |secret| match text(secret, "namespace") {
        namespace if namespace.is_empty() => text(claim, "namespace"),
        namespace => namespace,
    };
    claim.is_object().then(|| Volume {
        claim: Reference {
            kind: ReferenceKind::Claim,
            namespace: text(claim, "namespace"),
            name: text(claim, "name"),
        },
        secrets: secrets
            .map(|secret| (namespace(secret), text(secret, "name")))
            .collect(),
    })
}

/// Returns all objects that a pod references.
fn references(pod: &Value) -> Vec<Reference> {
    let namespace = meta::namespace(pod);
    let spec = &pod["spec"];
    let mut found = Vec::new();
    let mut add = |kind, name: &Value| {
        if let Some(name) = name.as_str().filter(|name| !name.is_empty()) {
            found.push(Reference {
                kind,
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            });
        }
    };

    let account = spec["serviceAccountName"].as_str().unwrap_or_default();
    let account = if account.is_empty() {
        "default"
    } else {
        account
    };
    add(ReferenceKind::ServiceAccount, &account.into());
    for secret in items(spec, "imagePullSecrets") {
        add(ReferenceKind::Secret, &secret["name"]);
    }

    for claim in items(spec, "resourceClaims").chain(items(&pod["status"], "resourceClaimStatuses"))
    {
        add(ReferenceKind::ResourceClaim, &claim["resourceClaimName"]);
    }
    add(
        ReferenceKind::ResourceClaim,
        &pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"],
    );
    for volume in items(spec, "volumes") {
        add(ReferenceKind::Secret, &volume["secret"]["secretName"]);
        add(
            ReferenceKind::Secret,
            &volume["csi"]["nodePublishSecretRef"]["name"],
        );
        add(ReferenceKind::Secret, &volume["iscsi"]["secretRef"]["name"]);
        add(ReferenceKind::ConfigMap, &volume["configMap"]["name"]);
        add(
            ReferenceKind::Claim,
            &volume["persistentVolumeClaim"]["claimName"],
        );
        if !volume["ephemeral"].is_null() {
            let own = volume["name"].as_str().unwrap_or_default();
            add(
                ReferenceKind::Claim,
                &ephemeral_claim(meta::name(pod), own).into(),
            );
        }
        for source in items(&volume["projected"], "sources") {
            add(ReferenceKind::Secret, &source["secret"]["name"]);
            add(ReferenceKind::ConfigMap, &source["configMap"]["name"]);
        }
    }

    let containers = ["containers", "initContainers", "ephemeralContainers"];
    for container in containers.iter().flat_map(|list| items(spec, list)) {
        for variable in items(container, "env") {
            let from = &variable["valueFrom"];
            add(ReferenceKind::Secret, &from["secretKeyRef"]["name"]);
            add(ReferenceKind::ConfigMap, &from["configMapKeyRef"]["name"]);
        }
        for from in items(container, "envFrom") {
            add(ReferenceKind::Secret, &from["secretRef"]["name"]);
            add(ReferenceKind::ConfigMap, &from["configMapRef"]["name"]);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, node: &str) -> (Bytes, Vec<u8>) {
        let pod = json!({"metadata": {"name": name, "namespace": "n"}, "spec": {
            "nodeName": node, "serviceAccountName": "robot",
            "imagePullSecrets": [{"name": "pull"}],
            "volumes": [{"secret": {"secretName": "s1"}}, {"configMap": {"name": "c1"}},
                {"projected": {"sources": [{"secret": {"name": "s2"}}, {"configMap": {"name": "c2"}}]}},
                {"csi": {"driver": "d", "nodePublishSecretRef": {"name": "s5"}}},
                {"persistentVolumeClaim": {"claimName": "data"}}, {"name": "scratch", "ephemeral": {}}],
            "initContainers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "s3"}}}]}],
            "containers": [{"envFrom": [{"configMapRef": {"name": "c3"}}, {"secretRef": {"name": "s4"}}],
                "env": [{"valueFrom": {"configMapKeyRef": {"name": "c4"}}}]}]}});
        (
            kinds::POD.key("n", name).into(),
            pod.to_string().into_bytes(),
        )
    }

    #[test]
    fn all_reference_types_are_indexed() {
        let mut index = Index::default();
        let (key, value) = pod("p", "a");
        index.put(&key, &value);
        let is_used = |kind, name: &str| index.is_referenced("a", kind, "n", name);
        for name in ["pull", "s1", "s2", "s3", "s4", "s5"] {
            assert!(is_used(ReferenceKind::Secret, name), "{name}");
            assert!(!is_used(ReferenceKind::ConfigMap, name), "{name}");
        }
        for name in ["c1", "c2", "c3", "c4"] {
            assert!(is_used(ReferenceKind::ConfigMap, name), "{name}");
        }
        for name in ["data", "p-scratch"] {
            assert!(is_used(ReferenceKind::Claim, name), "{name}");
        }
        assert!(!is_used(ReferenceKind::Claim, "scratch"));
        assert!(is_used(ReferenceKind::ServiceAccount, "robot"));
        assert!(!is_used(ReferenceKind::ServiceAccount, "default"));
        assert!(!is_used(ReferenceKind::Secret, "other"));
        assert!(!index.is_referenced("b", ReferenceKind::Secret, "n", "s1"));
        assert!(!index.is_referenced("a", ReferenceKind::Secret, "m", "s1"));
    }

    #[test]
    fn node_access_ends_with_last_referencing_pod() {
        let mut index = Index::default();
        let pods = [("p", "a"), ("q", "a"), ("r", "b")].map(|(name, node)| pod(name, node));
        for (key, value) in &pods {
            index.put(key, value);
        }

        let secrets = json!({"name": "key", "namespace": "drivers"});
        let volume = json!({"metadata": {"name": "v"}, "spec": {
            "claimRef": {"namespace": "n", "name": "data"}, "csi": {"nodeStageSecretRef": secrets}}});
        let key = Bytes::from(kinds::PERSISTENT_VOLUME.key("", "v"));
        index.put(&key, volume.to_string().as_bytes());

        let sees = |index: &Index, node: &str| {
            [
                index.is_referenced(node, ReferenceKind::Secret, "n", "s1"),
                index.mounts(node, "v"),
                index.is_volume_secret(node, "drivers", "key"),
            ]
        };
        assert_eq!(sees(&index, "a"), [true; 3]);
        assert_eq!(sees(&index, "c"), [false; 3]);
        index.remove(&pods[0].0);
        assert_eq!(sees(&index, "a"), [true; 3]);
        index.remove(&pods[1].0);
        assert_eq!(sees(&index, "a"), [false; 3]);
        assert_eq!(sees(&index, "b"), [true; 3]);

        // Store pod `r` again with node `c`. Its previous node, `b`, must lose access to the objects that the pod
        // references.
        let (key, value) = pod("r", "c");
        index.put(&key, &value);
        assert_eq!(sees(&index, "b"), [false; 3]);
        index.remove(&key);
        assert!(index.uses.is_empty() && index.pods.is_empty());
    }
}
