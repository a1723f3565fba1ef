//! Eviction policy, as in the kubelet's hard evictions: selects the pod to evict under node pressure, and enforces
//! ephemeral storage limits.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod};
use trireme_model::quantity::{Format, Quantity};

use crate::admit;
use crate::runtime::Outcome;

/// Pods with at least this priority are system-critical and exempt from node-pressure eviction.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;
const REASON: &str = "Evicted";
const STORAGE: &str = "ephemeral-storage";

/// An eviction signal: a resource that the node can run low on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    Memory,
    Disk,
    Inodes,
    Processes,
}

impl Signal {
    /// Signal names as in the kubelet's `--eviction-hard`. `imagefs` and `nodefs` refer to the same disk.
    const NAMES: [(&str, Signal); 5] = [
        ("memory.available", Signal::Memory),
        ("nodefs.available", Signal::Disk),
        ("imagefs.available", Signal::Disk),
        ("nodefs.inodesFree", Signal::Inodes),
        ("pid.available", Signal::Processes),
    ];

    /// Returns the resource name used in messages.
    fn resource(self) -> &'static str {
        match self {
            Signal::Memory => "memory",
            Signal::Disk => STORAGE,
            Signal::Inodes => "inodes",
            Signal::Processes => "pids",
        }
    }
}

/// An eviction threshold. Pods are evicted when the available amount of a resource falls below its threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Threshold {
    Amount(u64),
    Percent(u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Thresholds(Vec<(Signal, Threshold)>);

impl Default for Thresholds {
    /// Returns the kubelet's default thresholds.
    fn default() -> Self {
        Thresholds(vec![
            (Signal::Memory, Threshold::Amount(100 << 20)),
            (Signal::Disk, Threshold::Percent(10)),
            (Signal::Inodes, Threshold::Percent(5)),
            (Signal::Processes, Threshold::Percent(10)),
        ])
    }
}

/// The reason that an eviction threshold cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ThresholdError {
    #[error(
        "invalid eviction threshold {0:?}: expected SIGNAL<AMOUNT, such as memory.available<100Mi"
    )]
    Syntax(String),
    #[error("unknown eviction signal {0:?}: expected one of {names}", names = Signal::NAMES.map(|(name, _)| name).join(", "))]
    UnknownSignal(String),
    #[error(
        "invalid eviction threshold amount {0:?}: expected a quantity or a percentage up to 100%"
    )]
    InvalidAmount(String),
}

impl Thresholds {
    /// Returns how much of a resource's `capacity` must stay available.
    pub fn minimum(&self, signal: Signal, capacity: u64) -> u64 {
        match self.0.iter().find(|(other, _)| *other == signal) {
            Some((_, Threshold::Amount(amount))) => *amount,
            Some((_, Threshold::Percent(percent))) => {
                u64::try_from(u128::from(capacity) * u128::from(*percent) / 100).unwrap_or(u64::MAX)
            }
            None => 0,
        }
    }

    /// Parses a threshold in the kubelet's syntax, such as `memory.available<100Mi`, and replaces the existing
    /// threshold for the same signal.
    pub fn set(&mut self, text: &str) -> Result<(), ThresholdError> {
        let (name, amount) = text
            .split_once('<')
            .ok_or_else(|| ThresholdError::Syntax(text.to_owned()))?;
        let known = Signal::NAMES
            .iter()
            .find(|(known, _)| *known == name.trim());
        let Some((_, signal)) = known else {
            return Err(ThresholdError::UnknownSignal(name.to_owned()));
        };
        let amount = amount.trim();
        let threshold = match amount.strip_suffix('%') {
            Some(percent) => percent
                .parse()
                .ok()
                .filter(|percent| *percent <= 100)
                .map(Threshold::Percent),
            None => Quantity::parse(amount)
                .ok()
                .and_then(|amount| u64::try_from(amount.value()).ok())
                .map(Threshold::Amount),
        };
        let threshold =
            threshold.ok_or_else(|| ThresholdError::InvalidAmount(amount.to_owned()))?;
        self.0.retain(|(other, _)| other != signal);
        self.0.push((*signal, threshold));
        Ok(())
    }

    /// Compares the observed available memory, disk space, inodes and PIDs with the eviction thresholds. Returns a
    /// `Shortage` for each one that is below its threshold.
    pub fn shortages(&self, observations: &[Observation]) -> Vec<Shortage> {
        let shortages = observations.iter().filter_map(|observation| {
            let threshold = self.minimum(observation.signal, observation.total);
            (observation.available < threshold).then_some(Shortage {
                signal: observation.signal,
                available: observation.available,
                threshold,
            })
        });
        shortages.collect()
    }
}

/// The observed available and total amounts of a signal, in bytes, inodes or processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    pub signal: Signal,
    pub available: u64,
    pub total: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    pub signal: Signal,
    pub available: u64,
    pub threshold: u64,
}

impl std::fmt::Display for Shortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}: {} available, threshold {}",
            self.signal.resource(),
            self.available,
            self.threshold
        )
    }
}

/// The current resource usage of a pod's containers and volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Working set by container name.
    pub memory_bytes: BTreeMap<String, u64>,
    /// Size of the writable layer and logs, by container name.
    pub disk_bytes: BTreeMap<String, u64>,
    /// Size of each disk-backed emptyDir, by volume name.
    pub volume_bytes: BTreeMap<String, u64>,
    pub files: u64,
    pub processes: u64,
}

fn sum(amounts: &BTreeMap<String, u64>) -> u64 {
    amounts
        .values()
        .fold(0, |sum, one| sum.saturating_add(*one))
}

impl Usage {
    pub fn memory(&self) -> u64 {
        sum(&self.memory_bytes)
    }

    pub fn disk(&self) -> u64 {
        sum(&self.disk_bytes).saturating_add(sum(&self.volume_bytes))
    }

    fn of(&self, signal: Signal) -> u64 {
        match signal {
            Signal::Memory => self.memory(),
            Signal::Disk => self.disk(),
            Signal::Inodes => self.files,
            Signal::Processes => self.processes,
        }
    }
}

fn amount(container: &Container, limit: bool, resource: &str) -> Option<u64> {
    let resources = container.resources.as_ref()?;
    let list = match limit {
        true => resources.limits.as_ref(),
        false => resources.requests.as_ref(),
    };
    let amount = Quantity::parse(&list?.get(resource)?.0).ok()?;
    u64::try_from(amount.value()).ok()
}

fn requested(pod: &Pod, signal: Signal) -> u64 {
    match signal {
        Signal::Memory => u64::try_from(admit::requests(pod).memory_bytes).unwrap_or(0),
        Signal::Disk => {
            let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
            containers
                .filter_map(|container| amount(container, false, STORAGE))
                .sum()
        }
        Signal::Inodes | Signal::Processes => 0,
    }
}

const LOW_RESOURCE_MESSAGE: &str = "The node was low on resource";

/// Returns true if the pod was evicted for node pressure, not for exceeding its own limit.
pub(crate) fn is_node_pressure_eviction(outcome: &Outcome) -> bool {
    is_eviction(outcome) && outcome.message.starts_with(LOW_RESOURCE_MESSAGE)
}

/// Returns the final status of a pod that is terminated by a graceful node shutdown.
pub fn node_shutdown() -> Outcome {
    Outcome {
        phase: "Failed".to_owned(),
        reason: "Terminated".to_owned(),
        message: "Pod was terminated in response to imminent node shutdown.".to_owned(),
    }
}

/// Selects the pod to evict under node pressure. Returns its index in `pods`, and the final phase, reason and message
/// for it. Pods whose usage exceeds their request are evicted first. Ties are broken by lowest priority, and then by
/// largest usage above the request.
pub fn select_victim(shortage: &Shortage, pods: &[(&Pod, &Usage)]) -> Option<(usize, Outcome)> {
    let signal = shortage.signal;
    let priority = |pod: &Pod| {
        pod.spec
            .as_ref()
            .and_then(|spec| spec.priority)
            .unwrap_or(0)
    };
    let candidates = pods
        .iter()
        .enumerate()
        .filter(|(_, (pod, _))| priority(pod) < CRITICAL_PRIORITY);
    let (index, (pod, usage)) = candidates.min_by_key(|(index, (pod, usage))| {
        let used = usage.of(signal);
        let request = requested(pod, signal);
        let excess = i128::from(used) - i128::from(request);
        (excess <= 0, priority(pod), Reverse(excess), *index)
    })?;

    let display = |number: u64| match signal {
        Signal::Memory | Signal::Disk => bytes(number),
        Signal::Inodes | Signal::Processes => number.to_string(),
    };
    let mut message = format!(
        "{LOW_RESOURCE_MESSAGE}: {}. Threshold quantity: {}, available: {}. ",
        signal.resource(),
        display(shortage.threshold),
        display(shortage.available)
    );
    let by_container = match signal {
        Signal::Memory => Some(&usage.memory_bytes),
        Signal::Disk => Some(&usage.disk_bytes),
        Signal::Inodes | Signal::Processes => None,
    };
    for container in pod.spec.iter().flat_map(|spec| &spec.containers) {
        let used = by_container.and_then(|used| used.get(&container.name));
        let request = amount(container, false, signal.resource()).unwrap_or(0);
        if let Some(used) = used.filter(|used| **used > request) {
            message += &format!(
                "Container {} was using {}, request is {}, has larger consumption of {}. ",
                container.name,
                bytes(*used),
                bytes(request),
                signal.resource()
            );
        }
    }
    Some((index, evicted(message)))
}

/// Returns the eviction outcome if the pod exceeds an ephemeral storage limit.
pub fn check_storage_limits(pod: &Pod, usage: &Usage) -> Option<Outcome> {
    let spec = pod.spec.as_ref()?;
    for volume in spec.volumes.iter().flatten() {
        let limit = volume
            .empty_dir
            .as_ref()
            .and_then(|empty_dir| empty_dir.size_limit.as_ref());
        let Some(limit) = limit else { continue };
        let max_bytes = Quantity::parse(&limit.0)
            .ok()
            .map(|quantity| quantity.value());
        let used = usage.volume_bytes.get(&volume.name).copied().unwrap_or(0);
        if max_bytes.is_some_and(|max_bytes| max_bytes > 0 && i128::from(used) > max_bytes) {
            let message = format!(
                "Usage of EmptyDir volume {:?} exceeds the limit {:?}. ",
                volume.name, limit.0
            );
            return Some(evicted(message));
        }
    }

    let mut total_limit = Some(0u64);
    for container in &spec.containers {
        let limit = amount(container, true, STORAGE);
        total_limit = total_limit.and_then(|sum| sum.checked_add(limit?));
        let used = usage.disk_bytes.get(&container.name).copied().unwrap_or(0);
        if let Some(limit) = limit.filter(|limit| used > *limit) {
            let message = format!(
                "Container {} exceeded its local ephemeral storage limit {:?}. ",
                container.name,
                bytes(limit)
            );
            return Some(evicted(message));
        }
    }

    let limit = total_limit.filter(|limit| usage.disk() > *limit)?;
    Some(evicted(format!(
        "Pod ephemeral local storage usage exceeds the total limit of containers {}. ",
        bytes(limit)
    )))
}

/// Returns true if the pod has an ephemeral storage limit or an emptyDir size limit.
pub fn has_storage_limit(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| {
        let limited = |container: &Container| amount(container, true, STORAGE).is_some();
        let volumes = spec.volumes.iter().flatten();
        spec.containers.iter().any(limited)
            || volumes
                .filter_map(|volume| volume.empty_dir.as_ref())
                .any(|empty_dir| empty_dir.size_limit.is_some())
    })
}

/// Returns true if the pod's final status (`outcome`) has the reason `Evicted`. An evicted pod gets no grace period.
pub(crate) fn is_eviction(outcome: &Outcome) -> bool {
    outcome.reason == REASON
}

fn evicted(message: String) -> Outcome {
    Outcome {
        phase: "Failed".to_owned(),
        reason: REASON.to_owned(),
        message,
    }
}

fn bytes(number: u64) -> String {
    let number = i64::try_from(number).unwrap_or(i64::MAX);
    Quantity::from_value(number, Format::BinarySi).to_string()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use trireme_model::typed::Typed;

    use super::*;

    fn pod(spec: Value) -> Pod {
        Pod::read(json!({"metadata": {"name": "p"}, "spec": spec})).expect("parse the pod")
    }

    fn requesting(memory: &str, priority: i32) -> Pod {
        let container = json!({"name": "c", "resources": {"requests": {"memory": memory}}});
        pod(json!({"priority": priority, "containers": [container]}))
    }

    fn using(memory: u64) -> Usage {
        Usage {
            memory_bytes: BTreeMap::from([("c".to_owned(), memory)]),
            ..Usage::default()
        }
    }

    #[test]
    fn thresholds_use_kubelet_defaults_and_syntax() {
        let mut thresholds = Thresholds::default();
        let observation = |signal, available, total| Observation {
            signal,
            available,
            total,
        };
        let observations = [
            observation(Signal::Memory, 99 << 20, 8 << 30),
            observation(Signal::Disk, 10, 100),
            observation(Signal::Inodes, 4, 100),
        ];
        let shortages = |thresholds: &Thresholds| -> Vec<Signal> {
            let shortages = thresholds.shortages(&observations);
            shortages.iter().map(|shortage| shortage.signal).collect()
        };
        assert_eq!(shortages(&thresholds), [Signal::Memory, Signal::Inodes]);
        for text in [
            "memory.available<50Mi",
            "imagefs.available<15%",
            "nodefs.inodesFree<1%",
        ] {
            assert_eq!(thresholds.set(text), Ok(()));
        }

        assert_eq!(shortages(&thresholds), [Signal::Disk]);
        for invalid in [
            "memory",
            "memory.free<1Gi",
            "containerfs.available<10%",
            "containerfs.inodesFree<5%",
            "memory.available<much",
            "nodefs.available<101%",
        ] {
            assert!(thresholds.set(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn pods_exceeding_requests_are_evicted_first() {
        let shortage = Shortage {
            signal: Signal::Memory,
            available: 50 << 20,
            threshold: 100 << 20,
        };
        let modest = requesting("1Gi", 0);
        let greedy = requesting("1Mi", 0);
        let important = requesting("0", 5);
        let system = requesting("0", CRITICAL_PRIORITY);
        let little = using(900 << 20);
        let much = using(1 << 30);
        let evicted_index =
            |pods: &[(&Pod, &Usage)]| select_victim(&shortage, pods).map(|(index, _)| index);
        assert_eq!(
            evicted_index(&[(&modest, &little), (&greedy, &little)]),
            Some(1)
        );
        assert_eq!(
            evicted_index(&[(&important, &much), (&greedy, &little)]),
            Some(1)
        );
        assert_eq!(
            evicted_index(&[(&important, &much), (&modest, &little)]),
            Some(0)
        );
        assert_eq!(evicted_index(&[(&system, &much)]), None);

        let (_, outcome) = select_victim(&shortage, &[(&greedy, &much)]).expect("a pod to evict");
        assert_eq!(
            outcome.message,
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. \
             Container c was using 1Gi, request is 1Mi, has larger consumption of memory. "
        );
    }

    #[test]
    fn enforces_ephemeral_storage_limits() {
        let limited = pod(json!({
            "volumes": [{"name": "cache", "emptyDir": {"sizeLimit": "1Mi"}}],
            "containers": [{"name": "c", "resources": {"limits": {STORAGE: "2Mi"}}}],
        }));
        let eviction_message = |layer: u64, volume: u64| {
            let usage = Usage {
                disk_bytes: BTreeMap::from([("c".to_owned(), layer)]),
                volume_bytes: BTreeMap::from([("cache".to_owned(), volume)]),
                ..Usage::default()
            };
            check_storage_limits(&limited, &usage).map(|outcome| outcome.message)
        };
        const MI: u64 = 1 << 20;
        assert_eq!(eviction_message(MI, MI), None);
        assert!(
            eviction_message(0, MI + 1)
                .is_some_and(|message| message.contains("EmptyDir volume \"cache\""))
        );
        assert!(
            eviction_message(2 * MI + 1, 0)
                .is_some_and(|message| message.starts_with("Container c exceeded"))
        );
        assert!(
            eviction_message(2 * MI, MI)
                .is_some_and(|message| message.contains("total limit of containers 2Mi"))
        );
        assert!(has_storage_limit(&limited) && !has_storage_limit(&requesting("1Mi", 0)));
    }
}
