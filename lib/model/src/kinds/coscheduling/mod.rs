//! The kind of the group scheduling.x-k8s.io: to clients it looks like the custom resource that comes with scheduler plugins.

pub(super) mod podgroup;

pub(super) const GROUP: &str = "scheduling.x-k8s.io";
