//! Access to the host: machine information, the kubelet directory, pod checkpoints and container logs.

pub(crate) mod checkpoint;
pub(crate) mod conntrack;
pub(crate) mod container_id;
pub(crate) mod container_log;
pub(crate) mod huge_pages;
pub(crate) mod kubelet_dir;
pub(crate) mod machine;
pub(crate) mod pod_logs;
pub(crate) mod resolver;
pub(crate) mod safe_open;
pub(crate) mod sync;
