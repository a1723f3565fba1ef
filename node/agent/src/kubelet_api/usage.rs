//! Collects the resource usage of the node, its pods and their containers on demand.

use crate::context::pod_index::PodIndex;
use crate::host::machine::{self, HostUsage};
use crate::pod::running_containers::running;
use jiff::{SignedDuration, Timestamp};
use std::collections::BTreeMap;
use std::sync::Mutex;
use trireme_container::Runtime;
use trireme_container::{Cgroup, Stats};
use trireme_sync::lock;

/// Minimum time between the two CPU samples from which a usage rate is computed.
const MIN_RATE_WINDOW: SignedDuration = SignedDuration::from_millis(500);

struct Sample {
    at: Timestamp,
    cpu_ns: u64,
    rate_nano: u64,
}

/// The previous CPU sample of the node and of each running pod and container, for computing rates.
#[derive(Default)]
pub(crate) struct Usage {
    samples: Mutex<BTreeMap<String, Sample>>,
}

/// A snapshot of all resource usage.
pub(crate) struct UsageSnapshot {
    pub at: Timestamp,
    pub node: Option<HostUsage>,
    /// The node's CPU usage in nanocores.
    pub node_rate: u64,
    pub pods: Vec<PodUsage>,
    /// True if the stats of the node or of a running pod or container could not be read.
    pub incomplete: bool,
}

pub(crate) struct PodUsage {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub started: Option<Timestamp>,
    pub cgroup: String,
    pub stats: Stats,
    pub rate_nano: u64,
    pub containers: Vec<ContainerUsage>,
    /// Traffic counters of the pod's network interfaces. Empty for a `hostNetwork` pod.
    pub interfaces: Vec<Interface>,
}

pub(crate) struct ContainerUsage {
    pub name: String,
    pub id: String,
    pub image: String,
    pub started: Timestamp,
    pub cgroup: String,
    pub stats: Stats,
    pub rate_nano: u64,
}

/// Traffic counters of a network interface, as seen from inside the pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Interface {
    pub name: String,
    pub received: Traffic,
    pub sent: Traffic,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Traffic {
    pub bytes: u64,
    pub packets: u64,
    pub dropped: u64,
}

impl Usage {
    /// Returns the CPU usage in nanocores since the previous sample, or since `started` if there is no previous sample.
    fn rate(&self, id: &str, cpu_ns: u64, started: Timestamp, now: Timestamp) -> u64 {
        let mut samples = lock(&self.samples);
        let last = samples.entry(id.to_owned()).or_insert(Sample {
            at: started,
            cpu_ns: 0,
            rate_nano: 0,
        });
        let elapsed = now.duration_since(last.at);
        if elapsed >= MIN_RATE_WINDOW {
            let used = u128::from(cpu_ns.saturating_sub(last.cpu_ns));
            let rate = used * 1_000_000_000 / elapsed.as_nanos().unsigned_abs();
            *last = Sample {
                at: now,
                cpu_ns,
                rate_nano: u64::try_from(rate).unwrap_or(u64::MAX),
            };
        }
        last.rate_nano
    }

    pub fn measure(&self, index: &PodIndex, runtime: &Runtime) -> UsageSnapshot {
        let now = Timestamp::now();
        let node = machine::load();
        let node_rate = node
            .as_ref()
            .map_or(0, |load| self.rate("/", load.cpu_ns, load.booted, now));
        let mut usage = UsageSnapshot {
            at: now,
            node_rate,
            pods: Vec::new(),
            incomplete: node.is_none(),
            node,
        };
        for handle in index.all() {
            let snapshot = handle.snapshot.borrow().clone();
            let uid = snapshot.pod.metadata.uid.clone().unwrap_or_default();
            let mut pod = PodUsage {
                namespace: snapshot.pod.metadata.namespace.clone().unwrap_or_default(),
                name: snapshot.pod.metadata.name.clone().unwrap_or_default(),
                started: snapshot.runtime.start_time,
                cgroup: String::new(),
                stats: Stats::default(),
                rate_nano: 0,
                containers: Vec::new(),
                interfaces: Vec::new(),
                uid,
            };

            let shares_network = snapshot
                .pod
                .spec
                .as_ref()
                .and_then(|spec| spec.host_network)
                == Some(true);
            for container in running(runtime, &snapshot) {
                let Some(stats) = container.stats else {
                    usage.incomplete = true;
                    continue;
                };
                if pod.interfaces.is_empty() && !shares_network {
                    let table = std::fs::read_to_string(format!("/proc/{}/net/dev", container.pid));
                    pod.interfaces = interfaces(&table.unwrap_or_default());
                }
                pod.cgroup = container.pod_cgroup;
                pod.containers.push(ContainerUsage {
                    name: container.name,
                    image: container.image,
                    started: container.started,
                    rate_nano: self.rate(&container.id, stats.cpu_usage_ns, container.started, now),
                    cgroup: container.cgroup,
                    stats,
                    id: container.id,
                });
            }

            if pod.containers.is_empty() {
                continue;
            }
            match Cgroup::new(pod.cgroup.as_str()).stats() {
                Ok(stats) => {
                    let started = pod.started.unwrap_or(now);
                    pod.rate_nano = self.rate(&pod.uid, stats.cpu_usage_ns, started, now);
                    pod.stats = stats;
                    usage.pods.push(pod);
                }
                Err(_) => usage.incomplete = true,
            }
        }

        // Drop the samples of pods and containers that are not running.
        let is_running = |id: &String| {
            let mut pods = usage.pods.iter();
            id == "/"
                || pods.any(|pod| {
                    *id == pod.uid || pod.containers.iter().any(|container| container.id == *id)
                })
        };
        lock(&self.samples).retain(|id, _| is_running(id));
        usage
    }
}

/// Parses `/proc/<pid>/net/dev`, skipping the loopback interface.
fn interfaces(table: &str) -> Vec<Interface> {
    let read = |line: &str| {
        let (name, numbers) = line.split_once(':')?;
        let numbers: Option<Vec<u64>> = numbers
            .split_whitespace()
            .map(|number| number.parse().ok())
            .collect();
        let numbers = numbers.filter(|numbers| numbers.len() >= 16)?;
        let traffic = |from: usize| Traffic {
            bytes: numbers[from],
            packets: numbers[from + 1],
            dropped: numbers[from + 3],
        };
        Some(Interface {
            name: name.trim().to_owned(),
            received: traffic(0),
            sent: traffic(8),
        })
    };
    let all = table.lines().filter_map(read);
    all.filter(|interface| interface.name != "lo").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_net_dev() {
        let table = "Inter-|   Receive                                                |  Transmit
 face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo colls carrier compressed
    lo:     100       2    0    0    0     0          0         0      100       2    0    0    0     0       0          0
  eth0:    3000      20    0    1    0     0          0         0     4000      30    0    2    0     0       0          0
";
        let found = interfaces(table);
        let traffic = |bytes, packets, dropped| Traffic {
            bytes,
            packets,
            dropped,
        };
        let eth0 = Interface {
            name: "eth0".to_owned(),
            received: traffic(3000, 20, 1),
            sent: traffic(4000, 30, 2),
        };
        assert_eq!(found, [eth0]);
    }

    #[test]
    fn rate_covers_time_since_previous_sample() {
        let usage = Usage::default();
        let at = |second| Timestamp::from_second(second).unwrap();
        assert_eq!(usage.rate("a", 5_000_000_000, at(0), at(10)), 500_000_000);
        assert_eq!(usage.rate("a", 7_000_000_000, at(0), at(12)), 1_000_000_000);
        assert_eq!(usage.rate("a", 7_000_000_000, at(0), at(12)), 1_000_000_000);
    }
}
