//! Parses a CRD into the kinds that it defines.

use std::sync::Arc;

use serde_json::Value;
use trireme_formats::name;

use super::version::priority;
use super::{Common, Custom, InvalidCrd, ParsedCrd, ScalePaths, Version};
use crate::json::{items, text};
use crate::kinds::row::{SCALE, STATUS};
use crate::kinds::{Kind, Memo};
use crate::meta;

impl ParsedCrd {
    /// Parses a CRD, which was already validated when it was written. A CRD that is not established defines no kinds.
    /// Returns an error if the CRD's names are invalid.
    pub fn read(object: &Value) -> Result<ParsedCrd, InvalidCrd> {
        let definition = meta::name(object);
        let kinds = match is_established(object) {
            true => kinds(definition, object).map_err(|(field, reason)| InvalidCrd {
                definition: definition.to_owned(),
                field: field.to_owned(),
                reason,
            })?,
            false => Vec::new(),
        };
        Ok(ParsedCrd {
            is_experimental: crate::kinds::gateway_api::is_experimental_crd(object),
            name: definition.to_owned(),
            kinds,
        })
    }
}

/// Returns true if the CRD has the condition with the status `True`.
fn has_condition(object: &Value, condition: &str) -> bool {
    items(&object["status"]["conditions"])
        .iter()
        .any(|entry| entry["type"] == condition && entry["status"] == "True")
}

/// Returns true if the CRD is established. A CRD that has no status at all, for example because it was never stored,
/// counts as established.
fn is_established(object: &Value) -> bool {
    object.get("status").is_none() || has_condition(object, "Established")
}

/// Builds one `Kind` for each version that a CRD serves. On failure, returns the path of the invalid CRD field and the
/// reason.
fn kinds(definition: &str, object: &Value) -> Result<Vec<Kind>, (&'static str, String)> {
    let spec = &object["spec"];
    // Use the accepted names from the status, which can differ from the names that the spec requests.
    let names = match object.get("status") {
        Some(status) => &status["acceptedNames"],
        None => &spec["names"],
    };
    let subdomain = |owner: &Value, field: &str, path| {
        let value = text(owner, field);
        match name::subdomain(value).into_iter().next() {
            Some(problem) => Err((path, format!("{value:?}: {problem}"))),
            None => Ok(value.to_owned()),
        }
    };

    let group = subdomain(spec, "group", "spec.group")?;
    let plural = subdomain(names, "plural", "spec.names.plural")?;
    let kind = text(names, "kind").to_owned();
    if !kind.starts_with(|character: char| character.is_ascii_alphabetic()) {
        return Err((
            "spec.names.kind",
            format!("{kind:?} must start with a letter"),
        ));
    }

    let namespaced = match text(spec, "scope") {
        "Namespaced" => true,
        "Cluster" => false,
        other => {
            let reason = format!("{other:?} is not one of Cluster, Namespaced");
            return Err(("spec.scope", reason));
        }
    };
    let mut versions: Vec<&Value> = items(&spec["versions"]).iter().collect();
    versions.sort_by_key(|version| priority(text(version, "name")));

    let Some(stored) = versions
        .iter()
        .position(|version| version["storage"] == true)
    else {
        let reason = "must have exactly one version marked as storage version";
        return Err(("spec.versions", reason.to_owned()));
    };
    let or = |field: &str, otherwise: String| match text(names, field) {
        "" => otherwise,
        value => value.to_owned(),
    };
    let list = |field: &str| {
        let value = items(&names[field]).iter().filter_map(Value::as_str);
        value.map(str::to_owned).collect::<Vec<String>>()
    };
    let conversion = &spec["conversion"];
    let common = Arc::new(Common {
        definition: definition.to_owned(),
        list_kind: or("listKind", format!("{kind}List")),
        singular: or("singular", kind.to_lowercase()),
        short_names: list("shortNames"),
        categories: list("categories"),
        namespaced,
        storage: format!("/registry/{group}/{plural}"),
        versions: versions
            .iter()
            .map(|version| Version::read(version, &versions, &group, &kind, namespaced))
            .collect(),
        stored,
        webhook: (text(conversion, "strategy") == "Webhook").then(|| conversion["webhook"].clone()),
        terminating: has_condition(object, "Terminating"),
        // True if the CRD has one version and has never been changed. All of its objects were then stored with the
        // current schema.
        single_revision: versions.len() == 1 && meta::generation(object) <= 1,
        group,
        kind,
        plural,
    });

    let served = |index: &usize| common.versions[*index].served;
    let served_kinds = (0..versions.len())
        .filter(served)
        .map(|index| Kind::custom(Custom::new(&common, index)));
    Ok(served_kinds.collect())
}

impl Version {
    fn read(version: &Value, all: &[&Value], group: &str, kind: &str, namespaced: bool) -> Version {
        let version_name = text(version, "name");
        let domain: Vec<&str> = group.split('.').rev().collect();
        let subresources = &version["subresources"];
        let selectable = items(&version["selectableFields"])
            .iter()
            .map(|field| text(field, "jsonPath").trim_start_matches('.'));
        let common = ["metadata.name", "metadata.namespace"]
            .into_iter()
            .take(if namespaced { 2 } else { 1 });
        Version {
            name: version_name.to_owned(),
            package: format!("{}.{version_name}", domain.join(".")),
            served: version["served"] == true,
            subresources: match (
                subresources["scale"].is_object(),
                subresources["status"].is_object(),
            ) {
                (true, true) => &[SCALE, STATUS],
                (true, false) => &[SCALE],
                (false, true) => &[STATUS],
                (false, false) => &[],
            },
            raw_schema: version["schema"]["openAPIV3Schema"]
                .to_string()
                .into_boxed_str(),
            parsed_schema: Memo::default(),
            printer_columns: version["additionalPrinterColumns"].clone(),
            parsed_columns: Memo::default(),
            fields: common.chain(selectable).map(str::to_owned).collect(),
            scale: ScalePaths::read(&subresources["scale"]),
            deprecation: (version["deprecated"] == true).then(
                || match version["deprecationWarning"].as_str() {
                    Some(value) => value.to_owned(),
                    None => deprecation(version_name, all, group, kind),
                },
            ),
        }
    }
}

/// Returns the default warning for a deprecated version, which suggests a replacement version if there is one.
fn deprecation(version_name: &str, all: &[&Value], group: &str, kind: &str) -> String {
    let old = format!("{group}/{version_name} {kind} is deprecated");
    let newer = all.iter().find(|version| {
        let name = text(version, "name");
        version["served"] == true
            && version["deprecated"] != true
            && priority(name) < priority(version_name)
    });
    match newer {
        Some(newer) => format!("{old}; use {group}/{} {kind}", text(newer, "name")),
        None => old,
    }
}
