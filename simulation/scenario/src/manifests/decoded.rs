//! The typed specs of the simulated objects.
//!
//! An object is decoded when it is added. Its JSON remains, because findings cite it and it is what gets deployed.

use std::any::Any;
use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::ValidatingWebhook;
use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::autoscaling::v2 as autoscaling;
use k8s_openapi::api::batch::v1 as batch;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::networking::v1 as networking;
use k8s_openapi::api::policy::v1 as policy;
use k8s_openapi::api::scheduling::v1 as scheduling;
use k8s_openapi::api::storage::v1 as storage;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use trireme_model::istio::{self, gateway_api};
use trireme_model::kinds::Kinds;
use trireme_model::meta;
use trireme_model::schema::FieldValidation;
use trireme_model::status::Status;
use trireme_model::typed::Typed;
use trireme_rules::{defaults, schema, validate};

use super::Manifests;
use super::source::{Source, kind_key};
use super::workload::{Controller, WorkloadSpec};
use crate::error::{InputError, Problem};
use crate::json::{items_mut, remove};

/// An object of the manifests, with its typed spec.
pub(crate) struct Decoded<'a, S> {
    pub(crate) object: &'a Value,
    pub(crate) spec: &'a S,
}

pub(crate) type Autoscaler<'a> = Decoded<'a, autoscaling::HorizontalPodAutoscalerSpec>;
pub(crate) type Budget<'a> = Decoded<'a, policy::PodDisruptionBudgetSpec>;
pub(crate) type Claim<'a> = Decoded<'a, core::PersistentVolumeClaimSpec>;
pub(crate) type DestinationRule<'a> = Decoded<'a, istio::DestinationRuleSpec>;
pub(crate) type HttpRoute<'a> = Decoded<'a, gateway_api::RouteSpec>;
pub(crate) type NetworkPolicy<'a> = Decoded<'a, networking::NetworkPolicySpec>;
pub(crate) type Service<'a> = Decoded<'a, core::ServiceSpec>;
pub(crate) type VirtualService<'a> = Decoded<'a, istio::VirtualServiceSpec>;

impl<S> Clone for Decoded<'_, S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S> Copy for Decoded<'_, S> {}

impl<'a, S> Decoded<'a, S> {
    pub(crate) fn namespace(&self) -> &'a str {
        meta::namespace(self.object)
    }
}

/// The kinds that configure admission webhooks.
pub const WEBHOOK_KINDS: [&str; 2] = [
    "MutatingWebhookConfiguration",
    "ValidatingWebhookConfiguration",
];

/// An object of either of the [`WEBHOOK_KINDS`]. A mutating webhook has all fields of a validating one.
#[derive(Deserialize)]
pub(super) struct WebhookConfiguration {
    #[serde(default)]
    pub(super) webhooks: Vec<ValidatingWebhook>,
}

impl Typed for WebhookConfiguration {
    fn read(value: Value) -> serde_json::Result<Self> {
        serde_json::from_value(value)
    }
}

/// Returns true if an optional list has no items.
pub(crate) fn is_empty<T>(list: &Option<Vec<T>>) -> bool {
    list.as_ref().is_none_or(Vec::is_empty)
}

/// Treats a negative number, which the API server rejects, as absent.
pub(super) fn unsigned(number: Option<impl TryInto<u64>>) -> Option<u64> {
    number?.try_into().ok()
}

/// The typed spec of a kind. For a kind without a spec, it is the whole object.
pub(crate) trait Spec: Any {
    /// The kind's entry in [`SIMULATED_KINDS`](super::SIMULATED_KINDS).
    const KIND: &str;
}

type AnySpec = Arc<dyn Any + Send + Sync>;

/// Declares the spec of each kind, as `KIND: OBJECT_TYPE => SPEC_TYPE`, followed by `in spec` if the spec is a field.
macro_rules! specs {
    ($($kind:literal: $object:ty => $spec:ty $(, in $field:ident)?;)*) => {
        $(impl Spec for $spec {
            const KIND: &str = $kind;
        })*

        fn decode_spec(object: &Value) -> Result<Option<AnySpec>, Problem> {
            Ok(Some(match kind_key(object) {
                $($kind => {
                    // Some kinds require their spec, and others make it optional.
                    let spec: Option<$spec> = read::<$object>(object)?$(.$field)?.into();
                    Arc::new(spec.unwrap_or_default())
                })*
                _ => return Ok(None),
            }))
        }
    };
}

specs! {
    "AuthorizationPolicy": istio::AuthorizationPolicy => istio::AuthorizationPolicySpec, in spec;
    "DestinationRule": istio::DestinationRule => istio::DestinationRuleSpec, in spec;
    "Gateway": gateway_api::Gateway => gateway_api::GatewaySpec, in spec;
    "Gateway.networking.istio.io": istio::Gateway => istio::GatewaySpec, in spec;
    "HorizontalPodAutoscaler": autoscaling::HorizontalPodAutoscaler => autoscaling::HorizontalPodAutoscalerSpec, in spec;
    "HTTPRoute": gateway_api::Route => gateway_api::RouteSpec, in spec;
    "Ingress": networking::Ingress => networking::IngressSpec, in spec;
    "LimitRange": core::LimitRange => core::LimitRangeSpec, in spec;
    "NetworkPolicy": networking::NetworkPolicy => networking::NetworkPolicySpec, in spec;
    "PeerAuthentication": istio::PeerAuthentication => istio::PeerAuthenticationSpec, in spec;
    "PersistentVolume": core::PersistentVolume => core::PersistentVolumeSpec, in spec;
    "PersistentVolumeClaim": core::PersistentVolumeClaim => core::PersistentVolumeClaimSpec, in spec;
    "Pod": core::Pod => core::PodSpec, in spec;
    "PodDisruptionBudget": policy::PodDisruptionBudget => policy::PodDisruptionBudgetSpec, in spec;
    "PriorityClass": scheduling::PriorityClass => scheduling::PriorityClass;
    "Service": core::Service => core::ServiceSpec, in spec;
    "StorageClass": storage::StorageClass => storage::StorageClass;
    "VirtualService": istio::VirtualService => istio::VirtualServiceSpec, in spec;
}

/// A simulated object. Only its source is serialized.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "Source")]
pub(super) struct Entry {
    #[serde(flatten)]
    pub(super) source: Source,
    /// Absent for a kind whose fields no rule reads.
    #[serde(skip)]
    spec: Option<AnySpec>,
}

impl Entry {
    pub(super) fn decoded<S: Any>(&self) -> Option<Decoded<'_, S>> {
        Some(Decoded {
            object: &self.source.object,
            spec: self.spec.as_ref()?.downcast_ref()?,
        })
    }
}

impl TryFrom<Source> for Entry {
    type Error = InputError;

    fn try_from(source: Source) -> Result<Entry, InputError> {
        let spec =
            decode(&source.object).map_err(|problem| InputError::new(&source.location, problem))?;
        Ok(Entry { source, spec })
    }
}

fn decode(object: &Value) -> Result<Option<AnySpec>, Problem> {
    let controller = match meta::kind(object) {
        "Deployment" => {
            Controller::Deployment(read::<apps::Deployment>(object)?.spec.unwrap_or_default())
        }
        "StatefulSet" => {
            Controller::StatefulSet(read::<apps::StatefulSet>(object)?.spec.unwrap_or_default())
        }
        "DaemonSet" => {
            Controller::DaemonSet(read::<apps::DaemonSet>(object)?.spec.unwrap_or_default())
        }
        "Job" => Controller::Job(read::<batch::Job>(object)?.spec.unwrap_or_default()),
        "CronJob" => Controller::CronJob(read::<batch::CronJob>(object)?.spec),
        kind if WEBHOOK_KINDS.contains(&kind) => {
            return Ok(Some(Arc::new(read::<WebhookConfiguration>(object)?)));
        }
        _ => return decode_spec(object),
    };
    Ok(Some(Arc::new(WorkloadSpec::new(controller))))
}

/// Decodes an object. If that fails, returns the error with which the API server would reject it.
fn read<T: Typed>(object: &Value) -> Result<T, Problem> {
    let kinds = Kinds::built_in();
    let kind = kinds
        .find_kind(meta::api_version(object), meta::kind(object))
        .ok_or(Problem::MissingTypeMeta)?;

    // The object of a live cluster has not been checked yet, and can have deprecated fields.
    let mut checked = object.clone();
    schema::check(kind, &mut checked, FieldValidation::Ignore)
        .map_err(|error| Problem::Malformed(error.message))?;

    // The typed HTTPRoute cannot tell an absent weight from zero.
    if kind.kind() == "HTTPRoute" {
        defaults::apply(kind, &mut checked);
    }

    T::read(without_type_meta(checked.clone())).map_err(|error| {
        let errors = validate::create(kind, &checked);
        Problem::Malformed(match errors.is_empty() {
            true => error.to_string(),
            false => Status::invalid(kind, meta::name(object), errors).message,
        })
    })
}

/// Removes the fields that tie an object to one API version. The versions agree in the fields that the rules read.
fn without_type_meta(mut object: Value) -> Value {
    remove(&mut object, "apiVersion");
    for claim in items_mut(&mut object, "/spec/volumeClaimTemplates") {
        remove(claim, "apiVersion");
        remove(claim, "kind");
    }
    object
}

impl Manifests {
    /// Returns the objects of a kind, ordered by ID.
    pub(crate) fn all<S: Spec>(&self) -> impl Iterator<Item = Decoded<'_, S>> {
        self.entries(S::KIND).filter_map(Entry::decoded)
    }

    /// Returns the objects of a kind in one namespace.
    pub(crate) fn all_in<'a, S: Spec>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = Decoded<'a, S>> {
        self.all()
            .filter(move |decoded| decoded.namespace() == namespace)
    }

    /// Returns the object of a kind with this ID.
    pub(crate) fn get<S: Spec>(&self, id: &str) -> Option<Decoded<'_, S>> {
        self.objects.get(S::KIND)?.get(id)?.decoded()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Decodes a DestinationRule that has had no schema check, like that of a live cluster.
    fn decode_load_balancer(simple: Value) -> Result<Entry, InputError> {
        Entry::try_from(Source {
            location: "here".into(),
            object: json!({
                "apiVersion": "networking.istio.io/v1",
                "kind": "DestinationRule",
                "metadata": {"name": "web", "namespace": "default"},
                "spec": {"host": "web", "trafficPolicy": {"loadBalancer": {"simple": simple}}},
            }),
            origin: None,
        })
    }

    #[test]
    fn deprecated_value_is_decoded() {
        let entry = decode_load_balancer(json!("LEAST_CONN")).unwrap();
        let rule: DestinationRule = entry.decoded().unwrap();
        assert_eq!(rule.spec.host, "web");
    }

    #[test]
    fn decoding_error_names_the_field() {
        for value in [json!("FASTEST"), json!(1)] {
            let error = decode_load_balancer(value).unwrap_err().to_string();
            assert!(
                error.contains("spec.trafficPolicy.loadBalancer.simple"),
                "{error}"
            );
        }
    }
}
