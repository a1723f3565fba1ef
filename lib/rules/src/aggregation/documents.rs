//! Merges the discovery and OpenAPI documents of extension API servers into the local ones.

use serde_json::{Map, Value, json};
use trireme_model::kinds::group_version;

use crate::printing::cells::{list, string};

/// Discovery data for one group version that an extension API server serves.
#[derive(Clone, Debug)]
pub struct RemoteGroupVersion {
    pub group: String,
    pub version: String,
    /// The most recent `APIResourceList`, or `None` if the server has never responded.
    pub resources: Option<Value>,
    /// False if the discovery data is stale.
    pub is_current: bool,
}

fn string_list(value: &Value, field: &str) -> Value {
    list(value, field).to_vec().into()
}

/// Builds the `responseKind` of an aggregated discovery entry from a legacy `APIResource`. An empty group or version
/// means that it is the same as the resource's own.
fn response_kind(resource: &Value) -> Value {
    json!({
        "group": string(resource, "group"),
        "version": string(resource, "version"),
        "kind": string(resource, "kind"),
    })
}

fn scope(resource: &Value) -> &'static str {
    match resource["namespaced"] == true {
        true => "Namespaced",
        false => "Cluster",
    }
}

/// Converts the resources of an `APIResourceList` to the aggregated discovery format, which nests subresources under
/// their parent.
fn resources(resource_list: &Value) -> Vec<Value> {
    let mut resources: Vec<Value> = Vec::new();
    for entry in list(resource_list, "resources") {
        let (name, part) = match string(entry, "name").split_once('/') {
            None => (string(entry, "name"), None),
            Some((name, part)) => (name, Some(part)),
        };
        let existing = resources
            .iter()
            .position(|resource| resource["resource"] == name);
        let index = existing.unwrap_or_else(|| {
            // If a subresource is listed without its parent resource, create a placeholder entry for the parent. This
            // happens with metrics APIs, whose parent resources are served by another API group.
            resources.push(json!({
                "resource": name,
                "responseKind": {"group": "", "version": "", "kind": ""},
                "scope": scope(entry),
                "singularResource": "",
                "verbs": [],
            }));
            resources.len() - 1
        });

        let resource = &mut resources[index];
        let Some(part) = part else {
            resource["responseKind"] = response_kind(entry);
            resource["singularResource"] = string(entry, "singularName").into();
            resource["verbs"] = string_list(entry, "verbs");
            for field in ["shortNames", "categories"] {
                if !list(entry, field).is_empty() {
                    resource[field] = string_list(entry, field);
                }
            }
            continue;
        };

        let part = json!({
            "subresource": part,
            "responseKind": response_kind(entry),
            "verbs": string_list(entry, "verbs"),
        });
        match resource
            .get_mut("subresources")
            .and_then(Value::as_array_mut)
        {
            Some(parts) => parts.push(part),
            None => resource["subresources"] = json!([part]),
        }
    }
    resources
}

/// Replaces the element of `entries` that has the same value in `field` as `entry`. If no element matches, appends
/// `entry`.
fn upsert(entries: &mut Value, field: &str, entry: Value) {
    let Some(entries) = entries.as_array_mut() else {
        return;
    };
    match entries
        .iter_mut()
        .find(|existing| existing[field] == entry[field])
    {
        Some(existing) => *existing = entry,
        None => entries.push(entry),
    }
}

/// Adds remote group versions to an `APIGroupDiscoveryList`.
pub fn add_aggregated(document: &mut Value, parts: &[RemoteGroupVersion]) {
    for part in parts {
        let version = json!({
            "version": part.version,
            "resources": part.resources.as_ref().map(resources).unwrap_or_default(),
            "freshness": if part.is_current { "Current" } else { "Stale" },
        });
        let Some(groups) = document["items"].as_array_mut() else {
            return;
        };
        let mut existing = groups.iter_mut();
        match existing.find(|group| group["metadata"]["name"] == part.group.as_str()) {
            Some(group) => upsert(&mut group["versions"], "version", version),
            None => groups.push(json!({
                "metadata": {"name": part.group, "creationTimestamp": null},
                "versions": [version],
            })),
        }
    }
}

/// Adds a version to an `APIGroup`, creating the group if it is null.
fn add_version(group: &mut Value, part: &RemoteGroupVersion) {
    let version = json!({
        "groupVersion": group_version(&part.group, &part.version),
        "version": part.version,
    });
    if group.is_null() {
        *group = json!({"name": part.group, "versions": [], "preferredVersion": version});
    }
    upsert(&mut group["versions"], "version", version);
}

/// Adds remote group versions to an `APIGroupList`.
pub fn add_groups(document: &mut Value, parts: &[RemoteGroupVersion]) {
    let Some(groups) = document["groups"].as_array_mut() else {
        return;
    };
    for part in parts {
        match groups
            .iter_mut()
            .find(|group| group["name"] == part.group.as_str())
        {
            Some(group) => add_version(group, part),
            None => {
                let mut group = Value::Null;
                add_version(&mut group, part);
                groups.push(group);
            }
        }
    }
}

/// Returns an `APIGroup` with both local and remote versions, or `None` if the group is not served at all.
pub fn group(local: Option<Value>, name: &str, parts: &[RemoteGroupVersion]) -> Option<Value> {
    let mut group = local.unwrap_or_default();
    for part in parts.iter().filter(|part| part.group == name) {
        add_version(&mut group, part);
    }
    if group.is_null() {
        return None;
    }
    group["kind"] = "APIGroup".into();
    group["apiVersion"] = "v1".into();
    Some(group)
}

/// Extracts the paths of one group version, and the type definitions, from an extension API server's OpenAPI v2
/// document.
pub fn extract_openapi(document: &Value, group: &str, version: &str) -> Value {
    let root = format!("/apis/{group}/{version}/");
    // Keep the paths below `/apis/GROUP/VERSION/`, but not that discovery path itself. The merged OpenAPI document
    // omits it for locally served groups too.
    let in_group_version = |path: &str| {
        path.strip_prefix(&root)
            .is_some_and(|rest| !rest.is_empty())
    };
    let paths = document["paths"].as_object().into_iter().flatten();
    let paths = paths.filter(|(path, _)| in_group_version(path));
    let paths: Map<String, Value> = paths
        .map(|(path, item)| (path.clone(), item.clone()))
        .collect();
    json!({"paths": paths, "definitions": document["definitions"]})
}

#[cfg(test)]
mod tests {
    use trireme_model::kinds::Kinds;

    use super::*;
    use crate::discovery;

    fn part(group: &str, version: &str, resources: Value) -> RemoteGroupVersion {
        RemoteGroupVersion {
            group: group.to_owned(),
            version: version.to_owned(),
            resources: Some(json!({"resources": resources})),
            is_current: true,
        }
    }

    #[test]
    fn legacy_and_aggregated_discovery_agree() {
        let kinds = Kinds::built_in();
        for (group, version) in kinds.groups() {
            if group.is_empty() {
                continue;
            }
            let resource_list = discovery::resources(&kinds, group, version).unwrap();
            let local = discovery::aggregated_apis(&kinds);
            let mut merged = local.clone();
            let part = part(group, version, resource_list["resources"].clone());
            add_aggregated(&mut merged, &[part]);
            assert_eq!(merged, local, "{group}/{version}");
        }
    }

    #[test]
    fn subresources_without_parent_are_merged() {
        let metric = json!([{"name": "pods/requests", "singularName": "", "namespaced": true,
            "kind": "MetricValueList", "verbs": ["get"]}]);
        let metrics = part("custom.metrics.k8s.io", "v1beta1", metric);
        let unresponsive = RemoteGroupVersion {
            resources: None,
            is_current: false,
            ..part("example.com", "v1", Value::Null)
        };
        let mut document = json!({"items": []});
        add_aggregated(&mut document, &[metrics.clone(), unresponsive]);
        let pods = &document["items"][0]["versions"][0]["resources"][0];
        assert_eq!(
            (&pods["resource"], &pods["verbs"]),
            (&json!("pods"), &json!([]))
        );
        assert_eq!(pods["subresources"][0]["subresource"], "requests");
        let unresponsive = &document["items"][1]["versions"][0];
        assert_eq!(
            *unresponsive,
            json!({"version": "v1", "resources": [], "freshness": "Stale"})
        );

        let entry = std::slice::from_ref(&metrics);
        let whole = group(None, "custom.metrics.k8s.io", entry).unwrap();
        assert_eq!(whole["preferredVersion"]["version"], "v1beta1");
        assert_eq!(group(None, "other", entry), None);
        let mut groups = discovery::api_group_list(&Kinds::built_in());
        let before = groups["groups"].as_array().unwrap().len();
        add_groups(&mut groups, &[metrics.clone(), metrics]);
        assert_eq!(groups["groups"].as_array().unwrap().len(), before + 1);
    }

    #[test]
    fn extracted_openapi_has_one_group_version() {
        let document = json!({"definitions": {"a": {}}, "paths": {
            "/apis/example.com/v1/tabs": {}, "/apis/example.com/v1beta1/tabs": {}, "/version": {}}});
        let extracted = extract_openapi(&document, "example.com", "v1");
        let expected =
            json!({"paths": {"/apis/example.com/v1/tabs": {}}, "definitions": {"a": {}}});
        assert_eq!(extracted, expected);
    }
}
