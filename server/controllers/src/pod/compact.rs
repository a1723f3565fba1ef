//! The controllers' representation of a pod.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{self as core, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use trireme_model::pod_parts::PodParts;
use trireme_model::typed::{Typed, Written};

/// A pod that can share its spec with the other replicas of its workload. The spec is more than half of a pod's memory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Pod {
    pub metadata: ObjectMeta,
    /// The value of `spec.nodeName`, in which replicas differ.
    pub node_name: Option<String>,
    /// The spec without `nodeName`.
    pub spec: Option<Arc<PodSpec>>,
    pub status: Option<PodStatus>,
}

impl Pod {
    /// Returns the spec for modification, after copying it if it is shared.
    pub(crate) fn spec_mut(&mut self) -> Option<&mut PodSpec> {
        self.spec.as_mut().map(Arc::make_mut)
    }
}

impl From<core::Pod> for Pod {
    fn from(mut pod: core::Pod) -> Pod {
        Pod {
            metadata: pod.metadata,
            node_name: pod.spec.as_mut().and_then(|spec| spec.node_name.take()),
            spec: pod.spec.map(Arc::new),
            status: pod.status,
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
        let mut pod = core::Pod {
            metadata: self.metadata.clone(),
            spec: self.spec.as_deref().cloned(),
            status: self.status.clone(),
        };
        if let Some(node) = &self.node_name {
            pod.spec.get_or_insert_default().node_name = Some(node.clone());
        }
        pod.write()
    }
}

impl PodParts for Pod {
    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn spec(&self) -> Option<&PodSpec> {
        self.spec.as_deref()
    }

    fn status(&self) -> Option<&PodStatus> {
        self.status.as_ref()
    }
}
