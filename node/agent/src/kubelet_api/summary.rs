//! `/stats/summary`: the kubelet's Summary API for resource usage.

use super::pressure;
use super::usage::UsageSnapshot;
use crate::context::NodeContext;
use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_container::Stats;
use trireme_model::meta::micro_timestamp;

pub(crate) fn summary(context: &NodeContext, usage: &UsageSnapshot) -> Value {
    // Format timestamps with microseconds. Clients compute usage rates from them, so whole seconds would be too coarse.
    let now = micro_timestamp(usage.at);
    let started = |at: Option<Timestamp>| at.map(micro_timestamp);
    let cpu = |used: u64, rate: u64| json!({"time": now, "usageNanoCores": rate, "usageCoreNanoSeconds": used});
    let memory = |stats: &Stats| {
        json!({
            "time": now,
            "usageBytes": stats.memory_usage_bytes,
            "workingSetBytes": stats.memory_working_set_bytes,
            "rssBytes": stats.memory_rss_bytes,
        })
    };

    let pods = usage.pods.iter().map(|pod| {
        let containers = pod.containers.iter().map(|container| {
            let mut container_stats = json!({
                "name": container.name,
                "startTime": micro_timestamp(container.started),
                "cpu": cpu(container.stats.cpu_usage_ns, container.rate_nano),
                "memory": memory(&container.stats),
            });
            pressure::add_to_summary(&mut container_stats, &container.cgroup, &now);
            container_stats
        });
        let mut pod_stats = json!({
            "podRef": {"name": pod.name, "namespace": pod.namespace, "uid": pod.uid},
            "startTime": started(pod.started),
            "containers": containers.collect::<Vec<_>>(),
            "cpu": cpu(pod.stats.cpu_usage_ns, pod.rate_nano),
            "memory": memory(&pod.stats),
        });
        pressure::add_to_summary(&mut pod_stats, &pod.cgroup, &now);

        let interfaces = pod.interfaces.iter().map(|interface| {
            json!({
                "name": interface.name,
                "rxBytes": interface.received.bytes,
                "txBytes": interface.sent.bytes,
            })
        });
        let interfaces: Vec<Value> = interfaces.collect();
        if let Some(first) = interfaces.first() {
            pod_stats["network"] = first.clone();
            pod_stats["network"]["time"] = now.as_str().into();
            pod_stats["network"]["interfaces"] = interfaces.into();
        }
        pod_stats
    });

    let (disk_free, disk_total) =
        crate::host::machine::disk_bytes(&context.config.data).unwrap_or((0, 0));
    let mut node = json!({
        "nodeName": context.config.name,
        "fs": {
            "time": now, "availableBytes": disk_free, "capacityBytes": disk_total,
            "usedBytes": disk_total.saturating_sub(disk_free),
        },
    });
    if let Some(load) = &usage.node {
        node["startTime"] = micro_timestamp(load.booted).into();
        node["cpu"] = cpu(load.cpu_ns, usage.node_rate);
        node["memory"] = json!({
            "time": now,
            "availableBytes": load.memory_total_bytes.saturating_sub(load.memory_working_set_bytes),
            "usageBytes": load.memory_usage_bytes,
            "workingSetBytes": load.memory_working_set_bytes,
            "rssBytes": load.memory_rss_bytes,
        });
    }
    pressure::add_to_summary(&mut node, "/", &now);
    json!({"node": node, "pods": pods.collect::<Vec<_>>()})
}
