//! API discovery: the served groups, resources and subresources, in the aggregated and the legacy format.

use base64::Engine;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use trireme_model::kinds::{Kind, Kinds, Subresource, group_version};

use crate::openapi::{Document, Documents};

fn response_kind((group, version, kind): (&str, &str, &str), resource_kind: &Kind) -> Value {
    // The aggregated format leaves the group and version empty if they are the same as the resource's own group and
    // version.
    let (group, version) = if group == resource_kind.group() && version == resource_kind.version() {
        ("", "")
    } else {
        (group, version)
    };
    json!({"group": group, "version": version, "kind": kind})
}

/// Returns the verbs of a kind. Create, patch and update are omitted while its CRD is terminating.
fn verbs(kind: &Kind) -> Vec<&'static str> {
    let mut verbs = kind.verbs().to_vec();
    if kind.is_terminating() {
        verbs.retain(|verb| !matches!(*verb, "create" | "patch" | "update"));
    }
    verbs
}

fn resource_v2(kind: &Kind) -> Value {
    let mut resource = json!({
        "resource": kind.plural(),
        "responseKind": response_kind((kind.group(), kind.version(), kind.kind()), kind),
        "scope": if kind.is_namespaced() { "Namespaced" } else { "Cluster" },
        "singularResource": kind.singular(),
        "verbs": verbs(kind),
    });
    if !kind.short_names().is_empty() {
        resource["shortNames"] = kind.short_names().into();
    }
    if !kind.categories().is_empty() {
        resource["categories"] = kind.categories().into();
    }
    if !kind.subresources().is_empty() {
        resource["subresources"] = kind
            .subresources()
            .iter()
            .map(|subresource| {
                json!({
                    "subresource": subresource.name,
                    "responseKind": response_kind(kind.subresource_gvk(subresource), kind),
                    "verbs": subresource.verbs,
                })
            })
            .collect();
    }
    resource
}

/// Returns every group with its versions, the preferred version first.
fn versions(kinds: &Kinds) -> Vec<(&str, Vec<&str>)> {
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    for (group, version) in kinds.groups() {
        match groups.iter_mut().find(|(name, _)| *name == group) {
            Some((_, versions)) => versions.push(version),
            None => groups.push((group, vec![version])),
        }
    }
    groups
}

fn aggregated(kinds: &Kinds, include: impl Fn(&str) -> bool) -> Value {
    let items: Vec<Value> = versions(kinds)
        .into_iter()
        .filter(|(group, _)| include(group))
        .map(|(group, versions)| {
            let mut metadata = Map::new();
            metadata.insert("creationTimestamp".to_owned(), Value::Null);
            if !group.is_empty() {
                metadata.insert("name".to_owned(), group.into());
            }
            let versions: Vec<Value> = versions
                .into_iter()
                .map(|version| {
                    json!({
                        "version": version,
                        "resources": kinds.of_group(group, version).map(resource_v2).collect::<Vec<_>>(),
                        "freshness": "Current",
                    })
                })
                .collect();
            json!({"metadata": metadata, "versions": versions})
        })
        .collect();
    json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": "apidiscovery.k8s.io/v2",
        "metadata": {},
        "items": items,
    })
}

/// Returns the aggregated discovery response (`as=APIGroupDiscoveryList`) for `/api`.
pub fn aggregated_core(kinds: &Kinds) -> Value {
    aggregated(kinds, str::is_empty)
}

/// Returns the aggregated discovery response (`as=APIGroupDiscoveryList`) for `/apis`.
pub fn aggregated_apis(kinds: &Kinds) -> Value {
    aggregated(kinds, |group| !group.is_empty())
}

/// Returns the serialized aggregated discovery response for `/apis`. The response is cached in `kinds`, because every
/// kubectl invocation requests it.
pub fn aggregated_document(kinds: &Kinds) -> Document {
    let make = || Document::new(&aggregated_apis(kinds).to_string());
    Documents::of(kinds).discovery.get_or_init(make).clone()
}

/// Returns the legacy discovery response for `/api`. `server_address` is the advertised `host:port`.
pub fn api_versions(server_address: &str) -> Value {
    json!({
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [{"clientCIDR": "0.0.0.0/0", "serverAddress": server_address}],
    })
}

fn group_value(group: &str, versions: &[&str]) -> Value {
    let entries: Vec<Value> = versions
        .iter()
        .map(|version| json!({"groupVersion": group_version(group, version), "version": version}))
        .collect();
    json!({"name": group, "versions": entries, "preferredVersion": entries.first()})
}

/// Returns the legacy discovery response for `/apis`.
pub fn api_group_list(kinds: &Kinds) -> Value {
    let groups: Vec<Value> = versions(kinds)
        .into_iter()
        .filter(|(group, _)| !group.is_empty())
        .map(|(group, versions)| group_value(group, &versions))
        .collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
}

/// Returns the response for `/apis/GROUP`.
pub fn api_group(kinds: &Kinds, group: &str) -> Option<Value> {
    let (group, versions) = versions(kinds)
        .into_iter()
        .find(|(name, _)| !name.is_empty() && *name == group)?;
    let mut value = group_value(group, &versions);
    value["kind"] = "APIGroup".into();
    value["apiVersion"] = "v1".into();
    Some(value)
}

/// Returns the response for `/api/VERSION` or `/apis/GROUP/VERSION`.
pub fn resources(kinds: &Kinds, group: &str, version: &str) -> Option<Value> {
    let mut list: Vec<Value> = Vec::new();
    for kind in kinds.of_group(group, version) {
        list.push(resource_v1(kind));
        list.extend(
            kind.subresources()
                .iter()
                .map(|subresource| subresource_v1(kind, subresource)),
        );
    }
    if list.is_empty() {
        return None;
    }
    Some(json!({
        "kind": "APIResourceList",
        "apiVersion": "v1",
        "groupVersion": group_version(group, version),
        "resources": list,
    }))
}

fn resource_v1(kind: &Kind) -> Value {
    let mut resource = json!({
        "name": kind.plural(),
        "singularName": kind.singular(),
        "namespaced": kind.is_namespaced(),
        "kind": kind.kind(),
        "verbs": verbs(kind),
    });
    if !kind.is_virtual() {
        resource["storageVersionHash"] = storage_version_hash(&kind.stored()).into();
    }
    if !kind.short_names().is_empty() {
        resource["shortNames"] = kind.short_names().into();
    }
    if !kind.categories().is_empty() {
        resource["categories"] = kind.categories().into();
    }
    resource
}

fn subresource_v1(kind: &Kind, subresource: &Subresource) -> Value {
    let (group, version, name) = kind.subresource_gvk(subresource);
    let mut resource = json!({
        "name": format!("{}/{}", kind.plural(), subresource.name),
        "singularName": "",
        "namespaced": kind.is_namespaced(),
        "kind": name,
        "verbs": subresource.verbs,
    });
    if group != kind.group() || version != kind.version() {
        resource["group"] = group.into();
        resource["version"] = version.into();
    }
    resource
}

/// Returns the value by which clients detect a change of the storage version. It equals kube-apiserver's.
fn storage_version_hash(stored: &Kind) -> String {
    let digest = Sha256::digest(format!(
        "{}/{}/{}",
        stored.group(),
        stored.version(),
        stored.kind()
    ));
    base64::engine::general_purpose::STANDARD.encode(&digest[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds() -> std::sync::Arc<Kinds> {
        Kinds::built_in()
    }

    #[test]
    fn both_formats_list_the_same_resources() {
        let core = aggregated_core(&kinds());
        let apis = aggregated_apis(&kinds());
        let groups = core["items"]
            .as_array()
            .unwrap()
            .iter()
            .chain(apis["items"].as_array().unwrap());
        let mut count = 0;
        for (name, version) in groups.flat_map(|group| {
            let name = group["metadata"]["name"].as_str().unwrap_or("");
            let versions = group["versions"].as_array().unwrap();
            versions.iter().map(move |version| (name, version))
        }) {
            let legacy = resources(&kinds(), name, version["version"].as_str().unwrap()).unwrap();
            for resource in version["resources"].as_array().unwrap() {
                count += 1;
                let listed = legacy["resources"].as_array().unwrap();
                let row = listed
                    .iter()
                    .find(|row| row["name"] == resource["resource"])
                    .unwrap();
                assert_eq!(row["kind"], resource["responseKind"]["kind"]);
                assert_eq!(row["verbs"], resource["verbs"]);
                assert_eq!(row["namespaced"], resource["scope"] == "Namespaced");
                for subresource in resource["subresources"].as_array().into_iter().flatten() {
                    let path = format!(
                        "{}/{}",
                        resource["resource"].as_str().unwrap(),
                        subresource["subresource"].as_str().unwrap()
                    );
                    assert!(listed.iter().any(|row| row["name"] == path), "{path}");
                }
            }
        }
        assert_eq!(count, kinds().all().len());
    }

    #[test]
    fn scale_subresource_has_autoscaling_group() {
        let apps = resources(&kinds(), "apps", "v1").unwrap();
        let scale = apps["resources"]
            .as_array()
            .unwrap()
            .iter()
            .find(|row| row["name"] == "deployments/scale")
            .unwrap();
        assert_eq!(
            (&scale["group"], &scale["version"], &scale["kind"]),
            (&json!("autoscaling"), &json!("v1"), &json!("Scale"))
        );
        assert_eq!(resources(&kinds(), "apps", "v2"), None);
        assert_eq!(
            api_group(&kinds(), "apps").unwrap()["preferredVersion"]["groupVersion"],
            "apps/v1"
        );
        assert_eq!(api_group(&kinds(), ""), None);
        let istio = api_group(&kinds(), "networking.istio.io").unwrap();
        assert_eq!(istio["preferredVersion"]["version"], "v1");
        assert_eq!(istio["versions"].as_array().unwrap().len(), 3);
    }

    #[test]
    fn storage_version_hash_matches_kubernetes() {
        assert_eq!(
            resource_v1(trireme_model::kinds::POD)["storageVersionHash"],
            "xPOwRZ+Yhw8="
        );
    }
}
