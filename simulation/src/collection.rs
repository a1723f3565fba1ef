//! The collections that the simulated informers list and watch.

use serde_json::Value;

use crate::keys::{CONFIG_MAP_PREFIX, POD_PREFIX};

#[derive(Clone, Copy)]
pub struct Collection {
    /// The request path, ready for another query parameter.
    pub path: &'static str,
    /// Additional query parameters of a watch.
    pub watch_query: &'static str,
    /// The part of a storage key before the object's name.
    pub key_prefix: &'static str,
    /// The selected objects are those whose storage key has this prefix.
    pub selected_prefix: &'static str,
}

pub const CONFIG_MAPS: Collection = Collection {
    path: "/api/v1/namespaces/default/configmaps?",
    watch_query: "",
    key_prefix: CONFIG_MAP_PREFIX,
    selected_prefix: CONFIG_MAP_PREFIX,
};

/// The ConfigMaps of the clients, in a cluster whose controllers also publish the CA.
pub const CLIENT_CONFIG_MAPS: Collection = Collection {
    path: "/api/v1/namespaces/default/configmaps?fieldSelector=metadata.name!%3Dkube-root-ca.crt&",
    selected_prefix: "/registry/configmaps/default/c",
    ..CONFIG_MAPS
};

/// The pods of one node, which a server serves from its pod index. Each watch times out, and so ends with a bookmark.
pub const NODE_PODS: Collection = Collection {
    path: "/api/v1/pods?fieldSelector=spec.nodeName%3Da&",
    watch_query: "&timeoutSeconds=1",
    key_prefix: POD_PREFIX,
    selected_prefix: "/registry/pods/default/a-",
};

impl Collection {
    pub fn key(&self, object: &Value) -> Option<String> {
        let name = object["metadata"]["name"].as_str()?;
        Some(format!("{}{name}", self.key_prefix))
    }
}

/// Returns the value that a client wrote to a ConfigMap or a pod.
pub fn value(object: &Value) -> Option<u64> {
    let data = object["data"]["value"].as_str();
    let text = data.or(object["metadata"]["labels"]["value"].as_str())?;
    text.parse().ok()
}

/// Returns the `resourceVersion` of an object or a list.
pub fn revision(object: &Value) -> Option<u64> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}
