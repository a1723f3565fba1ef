//! Read access to a pod, for rules that apply both to the API type and to the controllers' compact copy of it.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub trait PodParts: Sync {
    fn metadata(&self) -> &ObjectMeta;

    /// Returns the spec, which may lack `nodeName`.
    fn spec(&self) -> Option<&PodSpec>;

    fn status(&self) -> Option<&PodStatus>;
}

impl PodParts for Pod {
    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn spec(&self) -> Option<&PodSpec> {
        self.spec.as_ref()
    }

    fn status(&self) -> Option<&PodStatus> {
        self.status.as_ref()
    }
}

impl<T: PodParts + Send> PodParts for Arc<T> {
    fn metadata(&self) -> &ObjectMeta {
        T::metadata(self)
    }

    fn spec(&self) -> Option<&PodSpec> {
        T::spec(self)
    }

    fn status(&self) -> Option<&PodStatus> {
        T::status(self)
    }
}
