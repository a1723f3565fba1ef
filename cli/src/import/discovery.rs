//! API discovery and listing, for the source and the target alike.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::Value;

use crate::rest::{Rejection, RestClient, escape, items};

const PAGE_OBJECTS: u32 = 100;

/// The paths of the collections of one API version, by kind.
pub type Resources = BTreeMap<String, String>;

/// Returns the path of an API version, such as `/apis/apps/v1`.
pub fn version_path(api_version: &str) -> String {
    match api_version.split_once('/') {
        Some((group, version)) => format!("/apis/{}/{}", escape(group), escape(version)),
        None => format!("/api/{}", escape(api_version)),
    }
}

/// Returns the resources of an API version that can be listed and created. Fails if the server is unreachable.
pub async fn discover(
    client: &mut RestClient<'_>,
    api_version: &str,
) -> Result<Result<Resources, Rejection>> {
    let version_path = version_path(api_version);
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
            resources.insert(kind.to_owned(), format!("{version_path}/{}", escape(name)));
        }
    }
    resources
}

fn supports_verb(entry: &Value, verb: &str) -> bool {
    items(&entry["verbs"])
        .iter()
        .any(|supported| supported == verb)
}

/// Lists a collection page by page, and passes each object to `visit`. Fails if the server is unreachable.
pub async fn list(
    client: &mut RestClient<'_>,
    path: &str,
    visit: &mut dyn FnMut(Value),
) -> Result<Result<(), Rejection>> {
    let mut continue_token = String::new();
    loop {
        let page_path = format!("{path}?limit={PAGE_OBJECTS}&continue={continue_token}");
        let page = match client.get(&page_path).await? {
            Ok(page) => page,
            Err(rejection) => return Ok(Err(rejection)),
        };

        for item in items(&page["items"]) {
            if item.is_object() {
                visit(item.clone());
            }
        }

        continue_token = escape(page["metadata"]["continue"].as_str().unwrap_or_default());
        if continue_token.is_empty() {
            return Ok(Ok(()));
        }
    }
}
