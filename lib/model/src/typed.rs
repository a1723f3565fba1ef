//! Conversion between JSON values and the typed structs of Kubernetes, Istio and MetalLB.
//!
//! The serde code for these types is larger than most crates in the workspace (a Deployment includes all of Pod), so it
//! is instantiated only in this crate. To use another type, add it to the lists below.

use k8s_openapi::api::{
    apps, autoscaling, batch, coordination, core, discovery, flowcontrol, networking, policy, rbac,
    resource, scheduling, storage,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Result, Value};

use crate::istio;
use crate::metallb;

pub trait Typed: Sized {
    fn read(value: Value) -> Result<Self>;
}

pub trait Written {
    fn write(&self) -> Result<Value>;
}

macro_rules! typed {
    ($($name:ty $(, after $prepare:ident)?;)*) => {
        $(impl Typed for $name {
            // Never inline this function, because the deserializer would then be compiled again in every calling crate.
            #[inline(never)]
            fn read(value: Value) -> Result<Self> {
                $(let value = $prepare(value);)?
                serde_json::from_value(value)
            }
        })*
    };
}

/// Sets a missing `lastTransitionTime` of each status condition to the Unix epoch. For some kinds, Kubernetes accepts
/// conditions without this field, but the Rust type requires it. Without this default, a Service with one incomplete
/// condition would fail to decode, and traffic to that Service would stop.
fn default_transition_times(mut object: Value) -> Value {
    let conditions = object.pointer_mut("/status/conditions");
    let conditions = conditions.and_then(Value::as_array_mut).into_iter();
    for condition in conditions.flatten().filter_map(Value::as_object_mut) {
        let since = condition.entry("lastTransitionTime").or_insert(Value::Null);
        if since.is_null() {
            *since = "1970-01-01T00:00:00Z".into();
        }
    }
    object
}

typed! {
    ObjectMeta;
    apps::v1::ControllerRevision;
    apps::v1::DaemonSet;
    apps::v1::Deployment;
    apps::v1::ReplicaSet;
    apps::v1::StatefulSet;
    autoscaling::v2::HorizontalPodAutoscaler;
    batch::v1::CronJob;
    batch::v1::Job;
    coordination::v1::Lease;
    core::v1::ConfigMap;
    core::v1::Container;
    core::v1::Endpoints;
    core::v1::Event;
    core::v1::LimitRange;
    core::v1::Namespace;
    core::v1::Node;
    core::v1::PersistentVolume;
    core::v1::PersistentVolumeClaim;
    core::v1::Pod;
    core::v1::PodTemplateSpec;
    core::v1::ReplicationController;
    core::v1::ResourceQuota;
    core::v1::Secret;
    core::v1::Service, after default_transition_times;
    discovery::v1::EndpointSlice;
    flowcontrol::v1::FlowSchema;
    flowcontrol::v1::PriorityLevelConfiguration;
    networking::v1::IPAddress;
    networking::v1::Ingress;
    networking::v1::IngressClass;
    networking::v1::NetworkPolicy;
    networking::v1::ServiceCIDR, after default_transition_times;
    policy::v1::PodDisruptionBudget;
    rbac::v1::ClusterRole;
    resource::v1::DeviceClass;
    resource::v1::ResourceClaim;
    resource::v1::ResourceClaimTemplate;
    resource::v1::ResourceSlice;
    scheduling::v1::PriorityClass;
    storage::v1::CSIDriver;
    storage::v1::CSINode;
    storage::v1::CSIStorageCapacity;
    storage::v1::StorageClass;
    storage::v1::VolumeAttachment;
    istio::AuthorizationPolicy;
    istio::DestinationRule;
    istio::EnvoyFilter;
    istio::Gateway;
    istio::PeerAuthentication;
    istio::ServiceEntry;
    istio::Sidecar;
    istio::VirtualService;
    istio::WorkloadEntry;
    istio::RequestAuthentication;
    istio::Telemetry;
    istio::v1alpha1_security::ClusterRbacConfig;
    istio::v1alpha1_security::Policy;
    istio::v1alpha1_security::ServiceRole;
    istio::v1alpha1_security::ServiceRoleBinding;
    istio::gateway_api::Gateway;
    istio::gateway_api::GatewayClass;
    istio::gateway_api::ReferenceGrant;
    istio::gateway_api::Route;
    istio::Object<istio::gateway_api::ClassSpec>;
    istio::Object<istio::gateway_api::GatewaySpec>;
    istio::Object<istio::gateway_api::GrantSpec>;
    istio::Object<istio::gateway_api::RouteSpec>;
    istio::Object<Value>;
    metallb::IpAddressPool;
    metallb::L2Advertisement;
}

macro_rules! written {
    ($($name:ty;)*) => {
        $(impl Written for $name {
            #[inline(never)]
            fn write(&self) -> Result<Value> {
                serde_json::to_value(self)
            }
        })*
    };
}

written! {
    apps::v1::ControllerRevision;
    apps::v1::DaemonSet;
    apps::v1::Deployment;
    apps::v1::ReplicaSet;
    apps::v1::StatefulSet;
    autoscaling::v2::HorizontalPodAutoscaler;
    batch::v1::CronJob;
    batch::v1::Job;
    core::v1::ConfigMap;
    core::v1::Endpoints;
    core::v1::Namespace;
    core::v1::Node;
    core::v1::PersistentVolume;
    core::v1::PersistentVolumeClaim;
    core::v1::Pod;
    core::v1::PodStatus;
    core::v1::PodTemplateSpec;
    core::v1::ReplicationController;
    core::v1::ResourceQuota;
    core::v1::Service;
    discovery::v1::EndpointSlice;
    flowcontrol::v1::FlowSchema;
    flowcontrol::v1::PriorityLevelConfiguration;
    networking::v1::ServiceCIDR;
    policy::v1::PodDisruptionBudget;
    rbac::v1::ClusterRole;
    resource::v1::ResourceClaim;
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn condition_without_a_timestamp_is_decoded() {
        let object = json!({"metadata": {"name": "web"}, "status": {"conditions": [
            {"type": "Absent", "status": "True"},
            {"type": "Null", "status": "True", "lastTransitionTime": null},
            {"type": "Given", "status": "True", "lastTransitionTime": "2030-01-01T00:00:00Z"},
        ]}});
        let service = core::v1::Service::read(object.clone()).unwrap();
        let conditions = service.status.unwrap().conditions.unwrap();
        let seconds = conditions
            .iter()
            .map(|condition| condition.last_transition_time.0.as_second());
        assert_eq!(seconds.collect::<Vec<_>>(), [0, 0, 1_893_456_000]);
        let range = networking::v1::ServiceCIDR::read(object).unwrap();
        assert_eq!(range.status.unwrap().conditions, Some(conditions));
    }
}
