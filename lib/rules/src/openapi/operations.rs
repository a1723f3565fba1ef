//! OpenAPI paths and operations for every kind and subresource.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use trireme_model::kinds::Kind;

use super::definitions::META;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecVersion {
    V2,
    V3,
}

const PATCH_TYPES: [&str; 4] = [
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

/// A query parameter: name, type and description.
type Parameter = (&'static str, &'static str, &'static str);
const DRY_RUN: Parameter = (
    "dryRun",
    "string",
    "If 'All', the request is processed but nothing is persisted.",
);
const FIELD_MANAGER: Parameter = (
    "fieldManager",
    "string",
    "Name of the actor that makes the change.",
);
const FIELD_VALIDATION: Parameter = (
    "fieldValidation",
    "string",
    "How to handle unknown and duplicate fields: Ignore, Warn or Strict.",
);
const FORCE: Parameter = (
    "force",
    "boolean",
    "Take ownership of conflicting fields from other field managers (server-side apply only).",
);
const WRITE: [Parameter; 3] = [DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION];
const PATCH: [Parameter; 4] = [DRY_RUN, FIELD_MANAGER, FIELD_VALIDATION, FORCE];
const DELETE: [Parameter; 4] = [
    DRY_RUN,
    (
        "gracePeriodSeconds",
        "integer",
        "Seconds that the object is given to terminate before it is deleted.",
    ),
    (
        "orphanDependents",
        "boolean",
        "Deprecated: use propagationPolicy.",
    ),
    (
        "propagationPolicy",
        "string",
        "How dependents are garbage collected: Orphan, Background or Foreground.",
    ),
];
const LIST: [Parameter; 10] = [
    (
        "allowWatchBookmarks",
        "boolean",
        "Request BOOKMARK events in a watch.",
    ),
    (
        "continue",
        "string",
        "The continue token returned with the previous page.",
    ),
    (
        "fieldSelector",
        "string",
        "A selector to restrict the list of returned objects by their fields.",
    ),
    (
        "labelSelector",
        "string",
        "A selector to restrict the list of returned objects by their labels.",
    ),
    (
        "limit",
        "integer",
        "Maximum number of objects to return in one response.",
    ),
    (
        "resourceVersion",
        "string",
        "Constrains the resource version that a list is served from, or sets where a watch starts.",
    ),
    (
        "resourceVersionMatch",
        "string",
        "How resourceVersion is applied: Exact or NotOlderThan.",
    ),
    (
        "sendInitialEvents",
        "boolean",
        "Begin a watch with synthetic events for the existing objects.",
    ),
    (
        "timeoutSeconds",
        "integer",
        "Timeout for the call, in seconds.",
    ),
    ("watch", "boolean", "Watch for changes instead of listing."),
];

/// One HTTP operation on a path.
struct Operation<'a> {
    method: &'static str,
    /// The value of the operation's `x-kubernetes-action` OpenAPI extension, such as `get`.
    action: &'static str,
    parameters: &'static [Parameter],
    /// Name of the OpenAPI definition that describes the request body, if the operation has one.
    body: Option<String>,
    /// Name of the OpenAPI definition that describes the response body.
    response: String,
    /// Group, version and kind of the object that the operation acts on.
    gvk: (&'a str, &'a str, &'a str),
    /// True if the operation accepts strategic merge patches.
    strategic: bool,
}

impl<'a> Operation<'a> {
    fn new(
        kind: &'a Kind,
        method: &'static str,
        action: &'static str,
        parameters: &'static [Parameter],
    ) -> Operation<'a> {
        Operation {
            method,
            action,
            parameters,
            body: None,
            response: kind.openapi_name(),
            gvk: (kind.group(), kind.version(), kind.kind()),
            strategic: !kind.is_custom(),
        }
    }
}

/// Adds the paths of a kind and returns the names of the definitions that they reference.
pub fn add_paths(
    kind: &Kind,
    spec_version: SpecVersion,
    paths: &mut Map<String, Value>,
) -> BTreeSet<String> {
    let mut used = BTreeSet::new();
    for (path, operations) in kind_paths(kind) {
        let mut item = Map::new();
        let names: Vec<Value> = ["namespace", "name"]
            .into_iter()
            .filter(|name| path.contains(&format!("{{{name}}}")))
            .map(|name| path_parameter(name, spec_version))
            .collect();
        if !names.is_empty() {
            item.insert("parameters".to_owned(), Value::Array(names));
        }
        for operation in operations {
            used.insert(operation.response.clone());
            used.extend(operation.body.clone());
            let id = operation_id(kind, &path, &operation);
            item.insert(
                operation.method.to_owned(),
                render(&operation, &id, spec_version),
            );
        }
        paths.insert(path, Value::Object(item));
    }
    used
}

fn kind_paths(kind: &Kind) -> Vec<(String, Vec<Operation<'_>>)> {
    let root = if kind.group().is_empty() {
        format!("/api/{}", kind.version())
    } else {
        format!("/apis/{}/{}", kind.group(), kind.version())
    };
    let all_namespaces = format!("{root}/{}", kind.plural());
    let collection = if kind.is_namespaced() {
        format!("{root}/namespaces/{{namespace}}/{}", kind.plural())
    } else {
        all_namespaces.clone()
    };

    let list = || Operation {
        response: kind.list_openapi_name(),
        ..Operation::new(kind, "get", "list", &LIST)
    };
    let mut in_collection = Vec::new();
    if kind.has_verb("list") {
        in_collection.push(list());
    }

    if kind.has_verb("create") {
        in_collection.push(Operation {
            body: Some(kind.openapi_name()),
            ..Operation::new(kind, "post", "post", &WRITE)
        });
    }

    if kind.has_verb("deletecollection") {
        in_collection.push(Operation {
            body: Some(format!("{META}DeleteOptions")),
            response: format!("{META}Status"),
            ..Operation::new(kind, "delete", "deletecollection", &DELETE)
        });
    }

    let mut paths = vec![(collection.clone(), in_collection)];
    if kind.is_namespaced() && kind.has_verb("list") {
        paths.push((all_namespaces, vec![list()]));
    }
    if kind.has_verb("get") {
        let item = format!("{collection}/{{name}}");
        let gvk = (kind.group(), kind.version(), kind.kind());
        paths.push((
            item.clone(),
            item_operations(kind, kind.verbs(), gvk, kind.openapi_name()),
        ));
        for part in kind.subresources() {
            let definition = match &part.answer {
                Some(other) if !other.definition.is_empty() => other.definition.to_owned(),
                _ => kind.openapi_name(),
            };
            let gvk = kind.subresource_gvk(part);
            let mut operations = item_operations(kind, part.verbs, gvk, definition.clone());
            if part.verbs.contains(&"create") {
                let post = Operation::new(kind, "post", "post", &WRITE);
                operations.push(Operation {
                    body: Some(definition.clone()),
                    response: definition,
                    gvk,
                    ..post
                });
            }
            if gvk.2.ends_with("Options") || part.name == "log" {
                for operation in &mut operations {
                    operation.action = "connect";
                    operation.body = None;
                }
            }
            paths.push((format!("{item}/{}", part.name), operations));
        }
    }
    paths
}

fn item_operations<'a>(
    kind: &'a Kind,
    verbs: &[&str],
    gvk: (&'a str, &'a str, &'a str),
    definition: String,
) -> Vec<Operation<'a>> {
    let mut operations = Vec::new();
    for verb in verbs {
        let (method, action, parameters, body): (_, _, &'static [Parameter], _) = match *verb {
            "get" => ("get", "get", &[], None),
            "update" => ("put", "put", &WRITE, Some(definition.clone())),
            "patch" => ("patch", "patch", &PATCH, Some(format!("{META}Patch"))),
            "delete" => (
                "delete",
                "delete",
                &DELETE,
                Some(format!("{META}DeleteOptions")),
            ),
            _ => continue,
        };

        let response = if *verb == "delete" {
            format!("{META}Status")
        } else {
            definition.clone()
        };
        operations.push(Operation {
            method,
            action,
            parameters,
            body,
            response,
            gvk,
            strategic: !kind.is_custom(),
        });
    }
    operations
}

/// Returns the `operationId`. It is unique and matches Kubernetes, because generated clients derive method names from
/// it.
fn operation_id(kind: &Kind, path: &str, operation: &Operation<'_>) -> String {
    let verb = match operation.action {
        "get" => "read",
        "post" => "create",
        "put" => "replace",
        "deletecollection" => "delete",
        other => other,
    };
    let group = match kind.group() {
        "" => "core",
        group => group.trim_end_matches(".k8s.io"),
    };
    let tail = path.rsplit('/').next().unwrap_or("");
    let in_namespace = path.contains("{namespace}");
    let parts = [
        (true, group),
        (true, kind.version()),
        (verb == "connect", operation.method),
        (operation.action == "deletecollection", "Collection"),
        (in_namespace, "Namespaced"),
        (true, kind.kind()),
        (path.contains("{name}/"), tail),
        (kind.is_namespaced() && !in_namespace, "ForAllNamespaces"),
    ];
    let included = parts.into_iter().filter(|(is_included, _)| *is_included);
    included.fold(verb.to_owned(), |id, (_, part)| id + &camel(part))
}

fn camel(text: &str) -> String {
    text.split(['.', '-'])
        .filter(|word| !word.is_empty())
        .map(|word| word[..1].to_uppercase() + &word[1..])
        .collect()
}

fn path_parameter(name: &str, spec_version: SpecVersion) -> Value {
    let description = if name == "name" {
        "name of the object"
    } else {
        "namespace of the object"
    };
    parameter(name, "path", "string", description, spec_version)
}

fn parameter(
    name: &str,
    location: &str,
    kind: &str,
    description: &str,
    spec_version: SpecVersion,
) -> Value {
    let mut parameter = json!({"name": name, "in": location, "description": description});
    if location == "path" {
        parameter["required"] = true.into();
    }
    match spec_version {
        SpecVersion::V2 => {
            parameter["type"] = kind.into();
            parameter["uniqueItems"] = true.into();
        }
        SpecVersion::V3 => parameter["schema"] = json!({"type": kind, "uniqueItems": true}),
    }
    parameter
}

fn render(operation: &Operation<'_>, id: &str, spec_version: SpecVersion) -> Value {
    let mut parameters: Vec<Value> = operation
        .parameters
        .iter()
        .map(|(name, kind, description)| parameter(name, "query", kind, description, spec_version))
        .collect();
    let gvk =
        json!({"group": operation.gvk.0, "version": operation.gvk.1, "kind": operation.gvk.2});
    let is_patch = operation.method == "patch";

    // Omit strategic merge patch from the advertised patch types of custom resources, which do not support it. kubectl
    // chooses its patch type from the advertised types.
    let patch_types = if operation.strategic {
        &PATCH_TYPES[..]
    } else {
        &PATCH_TYPES[..3]
    };
    let mut rendered = json!({
        "operationId": id,
        "x-kubernetes-action": operation.action,
        "x-kubernetes-group-version-kind": gvk,
    });
    match spec_version {
        SpecVersion::V2 => {
            let reference = |name: &str| json!({"$ref": format!("#/definitions/{name}")});
            if let Some(body) = &operation.body {
                parameters.push(json!({"name": "body", "in": "body", "required": true, "schema": reference(body)}));
            }
            rendered["consumes"] = if is_patch {
                patch_types.into()
            } else {
                json!(["*/*"])
            };
            rendered["produces"] = json!(["application/json", "application/yaml"]);
            rendered["responses"] =
                json!({"200": {"description": "OK", "schema": reference(&operation.response)}});
        }
        SpecVersion::V3 => {
            let content =
                |name: &str| json!({"schema": {"$ref": format!("#/components/schemas/{name}")}});
            if let Some(body) = &operation.body {
                let types: &[&str] = if is_patch { patch_types } else { &["*/*"] };
                let bodies: Map<String, Value> = types
                    .iter()
                    .map(|kind| ((*kind).to_owned(), content(body)))
                    .collect();
                rendered["requestBody"] =
                    json!({"content": bodies, "required": operation.method != "delete"});
            }
            rendered["responses"] = json!({"200": {"description": "OK", "content": {"application/json": content(&operation.response)}}});
        }
    }

    if !parameters.is_empty() {
        rendered["parameters"] = Value::Array(parameters);
    }
    rendered
}
