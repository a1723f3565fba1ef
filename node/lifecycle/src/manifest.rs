//! Static pods: parses the manifests that a node runs from local files, with or without an API server.

use std::fmt::Write;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use trireme_model::kinds::POD;
use trireme_model::manifest::{Document, Documents, parse_verbatim};
use trireme_model::object_rules::ObjectRules;
use trireme_model::schema::{self, FieldValidation};
use trireme_model::typed::Typed;
use trireme_model::{meta, mirror_pod};

/// The value of the [`mirror_pod::SOURCE`] annotation for static pods.
const FILE_SOURCE: &str = "file";
/// Number of bytes of the content hash that form the pod UID.
const HASH_BYTES: usize = 16;

/// A parsed static pod manifest.
#[derive(Debug)]
pub struct Manifest {
    /// The static pod that the manifest file defines. Its UID changes whenever the file's content changes.
    pub pod: Pod,
    /// Warnings about unknown or duplicate fields, which are ignored, and about YAML that Kubernetes rejects.
    pub warnings: Vec<String>,
}

/// The reason that a file is not a valid static pod manifest.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("the file is empty")]
    Empty,
    #[error("the file contains {0} objects, but exactly one is required")]
    MultipleObjects(usize),
    #[error("expected a v1 Pod, but found kind {kind:?} with apiVersion {api_version:?}")]
    NotAPod { api_version: String, kind: String },
    #[error("metadata.name is required")]
    MissingName,
    #[error("static pods may not reference {0}")]
    ForbiddenReference(String),
    #[error("{0}")]
    Invalid(String),
}

/// Parses a static pod manifest, which must contain one Pod in YAML or JSON. `bytes` is the content of the file at
/// `path`.
///
/// `rules` defaults and validates the pod as the API server would.
pub fn read(
    bytes: &[u8],
    path: &str,
    node: &str,
    now: Timestamp,
    rules: ObjectRules,
) -> Result<Manifest, ManifestError> {
    let error = match build_pod(parse_verbatim(bytes), path, node, now, rules) {
        Ok(manifest) => return Ok(manifest),
        Err(error) => error,
    };

    // Releases up to 0.2.0 read `value: yes` as a string. An upgrade must not stop a pod that relies on this.
    let Ok(mut manifest) = build_pod(parse_yaml_1_2(bytes), path, node, now, rules) else {
        return Err(error);
    };
    manifest.warnings.push(format!(
        "the file was read as YAML 1.2, because it is invalid as Kubernetes reads it; quote strings such as yes, no and \
         0755: {error}"
    ));
    Ok(manifest)
}

fn parse_yaml_1_2(bytes: &[u8]) -> Documents {
    let document = |(value, duplicates)| Document { value, duplicates };
    schema::parse_documents(bytes)
        .into_iter()
        .map(|(number, parsed)| (number, parsed.map(document)))
        .collect()
}

fn build_pod(
    mut documents: Documents,
    path: &str,
    node: &str,
    now: Timestamp,
    rules: ObjectRules,
) -> Result<Manifest, ManifestError> {
    let Document {
        value: mut object,
        duplicates,
    } = match (documents.pop(), documents.len()) {
        (Some((_, found)), 0) => found.map_err(|status| ManifestError::Invalid(status.message))?,
        (None, _) => return Err(ManifestError::Empty),
        (_, more) => return Err(ManifestError::MultipleObjects(more + 1)),
    };
    let found = (meta::api_version(&object), meta::kind(&object));
    if found != ("v1", "Pod") {
        return Err(ManifestError::NotAPod {
            api_version: found.0.to_owned(),
            kind: found.1.to_owned(),
        });
    }

    let mut warnings = (rules.check_schema)(POD, &mut object, duplicates, FieldValidation::Warn)
        .map_err(|status| ManifestError::Invalid(status.message))?;
    if meta::name(&object).is_empty() {
        return Err(ManifestError::MissingName);
    }
    if let Some(resource) = mirror_pod::referenced_resource(&object) {
        return Err(ManifestError::ForbiddenReference(resource.to_owned()));
    }
    warnings.extend(mirror_pod::csi_volume_warning(&object));

    let uid = uid_of(&object, path, node);
    let name = format!("{}-{node}", meta::name(&object));
    meta::set_name(&mut object, &name);
    if meta::namespace(&object).is_empty() {
        meta::set_namespace(&mut object, "default");
    }

    meta::set_annotation(&mut object, mirror_pod::SOURCE, FILE_SOURCE);
    meta::set_annotation(&mut object, mirror_pod::HASH, &uid);
    meta::set_annotation(&mut object, mirror_pod::SEEN, &meta::timestamp(now));
    object["spec"]["nodeName"] = node.into();

    // Tolerate all `NoExecute` taints, because the node may depend on its static pods to recover.
    let toleration = json!({"operator": "Exists", "effect": "NoExecute"});
    match object["spec"]["tolerations"].as_array_mut() {
        Some(list) if !list.contains(&toleration) => list.push(toleration),
        Some(_) => {}
        None => object["spec"]["tolerations"] = json!([toleration]),
    }

    (rules.apply_defaults)(POD, &mut object);
    (rules.prepare_create)(POD, &mut object, &uid, now);
    let errors = (rules.validate_create)(POD, &object).into_iter();
    let errors: Vec<String> = errors
        .map(|error| format!("{}: {}", error.field, error.body()))
        .collect();
    if !errors.is_empty() {
        return Err(ManifestError::Invalid(errors.join("; ")));
    }
    let pod = Pod::read(object).map_err(|error| ManifestError::Invalid(error.to_string()))?;
    Ok(Manifest { pod, warnings })
}

/// Returns the pod UID, a hash of the node name, the file path and the content.
fn uid_of(object: &Value, path: &str, node: &str) -> String {
    let hash = Sha256::digest(format!("{node}\0{path}\0{object}"));
    let bytes = hash.iter().take(HASH_BYTES);
    bytes.fold(String::new(), |mut text, byte| {
        // Writing to a string cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn annotation<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let annotations = pod.metadata.annotations.as_ref()?;
    annotations.get(name).map(String::as_str)
}

/// Returns true if the pod comes from a manifest file.
pub fn is_static(pod: &Pod) -> bool {
    annotation(pod, mirror_pod::SOURCE) == Some(FILE_SOURCE) && !is_mirror(pod)
}

/// Returns true if the pod is a mirror pod, which represents a static pod in the API server.
pub fn is_mirror(pod: &Pod) -> bool {
    annotation(pod, mirror_pod::MIRROR).is_some()
}

/// Sanitizes a pod from the API server. Removes the annotation that would mark the pod as a static pod. Also removes
/// `managedFields`, which makes up half of a pod's size and is not used on nodes.
pub fn sanitize_api_pod(pod: &mut Pod) {
    pod.metadata.managed_fields = None;
    if is_static(pod)
        && let Some(annotations) = &mut pod.metadata.annotations
    {
        annotations.remove(mirror_pod::SOURCE);
    }
}
