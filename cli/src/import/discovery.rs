//! API discovery, for the source and the target alike.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::Value;

use crate::rest::{Rejection, RestClient, escape, items};

/// The resources of one API version, by kind.
pub type Resources = BTreeMap<String, Resource>;

/// A resource whose objects can be listed and created.
#[derive(Clone)]
pub struct Resource {
    /// The path of the API version, such as `/apis/apps/v1`.
    version_path: String,
    plural: String,
    pub has_status_subresource: bool,
}

impl Resource {
    /// Returns the path of the objects in `namespace`, or of all objects if `namespace` is empty.
    pub fn collection_path(&self, namespace: &str) -> String {
        let Resource {
            version_path,
            plural,
            ..
        } = self;
        if namespace.is_empty() {
            format!("{version_path}/{plural}")
        } else {
            format!("{version_path}/namespaces/{}/{plural}", escape(namespace))
        }
    }

    pub fn object_path(&self, namespace: &str, name: &str) -> String {
        format!("{}/{}", self.collection_path(namespace), escape(name))
    }
}

/// Returns the resources of an API version that can be listed and created. Fails if the server is unreachable.
pub async fn discover(
    client: &mut RestClient<'_>,
    api_version: &str,
) -> Result<Result<Resources, Rejection>> {
    let version_path = match api_version.split_once('/') {
        Some((group, version)) => format!("/apis/{}/{}", escape(group), escape(version)),
        None => format!("/api/{}", escape(api_version)),
    };
    let reply = client.get(&version_path).await?;
    Ok(reply.map(|list| parse_resource_list(&version_path, &list)))
}

/// Parses an `APIResourceList`.
fn parse_resource_list(version_path: &str, list: &Value) -> Resources {
    let entries = items(&list["resources"]);
    let mut resources = Resources::new();

    for entry in entries {
        if supports_verb(entry, "list")
            && supports_verb(entry, "create")
            && let Some(name) = entry["name"].as_str()
            && let Some(kind) = entry["kind"].as_str()
        {
            let plural = escape(name);
            let status_name = format!("{plural}/status");
            let resource = Resource {
                version_path: version_path.to_owned(),
                plural,
                has_status_subresource: entries.iter().any(|other| other["name"] == status_name),
            };
            resources.insert(kind.to_owned(), resource);
        }
    }
    resources
}

fn supports_verb(entry: &Value, verb: &str) -> bool {
    items(&entry["verbs"])
        .iter()
        .any(|supported| supported == verb)
}
