//! Watch-based cache of the ConfigMaps and Secrets that this node's pods reference. An object is watched while at least
//! one pod references it.

use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use trireme_client::{Change, Client, Informer, InformerOptions};
use trireme_model::kinds;
use trireme_sync::lock;

/// Capacity of the channel that reports changed ConfigMaps and Secrets. The watch tasks block while the channel is
/// full.
const CHANGE_CHANNEL_CAPACITY: usize = 256;
/// Time to wait for a watch's initial list before falling back to a direct GET.
const INITIAL_LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// A failure to read a ConfigMap or Secret from the API server.
#[derive(Debug, thiserror::Error)]
#[error("failed to read {} {name:?}: {cause}", kind.title())]
pub(crate) struct ObjectReadError {
    kind: ReferenceKind,
    name: String,
    cause: trireme_client::Error,
}

/// The kind of a referenced object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReferenceKind {
    ConfigMap,
    Secret,
}

impl ReferenceKind {
    /// Returns the kind's name as used in messages.
    pub fn title(self) -> &'static str {
        match self {
            ReferenceKind::ConfigMap => "configmap",
            ReferenceKind::Secret => "secret",
        }
    }

    fn kind(self) -> &'static kinds::Kind {
        match self {
            ReferenceKind::ConfigMap => kinds::CONFIG_MAP,
            ReferenceKind::Secret => kinds::SECRET,
        }
    }
}

/// Identifies a ConfigMap or Secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reference {
    pub kind: ReferenceKind,
    pub namespace: String,
    pub name: String,
}

/// The cached state of an object: `None` until the initial list completes, and `Some(None)` if the object does not
/// exist.
type CachedObject = Option<Option<Arc<Value>>>;

struct Entry {
    users: BTreeSet<String>,
    state: watch::Receiver<CachedObject>,
    task: JoinHandle<()>,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Cache of referenced ConfigMaps and Secrets.
pub(crate) struct ObjectCache {
    client: Client,
    entries: Mutex<BTreeMap<Reference, Entry>>,
    changes: mpsc::Sender<Reference>,
}

impl ObjectCache {
    /// Creates an empty cache. Also returns a channel that receives the identity of each watched ConfigMap or Secret
    /// that changes.
    pub fn new(client: Client) -> (Self, mpsc::Receiver<Reference>) {
        let (changes, receiver) = mpsc::channel(CHANGE_CHANNEL_CAPACITY);
        let references = ObjectCache {
            client,
            entries: Mutex::new(BTreeMap::new()),
            changes,
        };
        (references, receiver)
    }

    /// Replaces the set of objects that a pod references. Pass an empty set when the pod is deleted.
    pub fn set_references(&self, uid: &str, referenced: &BTreeSet<Reference>) {
        let mut entries = lock(&self.entries);
        entries.retain(|reference, entry| {
            if !referenced.contains(reference) {
                entry.users.remove(uid);
            }
            !entry.users.is_empty()
        });
        for reference in referenced {
            let entry = entries
                .entry(reference.clone())
                .or_insert_with(|| self.start_watch(reference));
            entry.users.insert(uid.to_owned());
        }
    }

    /// Returns the UIDs of the pods that reference an object.
    pub fn referencing_pods(&self, reference: &Reference) -> Vec<String> {
        lock(&self.entries)
            .get(reference)
            .map(|entry| entry.users.iter().cloned().collect())
            .unwrap_or_default()
    }

    fn start_watch(&self, reference: &Reference) -> Entry {
        let (sender, state) = watch::channel(None);
        let options = InformerOptions {
            namespace: Some(reference.namespace.clone()),
            field_selector: format!("metadata.name={}", reference.name),
            ..InformerOptions::default()
        };
        let client = self.client.clone();
        let changes = self.changes.clone();
        let reference = reference.clone();
        let task = tokio::spawn(async move {
            let (_informer, mut receiver) = Informer::start(client, reference.kind.kind(), options);
            while let Some(change) = receiver.recv().await {
                let new: CachedObject = match change {
                    Change::Upsert(object) => Some(Some(Arc::new(object))),
                    Change::Delete(_) => Some(None),
                    // The initial list completed without the object, so it does not exist.
                    Change::Progress { .. } if sender.borrow().is_none() => Some(None),
                    Change::Progress { .. } => continue,
                };
                sender.send_replace(new);
                if changes.send(reference.clone()).await.is_err() {
                    return;
                }
            }
        });
        Entry {
            users: BTreeSet::new(),
            state,
            task,
        }
    }

    /// Returns the object, `None` if it does not exist, or an error if it cannot be read.
    pub async fn get(&self, reference: &Reference) -> Result<Option<Arc<Value>>, ObjectReadError> {
        let state = lock(&self.entries)
            .get(reference)
            .map(|entry| entry.state.clone());
        let mut cached: CachedObject = None;
        if let Some(mut state) = state {
            let listed =
                tokio::time::timeout(INITIAL_LIST_TIMEOUT, state.wait_for(Option::is_some)).await;
            cached = listed.ok().and_then(|state| state.ok()?.clone());
        }
        // The watch may lag behind. If the object is not in the cache, ask the API server before reporting the object
        // as missing.
        if let Some(Some(object)) = cached {
            return Ok(Some(object));
        }
        let result = self
            .client
            .get(reference.kind.kind(), &reference.namespace, &reference.name)
            .await;
        match result {
            Ok(object) => Ok(Some(Arc::new(object))),
            Err(error) if error.is_not_found() => Ok(None),
            Err(cause) => Err(ObjectReadError {
                kind: reference.kind,
                name: reference.name.clone(),
                cause,
            }),
        }
    }
}

/// Returns all ConfigMaps and Secrets that a pod references.
pub(crate) fn references(pod: &Pod) -> BTreeSet<Reference> {
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    let mut found = BTreeSet::new();
    let mut add = |kind, name: &str| {
        if !name.is_empty() {
            found.insert(Reference {
                kind,
                namespace: namespace.clone(),
                name: name.to_owned(),
            });
        }
    };
    let Some(spec) = &pod.spec else { return found };
    for secret in spec.image_pull_secrets.iter().flatten() {
        add(ReferenceKind::Secret, &secret.name);
    }

    let containers: Vec<Container> = trireme_node_lifecycle::containers(pod)
        .into_iter()
        .map(|found| found.container)
        .collect();
    for container in &containers {
        for source in container.env_from.iter().flatten() {
            if let Some(one) = &source.config_map_ref {
                add(ReferenceKind::ConfigMap, &one.name);
            }
            if let Some(one) = &source.secret_ref {
                add(ReferenceKind::Secret, &one.name);
            }
        }
        for variable in container.env.iter().flatten() {
            let Some(source) = &variable.value_from else {
                continue;
            };
            if let Some(one) = &source.config_map_key_ref {
                add(ReferenceKind::ConfigMap, &one.name);
            }
            if let Some(one) = &source.secret_key_ref {
                add(ReferenceKind::Secret, &one.name);
            }
        }
    }

    for volume in spec.volumes.iter().flatten() {
        volume_references(volume, &mut add);
    }
    found
}

fn volume_references(volume: &Volume, add: &mut impl FnMut(ReferenceKind, &str)) {
    if let Some(source) = &volume.config_map {
        add(ReferenceKind::ConfigMap, &source.name);
    }
    if let Some(source) = &volume.secret {
        add(
            ReferenceKind::Secret,
            source.secret_name.as_deref().unwrap_or_default(),
        );
    }
    let projected = volume
        .projected
        .iter()
        .flat_map(|p| p.sources.iter().flatten());
    for source in projected {
        if let Some(one) = &source.config_map {
            add(ReferenceKind::ConfigMap, &one.name);
        }
        if let Some(one) = &source.secret {
            add(ReferenceKind::Secret, &one.name);
        }
    }
}

/// Returns the decoded entries of a ConfigMap or Secret, as a map from key to bytes. Includes a ConfigMap's
/// `binaryData`.
pub(crate) fn content(kind: ReferenceKind, object: &Value) -> BTreeMap<String, Vec<u8>> {
    let mut found = data(kind, object);
    if kind == ReferenceKind::ConfigMap {
        found.extend(entries(object, "binaryData", decode));
    }
    found
}

/// Returns the entries that can be used as environment variables: all except a ConfigMap's `binaryData`.
pub(crate) fn data(kind: ReferenceKind, object: &Value) -> BTreeMap<String, Vec<u8>> {
    let read = match kind {
        ReferenceKind::ConfigMap => |value: &str| value.as_bytes().to_vec(),
        ReferenceKind::Secret => decode,
    };
    entries(object, "data", read)
}

fn entries(object: &Value, field: &str, read: fn(&str) -> Vec<u8>) -> BTreeMap<String, Vec<u8>> {
    let map = object.get(field).and_then(Value::as_object);
    map.into_iter()
        .flatten()
        .map(|(key, value)| (key.clone(), read(value.as_str().unwrap_or_default())))
        .collect()
}

fn decode(text: &str) -> Vec<u8> {
    use base64::Engine;
    base64::engine::general_purpose::STANDARD
        .decode(text)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn finds_all_pod_references() {
        let pod = serde_json::from_value(json!({
            "metadata": {"namespace": "n"},
            "spec": {
                "imagePullSecrets": [{"name": "pull"}],
                "containers": [{"name": "a",
                    "envFrom": [{"configMapRef": {"name": "c1"}}, {"secretRef": {"name": "s1"}}],
                    "env": [{"name": "X", "valueFrom": {"configMapKeyRef": {"name": "c2", "key": "k"}}},
                            {"name": "Y", "valueFrom": {"secretKeyRef": {"name": "s2", "key": "k"}}}]}],
                "volumes": [
                    {"name": "v1", "configMap": {"name": "c3"}},
                    {"name": "v2", "secret": {"secretName": "s3"}},
                    {"name": "v3", "projected": {"sources": [
                        {"configMap": {"name": "c4"}}, {"secret": {"name": "s4"}}]}}
                ]
            }
        }))
        .unwrap();
        let names: Vec<String> = references(&pod).into_iter().map(|r| r.name).collect();
        assert_eq!(
            names,
            ["c1", "c2", "c3", "c4", "pull", "s1", "s2", "s3", "s4"]
        );
    }

    #[test]
    fn contents_are_decoded() {
        let secret = json!({"data": {"a": "aGk="}});
        assert_eq!(content(ReferenceKind::Secret, &secret)["a"], b"hi");
        let map = json!({"data": {"a": "x"}, "binaryData": {"b": "AP8="}});
        assert_eq!(content(ReferenceKind::ConfigMap, &map)["b"], [0, 255]);
        assert_eq!(content(ReferenceKind::ConfigMap, &map)["a"], b"x");
        // `binaryData` is excluded from environment variables, because a NUL byte in a variable would prevent the
        // container from starting.
        let variables = data(ReferenceKind::ConfigMap, &map);
        assert_eq!(variables.into_keys().collect::<Vec<_>>(), ["a"]);
    }
}
