//! Parses manifest files.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use trireme_model::kinds::Kinds;
use trireme_model::schema::FieldValidation;
use trireme_model::{manifest, meta};
use trireme_rules::schema;

use crate::error::{InputError, Problem};

/// The kinds that are simulated, in the order of their creation. Pods precede their owners, which adopt them.
#[rustfmt::skip]
pub const SIMULATED_KINDS: [&str; 25] = [
    "Node", "Namespace", "PriorityClass", "RuntimeClass",
    "ConfigMap", "ServiceAccount", "LimitRange", "PersistentVolumeClaim", "Service",
    "PeerAuthentication", "AuthorizationPolicy", "DestinationRule", "VirtualService", "ServiceEntry", "Sidecar",
    "HTTPRoute", "PodGroup", "PodDisruptionBudget", "Pod", "ReplicaSet", "Deployment", "StatefulSet", "DaemonSet", "Job",
    "ResourceQuota",
];
/// The API versions in which an unknown kind is a typo, because no CRD can extend them.
const CLOSED_API_VERSIONS: [&str; 2] = ["v1", "apps/v1"];

/// An object, and the location from which it was read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Source {
    /// The file and document of the object, as errors and findings print it.
    pub location: String,
    /// The object.
    pub object: Value,
}

impl Source {
    /// Parses the documents of a file, expands lists, and rejects unknown fields in simulated kinds. Duplicate keys are
    /// reported to `warn`.
    pub fn parse(
        file: &str,
        bytes: &[u8],
        mut warn: impl FnMut(String),
    ) -> Result<Vec<Source>, InputError> {
        let mut sources = Vec::new();
        for (number, document) in manifest::parse_file(bytes) {
            let location = format!("{file}, document {number}");
            let located = |problem| InputError::new(&location, problem);

            let document = document.map_err(|error| located(Problem::Malformed(error.message)))?;
            document.warnings(&location).into_iter().for_each(&mut warn);

            for mut object in document.into_objects() {
                check_object(file, &mut object).map_err(located)?;
                sources.push(Source {
                    location: location.clone(),
                    object,
                });
            }
        }
        Ok(sources)
    }
}

/// Checks an object's type and, if it is simulated, its fields.
fn check_object(file: &str, object: &mut Value) -> Result<(), Problem> {
    let api_version = meta::api_version(object);
    let kind_name = meta::kind(object);
    if kind_name.is_empty() && file.ends_with("Chart.yaml") {
        return Err(Problem::HelmChart);
    }
    if api_version.is_empty() || kind_name.is_empty() {
        return Err(Problem::MissingTypeMeta);
    }

    let kinds = Kinds::built_in();
    match kinds.find_kind(api_version, kind_name) {
        None if CLOSED_API_VERSIONS.contains(&api_version) => Err(Problem::UnknownKind {
            api_version: api_version.into(),
            kind: kind_name.into(),
        }),
        Some(kind) if SIMULATED_KINDS.contains(&kind_name) => {
            schema::check(kind, object, FieldValidation::Strict)
                .map_err(|error| Problem::Malformed(error.message))?;
            Ok(())
        }
        _ => Ok(()),
    }
}
