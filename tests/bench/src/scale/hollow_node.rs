//! The parts that all hollow nodes share: their name, their Node object and the kubelet's Lease.
//!
//! A hollow node has no containers. It has its own certificate and connection, watches its pods, reports them as running,
//! confirms deletions and sends heartbeats. It is either an [agent node](super::agent_node) or a
//! [REST node](super::rest_node).

use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, Interval, MissedTickBehavior};
use trireme_model::meta;

pub const MAX_PODS: u32 = 110;
pub const KUBELET_RENEW_INTERVAL: Duration = Duration::from_secs(10);
const KUBELET_LEASE_SECONDS: u64 = 40;

pub struct HollowNode {
    pub number: u32,
    pub name: String,
    pub is_unschedulable: bool,
    /// True to renew the Lease as the kubelet does, false to send heartbeats as Trireme's agent does.
    pub has_kubelet_lease: bool,
}

pub fn name(number: u32) -> String {
    format!("node-{number:05}")
}

impl HollowNode {
    /// Returns a loopback address, so that no component can send traffic to another machine.
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(Ipv4Addr::new(127, 128, 0, 1).to_bits() + self.number)
    }

    pub fn object(&self) -> Value {
        let now = meta::timestamp(trireme_client::now());
        let resources = json!({"cpu": "32", "memory": "128Gi", "pods": MAX_PODS.to_string()});
        let condition = |name, status| json!({"type": name, "status": status, "lastHeartbeatTime": now, "lastTransitionTime": now});
        let mut node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": self.name, "labels": {"kubernetes.io/hostname": self.name}},
            "status": {
                "capacity": resources,
                "allocatable": resources,
                "addresses": [{"type": "InternalIP", "address": self.address()}],
                "conditions": [
                    condition("MemoryPressure", "False"),
                    condition("DiskPressure", "False"),
                    condition("PIDPressure", "False"),
                    condition("Ready", "True"),
                ],
            },
        });
        if self.is_unschedulable {
            node["spec"] = json!({"unschedulable": true});
        }
        node
    }

    /// Returns the Lease, which is also the patch that renews it.
    pub fn kubelet_lease(&self) -> Value {
        let now = meta::micro_timestamp(trireme_client::now());
        json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": self.name},
            "spec": {"holderIdentity": self.name, "leaseDurationSeconds": KUBELET_LEASE_SECONDS, "renewTime": now},
        })
    }

    /// Returns a timer whose ticks are spread over the period by node, as start times spread them in a real cluster.
    pub fn ticks(&self, period: Duration) -> Interval {
        let offset = period * (self.number % 997) / 997;
        let mut ticks = tokio::time::interval_at(Instant::now() + offset, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticks
    }
}
