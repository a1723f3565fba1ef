//! Adds the projected `kube-api-access` volume to pods. The volume holds an automatically renewed service account
//! token, the cluster's CA certificate and the name of the pod's namespace.

use rand::{Rng, RngExt};
use serde_json::json;
use trireme_model::Value;

use crate::admission::review::seeded_rng;

/// The path at which client libraries expect the credentials.
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUME_PREFIX: &str = "kube-api-access-";
/// Token lifetime: an hour and a few seconds, as in Kubernetes.
pub(crate) const TOKEN_SECONDS: i64 = 3607;
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_BYTES: usize = 5;

/// Mounts the `kube-api-access` volume, which holds the service account token, into the pod's containers. A container
/// that already has a mount at `MOUNT_PATH` is skipped. Does nothing if `automountServiceAccountToken` is false. The
/// pod's value of that field takes precedence over the service account's.
pub(super) fn mount(pod: &mut Value, account: Option<&Value>) {
    let automount = |value: Option<&Value>| value?.get("automountServiceAccountToken")?.as_bool();
    if automount(pod.get("spec")).or_else(|| automount(account)) == Some(false) {
        return;
    }
    let mut rng = seeded_rng(pod);
    let Some(spec) = pod.get_mut("spec").and_then(Value::as_object_mut) else {
        return;
    };

    let volumes = spec
        .get("volumes")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();

    // A pod copied from another pod's spec already has the volume.
    let existing = volumes
        .iter()
        .filter_map(|volume| volume.get("name")?.as_str())
        .find(|name| name.starts_with(VOLUME_PREFIX))
        .map(str::to_owned);
    let name = existing.clone().unwrap_or_else(|| volume_name(&mut rng));
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        for container in spec
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let Some(container) = container.as_object_mut() else {
                continue;
            };
            let mounts = container.entry("volumeMounts").or_insert_with(|| json!([]));
            let Some(mounts) = mounts.as_array_mut() else {
                continue;
            };
            let taken = mounts
                .iter()
                .any(|mount| mount.get("mountPath").and_then(Value::as_str) == Some(MOUNT_PATH));
            if !taken {
                mounts.push(json!({ "name": name, "mountPath": MOUNT_PATH, "readOnly": true }));
                mounted = true;
            }
        }
    }

    if mounted && existing.is_none() {
        let list = spec.entry("volumes").or_insert_with(|| json!([]));
        if let Some(list) = list.as_array_mut() {
            list.push(volume(&name));
        }
    }
}

fn volume(name: &str) -> Value {
    json!({
        "name": name,
        "projected": {
            "defaultMode": 0o644,
            "sources": [
                { "serviceAccountToken": { "expirationSeconds": TOKEN_SECONDS, "path": "token" } },
                { "configMap": { "name": "kube-root-ca.crt", "items": [{ "key": "ca.crt", "path": "ca.crt" }] } },
                { "downwardAPI": { "items": [{
                    "path": "namespace",
                    "fieldRef": { "apiVersion": "v1", "fieldPath": "metadata.namespace" },
                }] } },
            ],
        },
    })
}

fn volume_name(rng: &mut impl Rng) -> String {
    let suffix = (0..SUFFIX_BYTES)
        .map(|_| char::from(SUFFIX_ALPHABET[rng.random_range(0..SUFFIX_ALPHABET.len())]));
    VOLUME_PREFIX.chars().chain(suffix).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_mounted_once_per_container() {
        let mut pod = json!({"spec": {"initContainers": [{"name": "i"}], "containers": [
            {"name": "a"}, {"name": "b", "volumeMounts": [{"name": "own", "mountPath": MOUNT_PATH}]}]}});
        mount(&mut pod, None);
        let name = pod["spec"]["volumes"][0]["name"].clone();
        assert_eq!(
            pod["spec"]["containers"][0]["volumeMounts"][0]["name"],
            name
        );
        assert_eq!(
            pod["spec"]["initContainers"][0]["volumeMounts"][0]["name"],
            name
        );
        assert_eq!(
            pod["spec"]["containers"][1]["volumeMounts"]
                .as_array()
                .unwrap()
                .len(),
            1
        );
        let again = pod.clone();
        mount(&mut pod, None);
        assert_eq!(pod, again);
    }

    #[test]
    fn automount_can_be_disabled() {
        let bare = json!({"spec": {"containers": [{"name": "a"}]}});
        let account = json!({"automountServiceAccountToken": false});
        let mut pod = bare.clone();
        mount(&mut pod, Some(&account));
        assert_eq!(pod, bare);
        let mut pod =
            json!({"spec": {"automountServiceAccountToken": true, "containers": [{"name": "a"}]}});
        mount(&mut pod, Some(&account));
        assert_eq!(pod["spec"]["volumes"].as_array().unwrap().len(), 1);
    }
}
