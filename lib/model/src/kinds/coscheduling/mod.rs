//! The group `scheduling.x-k8s.io`. Its PodGroup is built in, but looks to clients like the custom resource of the
//! scheduler-plugins project.

pub(super) mod podgroup;

pub(super) const GROUP: &str = "scheduling.x-k8s.io";
