//! The daemon's parts of the Kubernetes and etcd APIs: authentication, authorization, the audit log and the etcd port.

pub(crate) mod audit;
pub(crate) mod authentication;
pub(crate) mod authorization;
pub(crate) mod etcd;
