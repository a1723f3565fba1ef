//! PodGroups for gang scheduling: both the Kubernetes kind and the scheduler-plugins (coscheduling) kind.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use trireme_model::kinds::{self, Kind, POD_GROUP_LABEL};
use trireme_model::typed::Typed;
use trireme_reconcile::ObjectKey;

use super::{Resources, View};
use crate::pod::Pod;

/// A PodGroup for gang scheduling. It holds the fields that the Kubernetes PodGroup and the scheduler-plugins PodGroup
/// have in common.
#[derive(Clone, Debug)]
pub struct PodGroup {
    pub metadata: ObjectMeta,
    /// Minimum number of pods that must be scheduled together. It is 1 if the pods are independent.
    pub min_members: usize,
    /// Resources that must be free in the cluster before any pod of the group is scheduled (`minResources`).
    pub resources: Resources,
    /// The complete API object.
    pub object: Value,
}

impl Typed for PodGroup {
    fn read(value: Value) -> serde_json::Result<Self> {
        let spec = &value["spec"];
        let gang = &spec["schedulingPolicy"]["gang"]["minCount"];
        let min_count = gang.as_u64().or_else(|| spec["minMember"].as_u64());
        let amounts = spec["minResources"].as_object().into_iter().flatten();
        let amounts = amounts.filter_map(|(resource, amount)| {
            let amount = Quantity(amount.as_str()?.to_owned());
            Some((resource.clone(), amount))
        });
        let amounts: BTreeMap<String, Quantity> = amounts.collect();
        Ok(Self {
            metadata: ObjectMeta::read(value["metadata"].clone())?,
            min_members: min_count
                .and_then(|count| usize::try_from(count).ok())
                .unwrap_or(1),
            resources: Resources::parse(Some(&amounts)),
            object: value,
        })
    }
}

/// Returns the kind and key of the PodGroup that a pod belongs to. `spec.schedulingGroup` names a Kubernetes PodGroup.
/// If it is unset, the pod group label of scheduler-plugins is used.
pub(crate) fn group_of(pod: &Pod) -> Option<(&'static Kind, ObjectKey)> {
    let spec = pod.spec.as_deref();
    let group = spec.and_then(|spec| spec.scheduling_group.as_ref());
    let by_field = group.and_then(|group| group.pod_group_name.as_ref());
    let by_label = || pod.labels()?.get(POD_GROUP_LABEL);
    let (kind, name) = match by_field {
        Some(name) => (kinds::POD_GROUP, name),
        None => (kinds::COSCHEDULING_POD_GROUP, by_label()?),
    };
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    Some((kind, ObjectKey::new(namespace, name.clone())))
}

impl View {
    pub(crate) fn pod_group(&self, kind: &Kind, key: &ObjectKey) -> Option<&Arc<PodGroup>> {
        match kind == kinds::POD_GROUP {
            true => self.objects.pod_groups.get(key),
            false => self.objects.coscheduling_groups.get(key),
        }
    }

    /// Returns the pods that reference a group, whether or not the group exists.
    pub(crate) fn pods_in<'a>(
        &'a self,
        kind: &'static Kind,
        key: &ObjectKey,
    ) -> impl Iterator<Item = &'a Arc<Pod>> {
        self.index
            .pods_by_group
            .get(&(kind, key.clone()))
            .into_iter()
            .flatten()
            .filter_map(|key| self.objects.pods.get(key))
    }
}
