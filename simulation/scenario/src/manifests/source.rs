//! Parses manifest files.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use trireme_model::kinds::Kinds;
use trireme_model::schema::FieldValidation;
use trireme_model::{manifest, meta};
use trireme_rules::schema;

use crate::error::{InputError, Problem};
use crate::location::Origin;

/// The kinds that are simulated, in the order of their creation. Pods precede their owners, which adopt them.
#[rustfmt::skip]
pub const SIMULATED_KINDS: [&str; 36] = [
    "Node", "Namespace", "PriorityClass", "RuntimeClass", "StorageClass", "PersistentVolume", "ConfigMap", "ServiceAccount",
    "PersistentVolumeClaim", "Service", "NetworkPolicy",
    "PeerAuthentication", "AuthorizationPolicy", "DestinationRule", "VirtualService", "ServiceEntry", "Sidecar",
    ISTIO_GATEWAY, "Gateway", "ReferenceGrant", "HTTPRoute", "Ingress",
    "LimitRange", "ResourceQuota",
    "PodGroup", "PodDisruptionBudget", "Pod", "ReplicaSet", "Deployment", "StatefulSet", "DaemonSet", "Job",
    "CronJob", "HorizontalPodAutoscaler", "MutatingWebhookConfiguration", "ValidatingWebhookConfiguration",
];
/// Distinguishes Istio's Gateway from that of the Gateway API.
pub(crate) const ISTIO_GATEWAY: &str = "Gateway.networking.istio.io";
/// The API versions in which an unknown kind is a typo, because no CRD can extend them.
const CLOSED_API_VERSIONS: [&str; 2] = ["v1", "apps/v1"];

/// An object, and the location from which it was read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Source {
    /// The file and document of the object, as errors and findings print it.
    pub location: String,
    /// The object.
    pub object: Value,
    /// The text from which the object was read. An object of a live cluster has none.
    #[serde(skip)]
    pub origin: Option<Origin>,
}

/// Returns the entry of [`SIMULATED_KINDS`] that an object would have.
pub(super) fn kind_key(object: &Value) -> &str {
    match meta::kind(object) {
        "Gateway" if meta::api_version(object).contains(".istio.io/") => ISTIO_GATEWAY,
        kind => kind,
    }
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
        let documents = manifest::parse_file(bytes);
        let origins = Origin::of_documents(file, bytes, documents.len());
        for ((number, document), origin) in documents.into_iter().zip(origins) {
            let location = format!("{file}, document {number}");
            let located = |problem| InputError::new(&location, problem);

            let document = document.map_err(|error| located(Problem::Malformed(error.message)))?;
            document.warnings(&location).into_iter().for_each(&mut warn);

            let is_list = document.value["items"].is_array();
            for (index, mut object) in document.into_objects().into_iter().enumerate() {
                check_object(file, &mut object).map_err(located)?;
                sources.push(Source {
                    location: location.clone(),
                    object,
                    origin: Some(origin.with_item(is_list.then_some(index))),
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

    // The group of a CRD has a dot.
    let has_wrong_version = SIMULATED_KINDS.contains(&kind_name)
        && !api_version.contains('.')
        && !has_removed_api_version(object);
    let kinds = Kinds::built_in();
    match kinds.find_kind(api_version, kind_name) {
        None if CLOSED_API_VERSIONS.contains(&api_version) || has_wrong_version => {
            Err(Problem::UnknownKind {
                api_version: api_version.into(),
                kind: kind_name.into(),
            })
        }
        Some(kind) if SIMULATED_KINDS.contains(&kind_name) => {
            schema::check(kind, object, FieldValidation::Strict)
                .map_err(|error| Problem::Malformed(error.message))?;
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Returns true if Kubernetes has removed the object's API version, so that applying it fails.
pub(super) fn has_removed_api_version(object: &Value) -> bool {
    match meta::api_version(object).split_once('/') {
        Some((
            "apps"
            | "autoscaling"
            | "batch"
            | "extensions"
            | "policy"
            | "rbac.authorization.k8s.io",
            version,
        )) => version.contains("beta"),
        Some(("networking.k8s.io", "v1beta1")) => meta::kind(object).starts_with("Ingress"),
        _ => false,
    }
}
