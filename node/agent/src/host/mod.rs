//! Access to the host: machine information, the kubelet directory, pod checkpoints, container logs and drift repair.

pub(crate) mod checkpoint;
pub(crate) mod conntrack;
pub(crate) mod container_id;
pub(crate) mod container_log;
pub(crate) mod drift;
pub(crate) mod huge_pages;
pub(crate) mod inotify;
pub(crate) mod kubelet_dir;
pub(crate) mod kubelet_link;
pub(crate) mod machine;
pub(crate) mod mount_keeper;
pub(crate) mod pod_logs;
pub(crate) mod resolver;
pub(crate) mod safe_open;
pub(crate) mod start_marker;
pub(crate) mod topology;
