//! The controllers' representation of a pod.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{self as core, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use trireme_model::pod_parts::PodParts;
use trireme_model::typed::{Typed, Written};

use super::status::SplitStatus;
use crate::labels::Labels;

/// A pod that can share its labels, its annotations, its spec and most of its status with the other replicas of its
/// workload. Those parts are about nine tenths of a pod's memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pod {
    /// The metadata without labels and annotations.
    pub metadata: ObjectMeta,
    pub labels: Option<Arc<Labels>>,
    pub annotations: Option<Arc<Labels>>,
    /// The value of `spec.nodeName`, in which replicas differ.
    pub node_name: Option<String>,
    /// The spec without `nodeName`.
    pub spec: Option<Arc<PodSpec>>,
    pub(super) status: Option<SplitStatus>,
}

impl Pod {
    pub(crate) fn labels(&self) -> Option<&Labels> {
        self.labels.as_deref()
    }

    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        self.labels()?.get(name).map(String::as_str)
    }

    pub(crate) fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.as_ref()?.get(name).map(String::as_str)
    }

    /// Returns the labels for modification, after copying them if they are shared.
    pub(crate) fn labels_mut(&mut self) -> &mut Labels {
        Arc::make_mut(self.labels.get_or_insert_default())
    }

    /// Returns the annotations for modification, after copying them if they are shared.
    pub(crate) fn annotations_mut(&mut self) -> &mut Labels {
        Arc::make_mut(self.annotations.get_or_insert_default())
    }

    /// Returns the spec for modification, after copying it if it is shared.
    pub(crate) fn spec_mut(&mut self) -> Option<&mut PodSpec> {
        self.spec.as_mut().map(Arc::make_mut)
    }

    /// Returns the status with placeholders for its IP addresses, its container IDs and most of its times. Those are
    /// available from [`Pod::ips`], [`Pod::start_time`], [`super::condition`] and [`Pod::to_api`].
    pub(crate) fn shared_status(&self) -> Option<&PodStatus> {
        Some(&self.status.as_ref()?.shared)
    }

    /// Returns `status.podIP`, followed by `status.podIPs`.
    pub(crate) fn ips(&self) -> &[Box<str>] {
        self.status.as_ref().map_or(&[], SplitStatus::pod_ips)
    }

    pub(crate) fn start_time(&self) -> Option<Timestamp> {
        self.status.as_ref()?.start_time()
    }

    /// Returns a copy of the whole pod, for a write.
    pub(crate) fn to_api(&self) -> core::Pod {
        let mut pod = core::Pod {
            metadata: ObjectMeta {
                labels: self.labels.as_deref().cloned(),
                annotations: self.annotations.as_deref().cloned(),
                ..self.metadata.clone()
            },
            spec: self.spec.as_deref().cloned(),
            status: self.status.as_ref().map(SplitStatus::join),
        };
        if let Some(node) = &self.node_name {
            pod.spec.get_or_insert_default().node_name = Some(node.clone());
        }
        pod
    }

    /// Replaces each shareable part with the first equal one of the `others`.
    pub(crate) fn share_with<'a>(&mut self, others: impl Iterator<Item = &'a Pod> + Clone) {
        let labels = others.clone().map(|other| other.labels.as_ref());
        share(self.labels.as_mut(), labels);
        let annotations = others.clone().map(|other| other.annotations.as_ref());
        share(self.annotations.as_mut(), annotations);
        let specs = others.clone().map(|other| other.spec.as_ref());
        share(self.spec.as_mut(), specs);
        let statuses = others.map(|other| Some(&other.status.as_ref()?.shared));
        share(
            self.status.as_mut().map(|status| &mut status.shared),
            statuses,
        );
    }
}

fn share<'a, T: PartialEq + 'a>(
    part: Option<&mut Arc<T>>,
    candidates: impl Iterator<Item = Option<&'a Arc<T>>>,
) {
    if let Some(part) = part
        && let Some(equal) = candidates.flatten().find(|candidate| *candidate == part)
    {
        *part = equal.clone();
    }
}

impl From<core::Pod> for Pod {
    fn from(mut pod: core::Pod) -> Pod {
        Pod {
            labels: pod.metadata.labels.take().map(Arc::new),
            annotations: pod.metadata.annotations.take().map(Arc::new),
            metadata: pod.metadata,
            node_name: pod.spec.as_mut().and_then(|spec| spec.node_name.take()),
            spec: pod.spec.map(Arc::new),
            status: pod.status.map(SplitStatus::split),
        }
    }
}

impl Typed for Pod {
    fn read(value: Value) -> serde_json::Result<Pod> {
        core::Pod::read(value).map(Pod::from)
    }
}

impl Written for Pod {
    fn write(&self) -> serde_json::Result<Value> {
        self.to_api().write()
    }
}

/// The rules that use this trait read no labels or annotations, and no addresses, IDs or times of the status.
impl PodParts for Pod {
    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn spec(&self) -> Option<&PodSpec> {
        self.spec.as_deref()
    }

    fn status(&self) -> Option<&PodStatus> {
        self.shared_status()
    }
}
