//! Builds the OpenAPI documents. There is one v3 document per API group version. There is a single v2 document, which
//! is served as JSON and as protobuf.
//!
//! kubectl uses the documents for validation, `explain` and patch computation. They are built on first request and
//! cached as bytes in each table of served kinds ([`Kinds`]). A server that never receives an OpenAPI request therefore
//! spends no memory on them.

mod custom;
mod definitions;
mod enums;
mod gnostic;
mod merge;
mod operations;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use serde_json::{Map, Value, json};
use trireme_model::kinds::{Kind, Kinds};

use definitions::META;
pub use merge::{v2_protobuf_with, v2_with};
use operations::SpecVersion;

/// The Kubernetes version of the API types.
pub const VERSION: &str = "v1.36.0";

/// An encoded document with its content hash.
#[derive(Clone)]
pub struct Document {
    pub bytes: Arc<[u8]>,
    /// The content hash, used as the ETag.
    pub hash: String,
}

/// The cached OpenAPI and discovery documents that describe one snapshot of the served kinds ([`Kinds`]).
#[derive(Default)]
pub(crate) struct Documents {
    /// The hash of each group's v3 document, by path under `/openapi/v3/`, such as `apis/apps/v1`.
    v3: OnceLock<Vec<(String, String)>>,
    v2: OnceLock<Document>,
    v2_protobuf: OnceLock<Arc<[u8]>>,
    /// The serialized aggregated discovery document. See [`crate::discovery::aggregated_document`].
    pub(crate) discovery: OnceLock<Document>,
}

impl Documents {
    pub(crate) fn of(kinds: &Kinds) -> &Documents {
        kinds.documents().get_or_init(Documents::default)
    }
}

impl Document {
    pub(crate) fn new(text: &str) -> Document {
        Document {
            hash: hash(&[text.as_bytes()]),
            bytes: text.as_bytes().into(),
        }
    }
}

fn path_of(group: &str, version: &str) -> String {
    if group.is_empty() {
        format!("api/{version}")
    } else {
        format!("apis/{group}/{version}")
    }
}

/// Returns the v3 documents of the built-in groups, by path. They do not depend on the installed CRDs.
fn built_in() -> &'static [(String, Document)] {
    static DOCUMENTS: OnceLock<Vec<(String, Document)>> = OnceLock::new();
    DOCUMENTS.get_or_init(|| {
        let kinds = Kinds::built_in();
        let definitions = definitions::definitions();
        let make = |(group, version): (&str, &str)| {
            let bytes = build_v3(&kinds, &definitions, group, version);
            let document = Document {
                hash: hash(&[&bytes]),
                bytes: bytes.into(),
            };
            (path_of(group, version), document)
        };
        kinds.groups().into_iter().map(make).collect()
    })
}

/// Returns the OpenAPI definitions that every custom resource needs, together with all definitions that they reference.
fn common_definitions() -> &'static Map<String, Value> {
    static COMMON: OnceLock<Map<String, Value>> = OnceLock::new();
    COMMON.get_or_init(|| {
        let all = definitions::definitions();
        let meta = ["DeleteOptions", "ListMeta", "ObjectMeta", "Patch", "Status"];
        let mut pending: Vec<String> = meta.map(|name| format!("{META}{name}")).into();
        pending.push("io.k8s.api.autoscaling.v1.Scale".to_owned());
        let mut definitions = Map::new();
        while let Some(name) = pending.pop() {
            if let Some(definition) = all.get(&name).filter(|_| !definitions.contains_key(&name)) {
                // The converted definition is discarded. The call only adds the names that the definition references to
                // `pending`.
                definitions::to_v3(&name, definition, &mut pending);
                definitions.insert(name, definition.clone());
            }
        }
        definitions
    })
}

/// Returns a hash that identifies the content of an OpenAPI or discovery document. It concatenates two FNV-1a hashes
/// with different seeds, and is not cryptographic.
fn hash(parts: &[&[u8]]) -> String {
    let fnv = |start: u64| {
        parts.iter().copied().flatten().fold(start, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
        })
    };
    format!(
        "{:016X}{:016X}",
        fnv(0xcbf2_9ce4_8422_2325),
        fnv(0x9ae1_6a3b_2f90_404f)
    )
}

/// Returns the hash that identifies the v3 document of a group with custom resources. The hash is computed from the
/// inputs of the document, so that the document itself does not have to be built.
fn digest(kinds: &Kinds, group: &str, version: &str) -> String {
    let mut text = String::from(env!("CARGO_PKG_VERSION"));
    for kind in kinds.of_group(group, version) {
        let parts = kind.subresources().iter().map(|part| part.name);
        let names = [kind.kind(), &kind.list_kind(), kind.plural()].join(" ");
        let parts: Vec<&str> = parts
            .chain(kind.selectable_fields().into_iter().flatten())
            .collect();
        let schema = kind.crd_schema().unwrap_or_default();
        text.push_str(&format!("\n{names} {} {schema}", parts.join(" ")));
    }
    hash(&[text.as_bytes()])
}

/// Returns the path and hash of each v3 document.
fn hashes(kinds: &Kinds) -> &[(String, String)] {
    Documents::of(kinds).v3.get_or_init(|| {
        let make = |(group, version): (&str, &str)| {
            let path = path_of(group, version);
            let hash = match kinds.of_group(group, version).any(Kind::is_from_crd) {
                true => digest(kinds, group, version),
                false => built_in()
                    .iter()
                    .find(|(entry, _)| *entry == path)
                    .map(|(_, document)| document.hash.clone())
                    .unwrap_or_default(),
            };
            (path, hash)
        };
        kinds.groups().into_iter().map(make).collect()
    })
}

/// Returns the `/openapi/v3` index: the URL of each group's document, including its content hash.
pub fn v3_index(kinds: &Kinds) -> Value {
    let mut paths = Map::new();
    for (path, hash) in hashes(kinds) {
        let url = format!("/openapi/v3/{path}?hash={hash}");
        paths.insert(path.clone(), json!({"serverRelativeURL": url}));
    }
    json!({"paths": paths})
}

/// Returns the v3 JSON document of one group. `path` is an index key such as `apis/apps/v1`. The document of a group
/// with custom resources is not cached but rebuilt on every request, because there may be a thousand such groups and
/// clients cache the documents themselves.
pub fn v3(kinds: &Kinds, path: &str) -> Option<Document> {
    let groups = kinds.groups();
    let (group, version) = groups
        .into_iter()
        .find(|(group, version)| path_of(group, version) == path)?;
    if !kinds.of_group(group, version).any(Kind::is_from_crd) {
        let found = built_in().iter().find(|(entry, _)| entry == path);
        return found.map(|(_, document)| document.clone());
    }
    let mixed = kinds
        .of_group(group, version)
        .any(|kind| !kind.is_from_crd());
    let bytes = match mixed {
        true => build_v3(kinds, &definitions::definitions(), group, version),
        false => build_v3(kinds, common_definitions(), group, version),
    };
    let (_, hash) = hashes(kinds).iter().find(|(entry, _)| entry == path)?;
    Some(Document {
        hash: hash.clone(),
        bytes: bytes.into(),
    })
}

/// Returns the `/openapi/v2` document in JSON. Its hash is the ETag of both the JSON and the protobuf response.
pub fn v2(kinds: &Kinds) -> Document {
    let make = || {
        let mut paths = Vec::new();
        let mut definitions = Vec::new();
        for chunk in v2_chunks(kinds) {
            add_entries(&mut paths, &chunk["paths"]);
            add_entries(&mut definitions, &chunk["definitions"]);
        }
        let head = format!("{{\"swagger\":\"2.0\",\"info\":{},\"paths\":{{", info());
        let parts = [
            head.as_bytes(),
            &paths,
            b"},\"definitions\":{",
            &definitions,
            b"}}",
        ];
        Document {
            hash: hash(&parts),
            bytes: parts.concat().into(),
        }
    };
    Documents::of(kinds).v2.get_or_init(make).clone()
}

/// Appends the entries of a map as comma-separated JSON.
fn add_entries(out: &mut Vec<u8>, map: &Value) {
    for (name, value) in map.as_object().into_iter().flatten() {
        if !matches!(out.last(), None | Some(b'{')) {
            out.push(b',');
        }
        let name = Value::from(name.as_str());
        out.extend_from_slice(format!("{name}:{value}").as_bytes());
    }
}

/// Returns the v2 document as gnostic's `openapi.v2.Document`, for
/// `application/com.github.proto-openapi.spec.v2@v1.0+protobuf`.
pub fn v2_protobuf(kinds: &Kinds) -> Arc<[u8]> {
    let make = || gnostic::document(&info(), v2_chunks(kinds)).into();
    Documents::of(kinds).v2_protobuf.get_or_init(make).clone()
}

fn info() -> Value {
    json!({"title": "Kubernetes", "version": VERSION})
}

/// Yields the paths and definitions of the v2 document in chunks: one for the built-in kinds, then one per custom
/// resource. Only one chunk is in memory at a time, because a `Value` is several times larger than its JSON.
fn v2_chunks(kinds: &Kinds) -> impl Iterator<Item = Value> {
    let built_in_document = std::iter::once_with(|| {
        let mut definitions = definitions::definitions();
        for (name, definition) in &mut definitions {
            enums::add_values(name, definition);
        }
        definitions::untype_legacy_fields(&mut definitions);
        let mut paths = Map::new();
        for kind in kinds.all() {
            if kind.is_from_crd() {
                // The CRD may have replaced a built-in kind.
                if Kinds::built_in().all().contains(kind) {
                    definitions.remove(&kind.openapi_name());
                    definitions.remove(&kind.list_openapi_name());
                }
            } else {
                operations::add_paths(kind, SpecVersion::V2, &mut paths);
            }
        }
        json!({"paths": paths, "definitions": definitions})
    });
    let custom_kinds = kinds.all().iter().filter(|kind| kind.is_from_crd());
    built_in_document.chain(custom_kinds.map(|kind| {
        let mut paths = Map::new();
        operations::add_paths(kind, SpecVersion::V2, &mut paths);
        json!({"paths": paths, "definitions": custom::definitions(kind, SpecVersion::V2)})
    }))
}

/// Builds the v3 JSON document of a group, one kind at a time to limit memory use.
fn build_v3(
    kinds: &Kinds,
    definitions: &Map<String, Value>,
    group: &str,
    version: &str,
) -> Vec<u8> {
    let head = format!("{{\"openapi\":\"3.0.0\",\"info\":{},\"paths\":{{", info());
    let mut text = head.into_bytes();
    let mut schemas = Vec::new();
    let mut emitted = BTreeSet::new();
    let mut pending = Vec::new();
    for kind in kinds.of_group(group, version) {
        let mut paths = Map::new();
        pending.extend(operations::add_paths(kind, SpecVersion::V3, &mut paths));
        add_entries(&mut text, &Value::Object(paths));
        if kind.is_from_crd() {
            let mut entry = Map::new();
            for (name, definition) in custom::definitions(kind, SpecVersion::V3) {
                let schema = definitions::to_v3(&name, &definition, &mut pending);
                emitted.insert(name.clone());
                entry.insert(name, schema);
            }
            add_entries(&mut schemas, &Value::Object(entry));
        }
    }

    let mut common = Map::new();
    while let Some(name) = pending.pop() {
        if emitted.contains(&name) || common.contains_key(&name) {
            continue;
        }
        if let Some(definition) = definitions.get(&name) {
            let schema = definitions::to_v3(&name, definition, &mut pending);
            common.insert(name, schema);
        }
    }

    add_entries(&mut schemas, &Value::Object(common));
    text.extend_from_slice(b"},\"components\":{\"schemas\":{");
    text.append(&mut schemas);
    text.extend_from_slice(b"}}}");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(document: &Document) -> Value {
        serde_json::from_slice(&document.bytes).expect("JSON")
    }
    fn v2() -> Value {
        parsed(&super::v2(&Kinds::built_in()))
    }
    fn v3(path: &str) -> Option<Value> {
        super::v3(&Kinds::built_in(), path).map(|document| parsed(&document))
    }

    /// Appends every `$ref` target in `value` to `found`, with `prefix` removed.
    fn references(value: &Value, prefix: &str, found: &mut Vec<String>) {
        match value {
            Value::Object(map) => {
                for (key, value) in map {
                    match (key.as_str(), value) {
                        ("$ref", Value::String(target)) => {
                            found.push(target.strip_prefix(prefix).expect(target).to_owned());
                        }
                        _ => references(value, prefix, found),
                    }
                }
            }
            Value::Array(list) => list
                .iter()
                .for_each(|value| references(value, prefix, found)),
            _ => {}
        }
    }

    #[test]
    fn every_reference_resolves() {
        let mut found = Vec::new();
        let document = v2();
        references(&document, "#/definitions/", &mut found);
        for name in found {
            assert!(document["definitions"].get(&name).is_some(), "v2: {name}");
        }
        for path in v3_index(&Kinds::built_in())["paths"]
            .as_object()
            .unwrap()
            .keys()
        {
            let document = v3(path).unwrap();
            let mut found = Vec::new();
            references(&document, "#/components/schemas/", &mut found);
            assert!(!found.is_empty());
            for name in found {
                assert!(
                    document["components"]["schemas"].get(&name).is_some(),
                    "{path}: {name}"
                );
            }
        }
        assert!(v3("apis/none/v1").is_none());
    }

    #[test]
    fn documents_include_custom_resources() {
        let table = |size: &str| {
            let schema = json!({"type": "object", "properties": {"size": {"type": size}}});
            let definition = json!({"metadata": {"name": "tabs.example.com"}, "spec": {"group": "example.com",
                "scope": "Namespaced", "names": {"plural": "tabs", "kind": "Tab"}, "versions": [
                    {"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
            let definition = trireme_model::kinds::custom::ParsedCrd::read(&definition).unwrap();
            Kinds::with(&[definition]).unwrap()
        };
        let kinds = table("integer");
        let index = v3_index(&kinds);
        let entry = "apis/example.com/v1";
        let document = super::v3(&kinds, entry).unwrap();
        let url = format!("/openapi/v3/{entry}?hash={}", document.hash);
        assert_eq!(index["paths"][entry]["serverRelativeURL"], url);
        assert_ne!(
            document.hash,
            super::v3(&table("string"), entry).unwrap().hash
        );
        assert_eq!(
            index["paths"]["api/v1"],
            v3_index(&Kinds::built_in())["paths"]["api/v1"]
        );

        let document = parsed(&document);
        let mut found = Vec::new();
        references(&document, "#/components/schemas/", &mut found);
        for name in found {
            let schema = document["components"]["schemas"].get(&name);
            assert!(schema.is_some(), "{name}");
        }

        let patch = &document["paths"]["/apis/example.com/v1/namespaces/{namespace}/tabs/{name}"]["patch"]
            ["requestBody"]["content"];
        assert_eq!(patch.as_object().unwrap().len(), 3);
        let whole = parsed(&super::v2(&kinds));
        let field = &whole["definitions"]["com.example.v1.Tab"]["properties"]["size"];
        assert_eq!(field["type"], "integer");
        assert!(whole["paths"].get("/apis/example.com/v1/tabs").is_some());

        let with = v2_protobuf(&kinds);
        let without = v2_protobuf(&Kinds::built_in());
        assert!(with.len() > without.len());
    }

    /// `kubectl explain` must have a description for every field.
    #[test]
    fn every_field_of_every_kind_is_described() {
        let document = v2();
        let mut pending: Vec<String> = Kinds::built_in()
            .all()
            .iter()
            .map(Kind::openapi_name)
            .collect();
        let mut seen = BTreeSet::new();
        let mut undescribed_fields = Vec::new();
        while let Some(name) = pending.pop() {
            if !seen.insert(name.clone()) {
                continue;
            }
            // Skip the types that mirror JSON Schema, because Kubernetes has no descriptions for their fields.
            if name.ends_with(".JSONSchemaProps") || name.ends_with(".ExternalDocumentation") {
                continue;
            }
            let definition = &document["definitions"][&name];
            references(definition, "#/definitions/", &mut pending);
            let fields = definition["properties"].as_object().into_iter().flatten();
            let undescribed =
                fields.filter(|(_, field)| field["description"].as_str().is_none_or(str::is_empty));
            undescribed_fields.extend(undescribed.map(|(field, _)| format!("{name}.{field}")));
        }
        assert_eq!(undescribed_fields, [""; 0]);
    }

    #[test]
    fn every_kind_is_described() {
        let document = v2();
        for kind in Kinds::built_in().all() {
            let description = &document["definitions"][kind.openapi_name()]["description"];
            assert!(
                description.as_str().is_some_and(|text| !text.is_empty()),
                "{kind:?}"
            );
        }
    }

    #[test]
    fn kinds_have_the_operations_kubectl_needs() {
        let apps = v3("apis/apps/v1").unwrap();
        let patch =
            &apps["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
        assert_eq!(
            patch["x-kubernetes-group-version-kind"],
            json!({"group": "apps", "version": "v1", "kind": "Deployment"})
        );
        let names: Vec<&str> = patch["parameters"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|parameter| parameter["name"].as_str())
            .collect();
        for name in ["dryRun", "fieldManager", "fieldValidation", "force"] {
            assert!(names.contains(&name), "{name}");
        }
        assert!(
            patch["requestBody"]["content"]
                .get("application/strategic-merge-patch+json")
                .is_some()
        );
        let schema = &apps["components"]["schemas"]["io.k8s.api.apps.v1.Deployment"];
        assert_eq!(
            schema["x-kubernetes-group-version-kind"],
            json!([{"group": "apps", "version": "v1", "kind": "Deployment"}])
        );
    }

    #[test]
    fn merge_strategies_are_published() {
        let document = v2();
        let containers =
            &document["definitions"]["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
        assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
        assert_eq!(containers["x-kubernetes-patch-strategy"], "merge");
        assert_eq!(containers["x-kubernetes-list-type"], "map");
        assert_eq!(containers["x-kubernetes-list-map-keys"], json!(["name"]));
        let selector =
            &document["definitions"]["io.k8s.apimachinery.pkg.apis.meta.v1.LabelSelector"];
        assert_eq!(selector["x-kubernetes-map-type"], "atomic");
        let int_or_string =
            &document["definitions"]["io.k8s.apimachinery.pkg.util.intstr.IntOrString"];
        assert_eq!(int_or_string["format"], "int-or-string");
    }

    #[test]
    fn index_urls_contain_content_hashes() {
        let index = v3_index(&Kinds::built_in());
        let url = index["paths"]["api/v1"]["serverRelativeURL"]
            .as_str()
            .unwrap();
        assert_eq!(
            url,
            format!(
                "/openapi/v3/api/v1?hash={}",
                super::v3(&Kinds::built_in(), "api/v1").unwrap().hash
            )
        );
    }
}
