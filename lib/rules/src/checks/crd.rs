//! CustomResourceDefinition validation.
//!
//! If a part of a CRD version, such as the schema, is identical in all versions, Kubernetes validates that part only
//! once. It reports the errors under the field path that the part had in `apiextensions.k8s.io/v1beta1`. For example,
//! an error in a schema that all versions share is reported under `spec.validation`.

mod defaults;
mod parts;
mod rules;
mod schema;
mod structure;

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{APPROVAL_ANNOTATION, definition_approval, name, one_of};

use super::webhook;

const DEPRECATION_MAX_BYTES: usize = 256;
/// The supported ConversionReview versions.
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// Validates a new or updated CRD.
pub(crate) fn check(object: &Value, errors: &mut Errors) {
    let spec = &object["spec"];
    let names = &spec["names"];
    group(text(spec, "group"), errors);
    one_of(spec, "spec", "scope", &["Cluster", "Namespaced"], errors);
    versions(items(&spec["versions"]), errors);
    for field in ["plural", "singular", "kind", "listKind"] {
        if text(names, field).is_empty() {
            errors.push(FieldError::required(format!("spec.names.{field}"), ""));
        }
    }
    check_names(names, "spec.names", errors);
    conversion(&spec["conversion"], errors);
    if spec["preserveUnknownFields"] == true {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        let error = FieldError::invalid("spec.preserveUnknownFields", true, detail);
        errors.push(error);
    }
    check_names(
        &object["status"]["acceptedNames"],
        "status.acceptedNames",
        errors,
    );
    stored_versions(object, errors);
}

/// Checks that a CRD's names are valid in URL paths and as type names.
pub(crate) fn check_names(names: &Value, path: &str, errors: &mut Errors) {
    let mut label = |field: String, input: &str, mixed_case: bool| {
        let messages = if mixed_case {
            name::label_1035(&input.to_lowercase())
        } else {
            name::label_1035(input)
        };
        let is_item = field.ends_with(']');
        if (is_item || !input.is_empty()) && !messages.is_empty() {
            let allowed = match mixed_case {
                true => "may have mixed case, but should otherwise match: ",
                false => "",
            };
            let detail = format!("{allowed}{}", messages.join(","));
            errors.push(FieldError::invalid(
                format!("{path}.{field}"),
                input,
                detail,
            ));
        }
    };
    for (field, mixed_case) in [
        ("plural", false),
        ("singular", false),
        ("kind", true),
        ("listKind", true),
    ] {
        label(field.to_owned(), text(names, field), mixed_case);
    }

    for list in ["shortNames", "categories"] {
        for (index, input) in items(&names[list]).iter().enumerate() {
            let input = input.as_str().unwrap_or("");
            label(format!("{list}[{index}]"), input, false);
        }
    }

    let kind = text(names, "kind");
    let list = text(names, "listKind");
    if !kind.is_empty() && kind == list {
        let detail = "kind and listKind may not be the same";
        errors.push(FieldError::invalid(
            format!("{path}.listKind"),
            list,
            detail,
        ));
    }
}

fn group(group: &str, errors: &mut Errors) {
    let messages = name::subdomain(group);
    if group.is_empty() {
        errors.push(FieldError::required("spec.group", ""));
    } else if !messages.is_empty() {
        let error = FieldError::invalid("spec.group", group, messages.join(","));
        errors.push(error);
    } else if !group.contains('.') {
        let detail = "should be a domain with at least one dot";
        errors.push(FieldError::invalid("spec.group", group, detail));
    }
}

fn versions(versions: &[Value], errors: &mut Errors) {
    for (index, version) in versions.iter().enumerate() {
        if version["schema"]["openAPIV3Schema"].is_null() {
            let path = format!("spec.versions[{index}].schema.openAPIV3Schema");
            errors.push(FieldError::required(path, ""));
        }
    }

    let is_identical = |field: &str| {
        let first = versions.first().map(|version| &version[field]);
        versions
            .iter()
            .all(|version| Some(&version[field]) == first)
    };
    let status = |version: &Value| version["subresources"]["status"].is_object();
    let mut all: Vec<(String, &Value, bool)> = Vec::new();
    for (index, version) in versions.iter().enumerate() {
        let path = format!("spec.versions[{index}]");
        let input = text(version, "name");
        let messages = name::label_1035(input);
        if !messages.is_empty() {
            let detail = messages.join(",");
            errors.push(FieldError::invalid(format!("{path}.name"), input, detail));
        }
        deprecation(version, &path, errors);
        all.push((path, version, status(version)));
    }

    // If a field such as the schema or the subresources is identical in all CRD versions, validate it once. Otherwise
    // validate it separately for each version.
    let any_status = versions.iter().any(status);
    let distinct_parts = |field: &str, common: &str| -> Vec<(String, &Value, bool)> {
        match all.first() {
            Some((_, version, _)) if is_identical(field) => {
                vec![(format!("spec.{common}"), *version, any_status)]
            }
            _ => all
                .iter()
                .map(|(path, version, status)| (format!("{path}.{field}"), *version, *status))
                .collect(),
        }
    };
    for (path, version, status) in distinct_parts("schema", "validation") {
        let path = format!("{path}.openAPIV3Schema");
        schema::check(&version["schema"]["openAPIV3Schema"], &path, status, errors);
    }

    for (path, version, _) in distinct_parts("subresources", "subresources") {
        parts::scale(&version["subresources"]["scale"], &path, errors);
    }
    for (path, version, _) in distinct_parts("additionalPrinterColumns", "additionalPrinterColumns")
    {
        parts::columns(&version["additionalPrinterColumns"], &path, errors);
    }

    for (path, version, _) in distinct_parts("selectableFields", "selectableFields") {
        let schema = &version["schema"]["openAPIV3Schema"];
        parts::selectable(&version["selectableFields"], schema, &path, errors);
    }
    let names: Vec<&str> = versions
        .iter()
        .map(|version| text(version, "name"))
        .collect();
    let mut invalid = |detail: &str| {
        errors.push(FieldError::invalid("spec.versions", json!(names), detail));
    };
    if BTreeSet::from_iter(&names).len() < names.len() {
        invalid("must contain unique version names");
    }
    if versions
        .iter()
        .filter(|version| version["storage"] == true)
        .count()
        != 1
    {
        invalid("must have exactly one version marked as storage version");
    }
}

/// Validates a version's `deprecationWarning`.
fn deprecation(version: &Value, path: &str, errors: &mut Errors) {
    let Some(warning) = version["deprecationWarning"].as_str() else {
        return;
    };
    let mut invalid = |detail: String| {
        let path = format!("{path}.deprecationWarning");
        errors.push(FieldError::invalid(path, warning, detail));
    };
    if version["deprecated"] != true {
        return invalid("can only be set for deprecated versions".to_owned());
    }
    if warning.len() > DEPRECATION_MAX_BYTES {
        let detail = format!("must be <= {DEPRECATION_MAX_BYTES} characters long");
        invalid(detail);
    }
    if warning.is_empty() {
        invalid("must not be an empty string".to_owned());
    }
    if let Some((index, _)) = warning
        .char_indices()
        .find(|(_, character)| character.is_control())
    {
        invalid(format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {index}"
        ));
    }
}

fn conversion(conversion: &Value, errors: &mut Errors) {
    const PATH: &str = "spec.conversion";
    one_of(conversion, PATH, "strategy", &["None", "Webhook"], errors);
    let webhook = &conversion["webhook"];
    let config = webhook.get("clientConfig");
    let path = format!("{PATH}.webhookClientConfig");
    let reviews = items(&webhook["conversionReviewVersions"]);
    let reviews_path = format!("{PATH}.conversionReviewVersions");
    if text(conversion, "strategy") != "Webhook" {
        let detail = "should not be set when strategy is not set to Webhook";
        if config.is_some() {
            errors.push(FieldError::forbidden(path, detail));
        }
        if !reviews.is_empty() {
            errors.push(FieldError::forbidden(reviews_path, detail));
        }
        return;
    }

    match config {
        Some(config) => webhook::client(config, &path, errors),
        None => {
            let detail = "required when strategy is set to Webhook";
            errors.push(FieldError::required(path, detail));
        }
    }

    if reviews.is_empty() {
        return errors.push(FieldError::required(reviews_path, ""));
    }
    let mut seen = BTreeSet::new();
    for (index, version) in reviews.iter().enumerate() {
        let mut invalid = |detail: String| {
            let path = format!("{reviews_path}[{index}]");
            errors.push(FieldError::invalid(path, version.clone(), detail));
        };
        if !seen.insert(version.as_str()) {
            invalid("duplicate version".to_owned());
            continue;
        }
        for message in name::label_1035(version.as_str().unwrap_or("")) {
            invalid(message);
        }
    }

    let supported = |version: &Value| {
        version
            .as_str()
            .is_some_and(|name| REVIEW_VERSIONS.contains(&name))
    };
    if !reviews.iter().any(supported) {
        let detail = format!(
            "must include at least one of {}",
            REVIEW_VERSIONS.join(", ")
        );
        errors.push(FieldError::invalid(reviews_path, json!(reviews), detail));
    }
}

/// Checks that `spec.versions` includes every version in which objects may still be stored.
fn stored_versions(object: &Value, errors: &mut Errors) {
    const PATH: &str = "status.storedVersions";
    let stored = items(&object["status"]["storedVersions"]);
    let versions = items(&object["spec"]["versions"]);
    if stored.is_empty() {
        let detail = "must have at least one stored version";
        return errors.push(FieldError::invalid(PATH, json!([]), detail));
    }

    // Check that `status.storedVersions` includes the storage version. Only the first two versions with `storage: true`
    // are checked, because a CRD with more than one is reported as a separate error.
    for version in versions
        .iter()
        .filter(|version| version["storage"] == true)
        .take(2)
    {
        if !stored.contains(&version["name"]) {
            let detail = format!("must have the storage version {}", text(version, "name"));
            errors.push(FieldError::invalid(PATH, json!(stored), detail));
        }
    }

    let version_names: BTreeSet<_> = versions
        .iter()
        .map(|version| version["name"].as_str())
        .collect();
    for (index, version) in stored.iter().enumerate() {
        if version_names.contains(&version.as_str()) {
            continue;
        }
        let input = version.as_str().unwrap_or("");
        let detail = format!(
            "missing from spec.versions; {input} was previously a storage version, and must remain in spec.versions until a \
             storage migration ensures no data remains persisted in {input} and removes {input} from status.storedVersions"
        );
        errors.push(FieldError::invalid(
            format!("{PATH}[{index}]"),
            input,
            detail,
        ));
    }
}

/// Rejects changes to a CRD's immutable fields. `group` and `names.plural` are always immutable. `scope` and
/// `names.kind` become immutable once the CRD is established.
pub(crate) fn check_update(new: &Value, old: &Value, errors: &mut Errors) {
    let established = items(&old["status"]["conditions"])
        .iter()
        .any(|condition| condition["type"] == "Established" && condition["status"] == "True");
    let immutable_when_established = [("scope", ""), ("names", "kind")];
    let always_immutable = [("group", ""), ("names", "plural")];
    for (field, part) in immutable_when_established
        .iter()
        .filter(|_| established)
        .chain(&always_immutable)
    {
        let value_of = |object: &Value| match *part {
            "" => object["spec"][*field].clone(),
            part => object["spec"][*field][part].clone(),
        };
        if value_of(new) != value_of(old) {
            let dot = if part.is_empty() { "" } else { "." };
            let path = format!("spec.{field}{dot}{part}");
            errors.push(FieldError::invalid(
                path,
                value_of(new),
                "field is immutable",
            ));
        }
    }
}

/// Checks that a CRD in a group under `k8s.io` or `kubernetes.io` has a valid `api-approved.kubernetes.io` annotation.
pub(crate) fn check_approval(new: &Value, old: Option<&Value>, errors: &mut Errors) {
    let reason = |object: &Value| definition_approval(object).map(|(_, reason, _)| reason);
    let path = format!("metadata.annotations[{APPROVAL_ANNOTATION}]");
    match definition_approval(new) {
        Some((_, reason_now, _)) if old.and_then(reason) == Some(reason_now) => {}
        Some((_, "MissingAnnotation", detail)) => errors.push(FieldError::required(path, detail)),
        Some((_, "InvalidAnnotation", detail)) => {
            let input = meta::annotation(new, APPROVAL_ANNOTATION).unwrap_or("");
            errors.push(FieldError::invalid(path, input, detail));
        }
        _ => {}
    }
}

/// Returns warnings for unrecognized formats in a CRD's schemas.
pub(crate) fn unknown_formats(object: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for version in items(&object["spec"]["versions"]) {
        schema::for_each_schema(&version["schema"]["openAPIV3Schema"], &mut |schema| {
            let format = text(schema, "format");
            if !format.is_empty()
                && !trireme_formats::schema::is_known(text(schema, "type"), format)
            {
                found.push(format!("unrecognized format {format:?}"));
            }
        });
    }
    found.dedup();
    found
}

#[cfg(test)]
mod tests;
