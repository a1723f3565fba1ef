//! The API group `scheduling.x-k8s.io`. Its PodGroup kind is built in, but to clients it looks like the PodGroup custom
//! resource of the scheduler-plugins project.

pub(super) mod podgroup;
