//! The controllers, one file each: level-triggered reconciliation of one key against a view.

mod backend;
mod certificatecleaner;
mod certificatesigning;
mod clusterinfo;
mod clusterrole;
mod cronjob;
mod customresourcecleanup;
mod customresourcedefinition;
mod daemonset;
mod deployment;
mod devicetaint;
mod disruption;
pub(crate) mod disruption_condition;
mod endpointmirror;
mod endpoints;
mod endpointslice;
mod ephemeralvolume;
mod eventttl;
mod flowcontrol;
mod garbage_collector;
mod history;
mod horizontalpodautoscaler;
mod ipaddress;
mod job;
mod jobttl;
mod loadbalancer;
mod namespace;
mod nodeipam;
mod nodelifecycle;
mod ownership;
mod pod_control;
mod podgc;
mod podgroup;
mod replicas;
mod replicaset;
mod replicationcontroller;
mod resourceclaim;
mod resourceclaimrelease;
mod resourcequota;
mod rootca;
mod secrettoken;
mod serviceaccount;
mod servicecidr;
mod servicecondition;
mod servicetargets;
mod statefulset;
mod tainteviction;
mod tokencleaner;
mod volumeattachment;
mod volumebinding;
mod volumeprotection;

use jiff::Timestamp;
use serde_json::Value;
use trireme_model::cidr::Ipv6;
use trireme_model::kinds::{self, Kind};
use trireme_model::typed::Written;

use crate::intent::Plan;
use crate::key::ObjectKey;
use crate::view::{Object, View};

pub(crate) use disruption::covers as budget_covers;
pub use horizontalpodautoscaler::metric_queries;

/// What the controllers must be told about the cluster.
#[derive(Clone, Debug)]
pub struct Configuration {
    /// The cluster's certificate authority, PEM: published as `kube-root-ca.crt` in every namespace.
    pub ca_pem: String,
    /// Where nodes' pod ranges are cut from, such as `10.42.0.0/16`; after one of IPv6, one of IPv4 may follow a comma.
    pub cluster_cidr: String,
    /// Prefix length of one node's range.
    pub node_cidr_prefix: u8,
    /// The cluster's ranges of IPv6, where it has that family.
    pub ipv6: Option<Ipv6>,
}

impl Default for Configuration {
    fn default() -> Self {
        Self {
            ca_pem: String::new(),
            cluster_cidr: "10.42.0.0/16".to_owned(),
            node_cidr_prefix: 24,
            ipv6: None,
        }
    }
}

/// A pure reconciler. `reconcile` may be called at any time and any number of times for any key,
/// also one that does not exist: it answers what is still missing, and nothing when all is well.
pub trait Controller: Send + Sync {
    fn name(&self) -> &'static str;

    /// Keys whose reconciliation a change may call for. `view` holds `after` already. On the first
    /// fill every object is reported with `before` empty.
    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey>;

    /// Keys to look at when pods were measured anew ([`View::set_pod_usage`]).
    fn enqueue_for_metrics(&self, _view: &View) -> Vec<ObjectKey> {
        Vec::new()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, seed: u64) -> Plan;
}

/// All controllers.
pub fn controllers(configuration: &Configuration) -> Vec<Box<dyn Controller>> {
    vec![
        Box::new(deployment::DeploymentController),
        Box::new(replicaset::ReplicaSetController),
        Box::new(replicationcontroller::ReplicationManager),
        Box::new(daemonset::DaemonSetController),
        Box::new(statefulset::StatefulSetController),
        Box::new(job::JobController),
        Box::new(jobttl::TtlAfterFinishedController),
        Box::new(cronjob::CronJobController),
        Box::new(disruption::DisruptionController),
        Box::new(horizontalpodautoscaler::HpaController),
        Box::new(resourcequota::ResourceQuotaController),
        Box::new(volumebinding::PersistentVolumeController),
        Box::new(volumeattachment::AttachDetachController),
        Box::new(volumeprotection::VolumeProtectionController),
        Box::new(ephemeralvolume::EphemeralVolumeController),
        Box::new(endpointslice::EndpointSliceController),
        Box::new(endpoints::EndpointsController),
        Box::new(endpointmirror::EndpointSliceMirroringController),
        Box::new(nodelifecycle::NodeLifecycleController),
        Box::new(tainteviction::TaintEvictionController),
        Box::new(nodeipam::NodeIpamController {
            cluster_cidr: configuration.cluster_cidr.clone(),
            node_prefix: configuration.node_cidr_prefix,
            ipv6: configuration.ipv6,
        }),
        Box::new(namespace::NamespaceController),
        Box::new(garbage_collector::GarbageCollector),
        Box::new(podgc::PodGcController),
        Box::new(serviceaccount::ServiceAccountController),
        Box::new(rootca::RootCaPublisher {
            ca_pem: configuration.ca_pem.clone(),
        }),
        Box::new(secrettoken::TokensController {
            ca_pem: configuration.ca_pem.clone(),
        }),
        Box::new(tokencleaner::TokenCleaner),
        Box::new(clusterinfo::BootstrapSignerController),
        Box::new(certificatesigning::CsrSigningController),
        Box::new(certificatecleaner::CsrCleanerController),
        Box::new(eventttl::EventTtlController),
        Box::new(loadbalancer::LoadBalancerController),
        Box::new(servicetargets::ServiceTargetController),
        Box::new(clusterrole::ClusterRoleAggregationController),
        Box::new(customresourcedefinition::CrdNamingController),
        Box::new(customresourcecleanup::CrdFinalizerController),
        Box::new(podgroup::PodGroupController),
        Box::new(flowcontrol::FlowControlController),
        Box::new(ipaddress::IpAddressController),
        Box::new(servicecidr::ServiceCidrController),
        Box::new(resourceclaim::ResourceClaimController),
        Box::new(resourceclaimrelease::ResourceClaimReleaseController),
        Box::new(devicetaint::DeviceTaintEvictionController),
    ]
}

/// Whether a namespace exists and is not being deleted.
fn is_namespace_active(view: &View, name: &str) -> bool {
    view.namespace(name)
        .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none())
}

/// Whether a namespace is being deleted: the API takes nothing new for it, so nothing is tried.
fn is_namespace_terminating(view: &View, name: &str) -> bool {
    view.namespace(name)
        .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some())
}

/// The namespace to look at when it, or its object of one kind and name, changed.
fn enqueue_namespace(
    wanted: &Kind,
    name: &str,
    kind: &Kind,
    before: Option<&Object>,
    after: Option<&Object>,
) -> Vec<ObjectKey> {
    let Some(key) = before.or(after).map(Object::key) else {
        return Vec::new();
    };
    if kind == kinds::NAMESPACE {
        vec![key]
    } else if kind == wanted && key.name == name {
        vec![ObjectKey::cluster(key.namespace)]
    } else {
        Vec::new()
    }
}

/// A typed object as the API takes it.
pub(crate) fn object_value<T: Written>(object: &T) -> Value {
    // Kubernetes' types are maps with text keys; serialising them cannot fail. Were that ever
    // untrue, the API would refuse the null instead of storing half an object.
    object.write().unwrap_or_default()
}

/// Counts of zero are left out of statuses, as Kubernetes does.
pub(crate) fn nonzero(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}

/// The time as statuses carry it: whole seconds. What is written must equal what is read back, or
/// every comparison would find a difference.
pub(crate) fn truncate_to_seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}
