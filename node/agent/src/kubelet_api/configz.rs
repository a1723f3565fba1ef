//! `/configz`: reports the node's settings that have a KubeletConfiguration equivalent.

use crate::config::AgentConfig;
use crate::host::machine;
use serde_json::{Value, json};
use trireme_container::LogSpec;

pub(super) fn settings(config: &AgentConfig) -> Value {
    let log = LogSpec::at("");
    let managers = config.allocator.settings();
    json!({"kubeletconfig": {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "address": config.listen.ip(),
        "port": config.listen.port(),
        "staticPodPath": config.manifests.to_string_lossy(),
        "clusterDomain": config.cluster_domain,
        "clusterDNS": [config.cluster_dns],
        "resolvConf": config.resolv_conf.to_string_lossy(),
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": config.cgroup_root,
        "cpuManagerPolicy": if managers.has_static_cpus { "static" } else { "none" },
        "memoryManagerPolicy": if managers.has_static_memory { "Static" } else { "None" },
        "topologyManagerPolicy": managers.topology_policy.name(),
        "topologyManagerScope": if managers.has_pod_scope { "pod" } else { "container" },
        "reservedSystemCPUs": managers.reserved_cpus.to_string(),
        "maxPods": config.max_pods,
        "podPidsLimit": machine::pod_pids_limit(config.pod_max_pids),
        "allowedUnsafeSysctls": config.allowed_unsafe_sysctls,
        "containerLogMaxSize": log.max_bytes.to_string(),
        "containerLogMaxFiles": log.max_files,
        "nodeLeaseDurationSeconds": trireme_model::heartbeat::GRACE_PERIOD.as_secs(),
    }})
}
