//! What the pods of each node refer to, and the volumes that they mount.
//!
//! It follows this server's own replica, and takes in what has happened since the last question when it is asked the next: an
//! answer is as new as the replica, without lists and without waiting.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures_util::FutureExt;
use trireme_model::volumes::ephemeral_claim;
use trireme_model::{Value, kinds, meta};
use trireme_raft::Watch;
use trireme_state::{EventKind, RangeRequest};

use crate::storage::store::{Store, prefix_range};

/// What nodes read only where a pod of theirs refers to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Referred {
    Secret,
    ConfigMap,
    ServiceAccount,
    Claim,
    ResourceClaim,
}

/// One object, in the namespace of the pods that refer to it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reference {
    what: Referred,
    namespace: String,
    name: String,
}

pub(crate) struct Graph {
    store: Store,
    followed: Mutex<Option<(Watch, Known)>>,
}

#[derive(Default)]
pub(super) struct Known {
    pods: BTreeMap<Bytes, Pod>,
    /// How many pods of each node refer to something.
    uses: BTreeMap<Arc<Reference>, BTreeMap<Arc<str>, usize>>,
    volumes: BTreeMap<Bytes, Volume>,
}

struct Pod {
    node: Arc<str>,
    /// Shared with the other pods that refer to the same.
    refers: Vec<Arc<Reference>>,
}

struct Volume {
    /// Whose it is.
    claim: Reference,
    /// Namespaces and names of those that its driver is given.
    secrets: Vec<(String, String)>,
}

impl Graph {
    pub fn new(store: Store) -> Graph {
        Graph {
            store,
            followed: Mutex::new(None),
        }
    }

    /// Asks what is known now; false where it cannot be known. Needs a tokio runtime.
    pub(super) fn says(&self, ask: impl FnOnce(&Known) -> bool) -> bool {
        let mut followed = self.followed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((watch, known)) = followed.as_mut()
            && known.take_in(watch)
        {
            return ask(known);
        }
        let begun = self.begin().inspect_err(|error| {
            tracing::warn!(error, "what nodes may read is not known");
        });
        *followed = begun.ok();
        followed.as_ref().is_some_and(|(_, known)| ask(known))
    }

    /// Reads all there is, and begins to watch. Volumes and pods lie so near each other that one watch has both.
    fn begin(&self) -> Result<(Watch, Known), String> {
        let (start, _) = prefix_range(&kinds::PERSISTENT_VOLUME.prefix(None));
        let (_, end) = prefix_range(&kinds::POD.prefix(None));
        let request = RangeRequest {
            start: start.clone(),
            end: end.clone(),
            ..RangeRequest::default()
        };
        let all = self.store.range(&request);
        let all = all.map_err(|error| error.to_string())?;
        let mut known = Known::default();
        for kv in &all.kvs {
            known.put(&kv.key, &kv.value);
        }
        let watch = self.store.replica().watch(start, end, all.revision);
        Ok((watch.map_err(|error| error.to_string())?, known))
    }
}

impl Known {
    /// All that has happened; false where some of it is not to be had any more.
    fn take_in(&mut self, watch: &mut Watch) -> bool {
        // What is there comes without waiting.
        while let Some(next) = watch.next().now_or_never() {
            let Some(Ok(batch)) = next else {
                return false;
            };
            for event in &batch.events {
                match event.kind {
                    EventKind::Put => self.put(&event.kv.key, &event.kv.value),
                    EventKind::Delete => self.remove(&event.kv.key),
                }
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
        // What is no JSON refers to nothing.
        let object: Value = serde_json::from_slice(value).unwrap_or_default();
        if !is_pod {
            self.volumes
                .extend(volume(&object).map(|it| (key.clone(), it)));
            return;
        }
        let node = object["spec"]["nodeName"].as_str().unwrap_or_default();
        if node.is_empty() {
            return;
        }
        let node: Arc<str> = node.into();
        let mut refers = references(&object);
        refers.sort();
        refers.dedup();
        let refers = refers.into_iter().map(|reference| {
            let known = self.uses.get_key_value(&reference);
            let reference = known.map_or_else(|| Arc::new(reference), |(known, _)| known.clone());
            let users = self.uses.entry(reference.clone()).or_default();
            *users.entry(node.clone()).or_default() += 1;
            reference
        });
        let refers = refers.collect();
        self.pods.insert(key.clone(), Pod { node, refers });
    }

    fn remove(&mut self, key: &Bytes) {
        self.volumes.remove(key);
        let Some(pod) = self.pods.remove(key) else {
            return;
        };
        for reference in &pod.refers {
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

    /// A pod on the node refers to the object.
    pub fn refers(&self, node: &str, what: Referred, namespace: &str, name: &str) -> bool {
        let reference = Reference {
            what,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        self.is_used(node, &reference)
    }

    /// A pod on the node mounts the claim that has the volume.
    pub fn mounts(&self, node: &str, volume: &str) -> bool {
        let key = Bytes::from(kinds::PERSISTENT_VOLUME.key("", volume));
        let volume = self.volumes.get(&key);
        volume.is_some_and(|volume| self.is_used(node, &volume.claim))
    }

    /// A volume that a pod on the node mounts names the secret: its driver asks the node for it.
    pub fn opens(&self, node: &str, namespace: &str, name: &str) -> bool {
        self.volumes.values().any(|volume| {
            let mut secrets = volume.secrets.iter();
            secrets.any(|it| it.0 == namespace && it.1 == name) && self.is_used(node, &volume.claim)
        })
    }
}

fn text(value: &Value, field: &str) -> String {
    value[field].as_str().unwrap_or_default().to_owned()
}

fn items<'a>(value: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    value[field].as_array().into_iter().flatten()
}

/// `None` for one that nobody has claimed.
fn volume(volume: &Value) -> Option<Volume> {
    let spec = &volume["spec"];
    let claim = &spec["claimRef"];
    let secrets = [
        "nodeStageSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ];
    let secrets = secrets.iter().map(|field| &spec["csi"][*field]);
    let secrets = secrets.filter(|secret| secret.is_object());
    claim.is_object().then(|| Volume {
        claim: Reference {
            what: Referred::Claim,
            namespace: text(claim, "namespace"),
            name: text(claim, "name"),
        },
        secrets: secrets
            .map(|secret| (text(secret, "namespace"), text(secret, "name")))
            .collect(),
    })
}

/// Everything that a pod refers to.
fn references(pod: &Value) -> Vec<Reference> {
    let (namespace, spec) = (meta::namespace(pod), &pod["spec"]);
    let mut found = Vec::new();
    let mut add = |what, name: &Value| {
        if let Some(name) = name.as_str().filter(|name| !name.is_empty()) {
            found.push(Reference {
                what,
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
    add(Referred::ServiceAccount, &account.into());
    for secret in items(spec, "imagePullSecrets") {
        add(Referred::Secret, &secret["name"]);
    }
    for claim in items(spec, "resourceClaims").chain(items(&pod["status"], "resourceClaimStatuses"))
    {
        add(Referred::ResourceClaim, &claim["resourceClaimName"]);
    }
    add(
        Referred::ResourceClaim,
        &pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"],
    );
    for volume in items(spec, "volumes") {
        add(Referred::Secret, &volume["secret"]["secretName"]);
        add(
            Referred::Secret,
            &volume["csi"]["nodePublishSecretRef"]["name"],
        );
        add(Referred::ConfigMap, &volume["configMap"]["name"]);
        add(
            Referred::Claim,
            &volume["persistentVolumeClaim"]["claimName"],
        );
        if !volume["ephemeral"].is_null() {
            let own = volume["name"].as_str().unwrap_or_default();
            add(
                Referred::Claim,
                &ephemeral_claim(meta::name(pod), own).into(),
            );
        }
        for source in items(&volume["projected"], "sources") {
            add(Referred::Secret, &source["secret"]["name"]);
            add(Referred::ConfigMap, &source["configMap"]["name"]);
        }
    }
    let containers = ["containers", "initContainers", "ephemeralContainers"];
    for container in containers.iter().flat_map(|list| items(spec, list)) {
        for variable in items(container, "env") {
            let from = &variable["valueFrom"];
            add(Referred::Secret, &from["secretKeyRef"]["name"]);
            add(Referred::ConfigMap, &from["configMapKeyRef"]["name"]);
        }
        for from in items(container, "envFrom") {
            add(Referred::Secret, &from["secretRef"]["name"]);
            add(Referred::ConfigMap, &from["configMapRef"]["name"]);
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
    fn every_way_to_refer_counts() {
        let mut known = Known::default();
        let (key, value) = pod("p", "a");
        known.put(&key, &value);
        let refers = |what, name: &str| known.refers("a", what, "n", name);
        for name in ["pull", "s1", "s2", "s3", "s4", "s5"] {
            assert!(refers(Referred::Secret, name), "{name}");
            assert!(!refers(Referred::ConfigMap, name), "{name}");
        }
        for name in ["c1", "c2", "c3", "c4"] {
            assert!(refers(Referred::ConfigMap, name), "{name}");
        }
        for name in ["data", "p-scratch"] {
            assert!(refers(Referred::Claim, name), "{name}");
        }
        assert!(!refers(Referred::Claim, "scratch"));
        assert!(refers(Referred::ServiceAccount, "robot"));
        assert!(!refers(Referred::ServiceAccount, "default"));
        assert!(!refers(Referred::Secret, "other"));
        assert!(!known.refers("b", Referred::Secret, "n", "s1"));
        assert!(!known.refers("a", Referred::Secret, "m", "s1"));
    }

    #[test]
    fn a_node_sees_what_its_pods_use_as_long_as_they_are_there() {
        let mut known = Known::default();
        let pods = [("p", "a"), ("q", "a"), ("r", "b")].map(|(name, node)| pod(name, node));
        for (key, value) in &pods {
            known.put(key, value);
        }
        let secrets = json!({"name": "key", "namespace": "drivers"});
        let volume = json!({"metadata": {"name": "v"}, "spec": {
            "claimRef": {"namespace": "n", "name": "data"}, "csi": {"nodeStageSecretRef": secrets}}});
        let key = Bytes::from(kinds::PERSISTENT_VOLUME.key("", "v"));
        known.put(&key, volume.to_string().as_bytes());
        let sees = |known: &Known, node: &str| {
            [
                known.refers(node, Referred::Secret, "n", "s1"),
                known.mounts(node, "v"),
                known.opens(node, "drivers", "key"),
            ]
        };
        assert_eq!(sees(&known, "a"), [true; 3]);
        assert_eq!(sees(&known, "c"), [false; 3]);
        known.remove(&pods[0].0);
        assert_eq!(sees(&known, "a"), [true; 3]);
        known.remove(&pods[1].0);
        assert_eq!(sees(&known, "a"), [false; 3]);
        assert_eq!(sees(&known, "b"), [true; 3]);
        // It goes on elsewhere.
        let (key, value) = pod("r", "c");
        known.put(&key, &value);
        assert_eq!(sees(&known, "b"), [false; 3]);
        known.remove(&key);
        assert!(known.uses.is_empty() && known.pods.is_empty());
    }
}
