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
pub(crate) mod disrupted;
mod disruption;
mod endpointmirror;
mod endpoints;
mod endpointslice;
mod ephemeralvolume;
mod eventttl;
mod flowcontrol;
mod garbagecollector;
mod history;
mod horizontalpodautoscaler;
mod ipaddress;
mod job;
mod jobttl;
mod loadbalancer;
mod namespace;
mod nodeipam;
mod nodelifecycle;
mod offspring;
mod ownership;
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
use trireme_model::kinds::{self, Kind};
use trireme_model::range::Ipv6;
use trireme_model::typed::Written;

use crate::intent::Plan;
use crate::key::ObjectKey;
use crate::view::{Object, View};

pub(crate) use disruption::covers as budget_covers;
pub use horizontalpodautoscaler::questions as metric_questions;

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
    fn measured(&self, _view: &View) -> Vec<ObjectKey> {
        Vec::new()
    }

    fn reconcile(&self, view: &View, key: &ObjectKey, seed: u64) -> Plan;
}

/// All controllers.
pub fn controllers(configuration: &Configuration) -> Vec<Box<dyn Controller>> {
    vec![
        Box::new(deployment::Deployments),
        Box::new(replicaset::ReplicaSets),
        Box::new(replicationcontroller::ReplicationControllers),
        Box::new(daemonset::DaemonSets),
        Box::new(statefulset::StatefulSets),
        Box::new(job::Jobs),
        Box::new(jobttl::JobLifetimes),
        Box::new(cronjob::CronJobs),
        Box::new(disruption::DisruptionBudgets),
        Box::new(horizontalpodautoscaler::HorizontalPodAutoscalers),
        Box::new(resourcequota::ResourceQuotas),
        Box::new(volumebinding::VolumeBinding),
        Box::new(volumeattachment::VolumeAttachments),
        Box::new(volumeprotection::VolumeProtection),
        Box::new(ephemeralvolume::EphemeralVolumes),
        Box::new(endpointslice::EndpointSlices),
        Box::new(endpoints::EndpointLists),
        Box::new(endpointmirror::EndpointMirrors),
        Box::new(nodelifecycle::NodeLife),
        Box::new(tainteviction::TaintEviction),
        Box::new(nodeipam::NodeRanges {
            cluster_cidr: configuration.cluster_cidr.clone(),
            node_prefix: configuration.node_cidr_prefix,
            ipv6: configuration.ipv6,
        }),
        Box::new(namespace::Namespaces),
        Box::new(garbagecollector::GarbageCollector),
        Box::new(podgc::PodGarbage),
        Box::new(serviceaccount::ServiceAccounts),
        Box::new(rootca::RootCas {
            ca_pem: configuration.ca_pem.clone(),
        }),
        Box::new(secrettoken::SecretTokens {
            ca_pem: configuration.ca_pem.clone(),
        }),
        Box::new(tokencleaner::TokenCleaner),
        Box::new(clusterinfo::ClusterInfo),
        Box::new(certificatesigning::CertificateSigning),
        Box::new(certificatecleaner::CertificateCleaner),
        Box::new(eventttl::EventLifetimes),
        Box::new(loadbalancer::LoadBalancers),
        Box::new(servicetargets::ServiceTargets),
        Box::new(clusterrole::Aggregations),
        Box::new(customresourcedefinition::Definitions),
        Box::new(customresourcecleanup::Cleanup),
        Box::new(podgroup::PodGroups),
        Box::new(flowcontrol::FlowControl),
        Box::new(ipaddress::IpAddresses),
        Box::new(servicecidr::ServiceCidrs),
        Box::new(resourceclaim::ResourceClaims),
        Box::new(resourceclaimrelease::ClaimRelease),
        Box::new(devicetaint::DeviceTaints),
    ]
}

/// Whether a namespace exists and is not being deleted.
fn staying_namespace(view: &View, name: &str) -> bool {
    view.namespace(name)
        .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_none())
}

/// Whether a namespace is being deleted: the API takes nothing new for it, so nothing is tried.
fn leaving_namespace(view: &View, name: &str) -> bool {
    view.namespace(name)
        .is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some())
}

/// The namespace to look at when it, or its object of one kind and name, changed.
fn namespace_of_named(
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
pub(crate) fn second(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}
