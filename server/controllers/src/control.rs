//! The built-in controllers, equivalent to kube-controller-manager. Each controller is level-triggered and reconciles
//! one object key at a time. It reads cluster state from a [`View`], the controllers' shared cache.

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

use trireme_model::cidr::{IpRange, Ipv6};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{ObjectKey, Plan};

use crate::view::{Object, View};

pub(crate) use disruption::covers as budget_covers;
pub use horizontalpodautoscaler::metric_queries;

/// Cluster-wide settings that the controllers need.
#[derive(Clone, Debug)]
pub struct Configuration {
    /// The cluster's CA certificate in PEM format, published as `kube-root-ca.crt` in every namespace.
    pub ca_pem: String,
    /// The CIDR from which each node's pod CIDR is allocated, such as `10.42.0.0/16`. An IPv6-primary dual-stack
    /// cluster has two comma-separated CIDRs, with the IPv6 CIDR first.
    pub cluster_cidr: String,
    /// IPv4 CIDRs from which pod CIDRs are allocated once `cluster_cidr` is exhausted.
    pub additional_cidrs: Vec<IpRange>,
    /// Prefix length of each node's IPv4 pod CIDR.
    pub node_cidr_prefix: u8,
    /// Network settings that every node receives as annotations, together with its pod CIDR.
    pub node_annotations: Vec<(&'static str, String)>,
    /// Whether to run the load balancer controller.
    pub load_balancer: bool,
    /// The cluster's IPv6 CIDRs, if IPv6 is enabled.
    pub ipv6: Option<Ipv6>,
}

impl Default for Configuration {
    fn default() -> Self {
        Self {
            ca_pem: String::new(),
            cluster_cidr: "10.42.0.0/16".to_owned(),
            additional_cidrs: Vec::new(),
            node_cidr_prefix: 24,
            node_annotations: Vec::new(),
            ipv6: None,
            load_balancer: true,
        }
    }
}

/// A pure reconciler. `reconcile` may be called at any time, any number of times and for any key, even if no object has
/// that key. It returns a plan of the writes needed to reach the desired state. The plan is empty if no writes are
/// needed.
pub trait Controller: Send + Sync {
    fn name(&self) -> &'static str;

    /// Returns the keys to reconcile after an object changed from `before` to `after`. `view`, the controllers' cache,
    /// already contains `after`. During the initial list, every object is reported with `before` set to `None`.
    fn enqueue(
        &self,
        view: &View,
        kind: &Kind,
        before: Option<&Object>,
        after: Option<&Object>,
    ) -> Vec<ObjectKey>;

    /// Returns the keys to reconcile after new pod metrics arrived ([`View::set_pod_usage`]).
    fn enqueue_for_metrics(&self, _view: &View) -> Vec<ObjectKey> {
        Vec::new()
    }

    /// Returns true if traffic waits for this controller's writes, so that they may be batched only briefly.
    fn is_latency_sensitive(&self) -> bool {
        false
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, seed: u64) -> Plan;
}

/// Returns all built-in controllers.
pub fn controllers(configuration: &Configuration) -> Vec<Box<dyn Controller>> {
    let mut all: Vec<Box<dyn Controller>> = vec![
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
            additional_cidrs: configuration.additional_cidrs.clone(),
            annotations: configuration.node_annotations.clone(),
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
    ];
    all.retain(|controller| {
        configuration.load_balancer || controller.name() != trireme_model::metallb::CONTROLLER
    });
    all
}

/// Returns true if the namespace exists and is not terminating.
fn is_namespace_active(view: &View, name: &str) -> bool {
    view.namespace(name)
        .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none())
}

/// Returns true if the namespace is terminating. The API server rejects new objects in it, so controllers do not try to
/// create any.
fn is_namespace_terminating(view: &View, name: &str) -> bool {
    view.namespace(name)
        .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some())
}

/// Maps an object change to the key of the Namespace to reconcile, for controllers that maintain one object in every
/// namespace. That object has the kind `managed_kind` and the name `name`. Changes to anything other than that object
/// or a Namespace are ignored.
fn enqueue_namespace(
    managed_kind: &Kind,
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
    } else if kind == managed_kind && key.name == name {
        vec![ObjectKey::cluster(key.namespace.clone())]
    } else {
        Vec::new()
    }
}
