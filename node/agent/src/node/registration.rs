//! Node registration and node status updates.

use crate::config::RuntimeHandlers;
use crate::context::NodeContext;
use crate::devices::DeviceManager;
use crate::devices::registration::remove_expired;
use crate::host::machine::Machine;
use crate::images::Images;
use crate::network::NodeNetwork;
use crate::node::{allocatable, eviction};
use crate::volumes::VolumeManager;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trireme_client::{Change, Informer, InformerOptions, PatchType};
use trireme_model::typed::{Typed, Written};
use trireme_model::volumes::DIRECTORY;
use trireme_model::{kinds, meta, pod_network};
use trireme_node_lifecycle::EventType;
use trireme_node_lifecycle::eviction::Signal;

/// Interval for recomputing the node status.
const STATUS_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval in seconds at which the node status is written even if it has not changed, like the kubelet's
/// `nodeStatusReportFrequency`.
const STATUS_REPORT_S: i64 = 300;
/// Delay before retrying a failed registration or status update.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of images in the status: the kubelet's `nodeStatusMaxImages`.
const MAX_STATUS_IMAGES: usize = 50;
/// Prefix of `kubeletVersion`, with the Kubernetes version that this node implements. Trireme's version is appended to
/// it.
pub(crate) const KUBELET_VERSION_PREFIX: &str = "v1.36.0-trireme";
const RUNTIME_VERSION: &str = "youki://0.7.0";
/// The node's `status.declaredFeatures` (KEP-5328), in alphabetical order as Kubernetes requires. kube-scheduler places a
/// pod that needs one of these features only on a node that declares it.
const DECLARED_FEATURES: [&str; 4] = [
    "ExtendWebSocketsToKubelet",
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
    "RestartAllContainersOnContainerExits",
];

/// The subsystems whose state is reported in the node status.
pub(crate) struct StatusReporter {
    pub context: Arc<NodeContext>,
    pub network: Arc<NodeNetwork>,
    pub images: Arc<Images>,
    pub device_manager: Arc<DeviceManager>,
    pub volumes: Arc<VolumeManager>,
    /// The condition `NetworkUnavailable` as this agent has first seen it, or null.
    pub inherited_network_condition: std::sync::OnceLock<Value>,
}

struct Pressures {
    memory: bool,
    disk: bool,
    pid: bool,
}

/// Returns whether the node has memory, disk or PID pressure. A pressure condition is true when the corresponding
/// eviction threshold is met.
fn pressures(reporter: &StatusReporter) -> Pressures {
    let shortages = reporter
        .context
        .config
        .eviction
        .shortages(&eviction::observe_signals(&reporter.context.config.data));
    let has_shortage = |signals: &[Signal]| {
        shortages
            .iter()
            .any(|shortage| signals.contains(&shortage.signal))
    };
    Pressures {
        memory: has_shortage(&[Signal::Memory]),
        disk: has_shortage(&[Signal::Disk, Signal::Inodes]),
        pid: has_shortage(&[Signal::Processes]),
    }
}

fn condition(
    old: Option<&Value>,
    name: &str,
    is_true: bool,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Value {
    let status = if is_true { "True" } else { "False" };
    let before = old
        .and_then(|node| node.pointer("/status/conditions"))
        .and_then(Value::as_array)
        .and_then(|list| list.iter().find(|c| c["type"] == name))
        .filter(|c| c["status"] == status)
        .and_then(|c| c["lastTransitionTime"].as_str().map(str::to_owned));
    json!({
        "type": name,
        "status": status,
        "reason": reason,
        "message": message,
        "lastHeartbeatTime": meta::timestamp(now),
        "lastTransitionTime": before.unwrap_or_else(|| meta::timestamp(now)),
    })
}

fn images(reporter: &StatusReporter) -> Vec<Value> {
    let mut images = reporter.images.store().list().unwrap_or_default();
    images.sort_by_key(|image| std::cmp::Reverse(image.size_bytes));
    images
        .into_iter()
        .take(MAX_STATUS_IMAGES)
        .map(|image| {
            let mut names = vec![image.digest_reference.clone()];
            names.extend(image.references.iter().cloned());
            names.dedup();
            json!({"names": names, "sizeBytes": image.size_bytes})
        })
        .collect()
}

fn find_condition<'a>(node: &'a Value, name: &str) -> Option<&'a Value> {
    let mut conditions = node["status"]["conditions"].as_array()?.iter();
    conditions.find(|condition| condition["type"] == name)
}

/// Returns the `NetworkUnavailable` condition that an add-on has left before the node returned to the built-in network. One
/// that another controller sets while the agent runs is not the agent's to clear.
fn leftover_network_condition<'a>(reporter: &'a StatusReporter, node: &Value) -> Option<&'a Value> {
    let current = || {
        find_condition(node, pod_network::UNAVAILABLE)
            .cloned()
            .unwrap_or_default()
    };
    let inherited = reporter.inherited_network_condition.get_or_init(current);
    let has_built_in_network = reporter.context.config.network.has_pod_network;
    (has_built_in_network && inherited["status"] == "True").then_some(inherited)
}

fn status(
    reporter: &StatusReporter,
    machine: &Machine,
    old: Option<&Value>,
    now: Timestamp,
) -> Value {
    let pressure = pressures(reporter);
    let ready = reporter.network.network_problem();
    let mut conditions = vec![
        if pressure.memory {
            condition(
                old,
                "MemoryPressure",
                true,
                "KubeletHasInsufficientMemory",
                "kubelet has insufficient memory available",
                now,
            )
        } else {
            condition(
                old,
                "MemoryPressure",
                false,
                "KubeletHasSufficientMemory",
                "kubelet has sufficient memory available",
                now,
            )
        },
        if pressure.disk {
            condition(
                old,
                "DiskPressure",
                true,
                "KubeletHasDiskPressure",
                "kubelet has disk pressure",
                now,
            )
        } else {
            condition(
                old,
                "DiskPressure",
                false,
                "KubeletHasNoDiskPressure",
                "kubelet has no disk pressure",
                now,
            )
        },
        if pressure.pid {
            condition(
                old,
                "PIDPressure",
                true,
                "KubeletHasInsufficientPID",
                "kubelet has insufficient PID available",
                now,
            )
        } else {
            condition(
                old,
                "PIDPressure",
                false,
                "KubeletHasSufficientPID",
                "kubelet has sufficient PID available",
                now,
            )
        },
        match &ready {
            None => condition(
                old,
                "Ready",
                true,
                "KubeletReady",
                "kubelet is posting ready status",
                now,
            ),
            Some(problem) => condition(old, "Ready", false, "KubeletNotReady", problem, now),
        },
    ];
    let leftover = old.and_then(|node| leftover_network_condition(reporter, node));
    for name in [
        pod_network::UNAVAILABLE,
        pod_network::DEGRADED,
        pod_network::HOST_DEGRADED,
    ] {
        let present = old.and_then(|node| find_condition(node, name));
        let is_own = present.is_some_and(|condition| {
            name != pod_network::UNAVAILABLE
                || condition["reason"] == "PeersUnreachable"
                || Some(condition) == leftover
        });
        match reporter.network.condition(name) {
            Some((reason, message)) => {
                conditions.push(condition(old, name, true, reason, &message, now))
            }
            None if is_own => conditions.push(condition(old, name, false, "Resolved", "", now)),
            None => {}
        }
    }

    let mut addresses =
        vec![json!({"type": "InternalIP", "address": reporter.context.config.internal_ip})];
    if let Some(ip) = reporter.network.addresses().second {
        addresses.push(json!({"type": "InternalIP", "address": ip}));
    }

    addresses.push(json!({"type": "Hostname", "address": reporter.context.config.name}));
    // Replace the whole list. A strategic merge patch would merge the addresses by type, but the type `InternalIP` can
    // occur twice.
    addresses.push(json!({"$patch": "replace"}));
    json!({
        "addresses": addresses,
        "capacity": allocatable::capacity(machine, &reporter.context.config),
        "allocatable": allocatable::allocatable(machine, &reporter.context.config),
        "conditions": conditions,
        "runtimeHandlers": runtime_handlers(&reporter.context.config.runtime_handlers),
        "features": {"supplementalGroupsPolicy": true},
        "declaredFeatures": DECLARED_FEATURES,
        "daemonEndpoints": {"kubeletEndpoint": {"Port": reporter.context.config.listen.port()}},
        "images": images(reporter),
        "nodeInfo": node_info(machine, &reporter.context.config.version),
    })
}

fn runtime_handlers(handlers: &RuntimeHandlers) -> Value {
    let entries = handlers.all().into_iter().map(|(name, external)| {
        let has_user_namespaces = external.is_none() && trireme_container::supports_user_namespaces();
        json!({"name": name, "features": {"recursiveReadOnlyMounts": true, "userNamespaces": has_user_namespaces}})
    });
    entries.collect()
}

fn node_info(machine: &Machine, version: &str) -> Value {
    // Without swap, the patch has `null`, which removes an earlier value.
    let swap = (machine.swap_bytes > 0).then(|| json!({"capacity": machine.swap_bytes}));
    json!({
        "machineID": machine.machine_id,
        "systemUUID": machine.system_uuid,
        "bootID": machine.boot_id,
        "kernelVersion": machine.kernel,
        "osImage": machine.os_image,
        "containerRuntimeVersion": RUNTIME_VERSION,
        "kubeletVersion": format!("{KUBELET_VERSION_PREFIX}{version}"),
        "kubeProxyVersion": "",
        "operatingSystem": "linux",
        "architecture": machine.architecture,
        "swap": swap,
    })
}

fn labels(reporter: &StatusReporter, machine: &Machine) -> Value {
    let mut labels = json!({
        "kubernetes.io/hostname": reporter.context.config.name,
        "kubernetes.io/os": "linux",
        "kubernetes.io/arch": machine.architecture,
        "beta.kubernetes.io/os": "linux",
        "beta.kubernetes.io/arch": machine.architecture,
    });
    for (key, value) in &reporter.context.config.labels {
        if kinds::may_label_itself(key) {
            labels[key] = value.as_str().into();
        } else {
            tracing::warn!(
                key,
                "ignoring a label that a node may not set on itself; set it with `kubectl label node`"
            );
        }
    }
    labels
}

/// Returns the Node annotation that holds this node's directory for local-path volumes. The provisioner copies the path
/// into each PersistentVolume, so that the volume stays valid if the agent's data directory changes.
fn annotations(reporter: &StatusReporter) -> Value {
    let directory = reporter.context.config.data.join("volumes");
    let directory = std::path::absolute(&directory).unwrap_or(directory);
    json!({DIRECTORY: directory.display().to_string()})
}

/// Parses a taint in the format `key=value:Effect` or `key:Effect`.
pub(crate) fn parse_taint(text: &str) -> Option<Value> {
    let (pair, effect) = text.rsplit_once(':')?;
    if !matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute") {
        return None;
    }
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    if key.is_empty() {
        return None;
    }
    let mut taint = json!({"key": key, "effect": effect});
    if !value.is_empty() {
        taint["value"] = value.into();
    }
    Some(taint)
}

fn valid_taints(texts: &[String]) -> Vec<Value> {
    let mut taints = Vec::new();
    for text in texts {
        match parse_taint(text) {
            Some(taint) => taints.push(taint),
            None => tracing::warn!(
                taint = text,
                "ignoring an invalid --taint: expected KEY=VALUE:EFFECT, with the effect NoSchedule, PreferNoSchedule or NoExecute"
            ),
        }
    }
    taints
}

/// Creates the Node or updates the existing one, retrying until it succeeds.
async fn register(reporter: &StatusReporter, machine: &Machine) -> Value {
    let name = &reporter.context.config.name;
    let taints = valid_taints(&reporter.context.config.taints);
    loop {
        let result = match reporter.context.client.get(kinds::NODE, "", name).await {
            Ok(node) => {
                let patch = json!({"metadata": {
                    "labels": labels(reporter, machine),
                    "annotations": annotations(reporter),
                }});
                match reporter
                    .context
                    .client
                    .patch(kinds::NODE, "", name, "", PatchType::StrategicMerge, &patch)
                    .await
                {
                    Ok(node) => Ok(node),
                    // The node may not be authorized to change its labels. Continue anyway, because the node can still
                    // update its status.
                    Err(error) if error.is_forbidden() => {
                        tracing::warn!(%error, "failed to update the node's labels");
                        Ok(node)
                    }
                    Err(error) => Err(error),
                }
            }
            Err(error) if error.is_not_found() => {
                let mut node = json!({
                    "apiVersion": "v1",
                    "kind": "Node",
                    "metadata": {
                        "name": name,
                        "labels": labels(reporter, machine),
                        "annotations": annotations(reporter),
                    },
                    "spec": {},
                });
                if !taints.is_empty() {
                    node["spec"]["taints"] = taints.clone().into();
                }
                reporter.context.client.create(kinds::NODE, "", &node).await
            }
            Err(error) => Err(error),
        };
        match result {
            Ok(node) => return node,
            Err(error) => {
                tracing::warn!(node = name, %error, "failed to register the node; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Returns the status without heartbeat times, for change detection.
fn without_heartbeats(status: &Value) -> Value {
    let mut status = status.clone();
    if let Some(list) = status["conditions"].as_array_mut() {
        for condition in list {
            condition["lastHeartbeatTime"] = Value::Null;
        }
    }
    status
}

/// Registers the node and keeps its status up to date, until `shutdown`.
pub(crate) async fn run_status_updates(reporter: Arc<StatusReporter>, shutdown: CancellationToken) {
    let machine = Machine::read(&reporter.context.config.data);
    let mut node = tokio::select! {
        node = register(&reporter, &machine) => node,
        () = shutdown.cancelled() => return,
    };
    reporter.context.events.node(
        &reporter.context.config.name,
        EventType::Normal,
        "Starting",
        "Starting kubelet.".to_owned(),
    );

    let mut written: Option<(Value, Timestamp)> = None;
    loop {
        let now = Timestamp::now();
        let cached = reporter.context.node.borrow().clone();
        let marked_unknown = cached.as_deref().is_some_and(is_marked_unknown);
        if marked_unknown && let Some(Ok(object)) = cached.as_deref().map(Written::write) {
            // Take the conditions' previous transition times from the Node object in the API server, not from the
            // status that this task last wrote.
            node = object;
        }

        let mut status = status(&reporter, &machine, Some(&node), now);
        for (name, amount) in cached
            .as_deref()
            .map(extended_resources)
            .unwrap_or_default()
        {
            status["allocatable"][name] = amount;
        }

        let used = reporter
            .volumes
            .drivers
            .in_use(&reporter.context.config.data);
        status["volumesInUse"] = match used.is_empty() {
            true => Value::Null,
            false => json!(used),
        };

        let devices = reporter.device_manager.devices.device_counts(now);
        for (name, (all, free)) in &devices.all {
            status["capacity"][name] = all.to_string().into();
            status["allocatable"][name] = free.to_string().into();
        }

        let due = marked_unknown
            || cached.is_none()
            || !devices.expired.is_empty()
            || written.as_ref().is_none_or(|(old, at)| {
                *old != without_heartbeats(&status)
                    || now.duration_since(*at).as_secs() >= STATUS_REPORT_S
            });
        if due {
            let patch = json!({"status": status});
            let patched = reporter
                .context
                .client
                .patch(
                    kinds::NODE,
                    "",
                    &reporter.context.config.name,
                    "status",
                    PatchType::StrategicMerge,
                    &patch,
                )
                .await;
            match patched {
                Ok(object) => {
                    let version = meta::resource_version(&object).parse().unwrap_or(0);
                    reporter.volumes.drivers.reported(used, version);
                    node = object;
                    written = Some((without_heartbeats(&status), now));
                    remove_expired(&reporter.device_manager, &devices.expired).await;
                }
                Err(error) if error.is_not_found() => {
                    tokio::select! {
                        registered = register(&reporter, &machine) => node = registered,
                        () = shutdown.cancelled() => return,
                    }
                    continue;
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to update the node status");
                    tokio::select! {
                        () = tokio::time::sleep(RETRY_INTERVAL) => continue,
                        () = shutdown.cancelled() => return,
                    }
                }
            }
        }

        tokio::select! {
            () = tokio::time::sleep(STATUS_UPDATE_INTERVAL) => {}
            () = reporter.context.node_changed.notified() => {}
            () = shutdown.cancelled() => return,
        }
    }
}

/// Returns true if the node lifecycle controller set the `Ready` condition to `Unknown` after missed heartbeats. The
/// agent must then write the status immediately instead of waiting for the next periodic status report.
fn is_marked_unknown(node: &Node) -> bool {
    let conditions = node
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_ref());
    conditions.is_some_and(|conditions| {
        conditions
            .iter()
            .any(|condition| condition.type_ == "Ready" && condition.status == "Unknown")
    })
}

/// Returns the entries to patch into a Node's `status.allocatable`, so that each extended resource (such as
/// `example.com/dongle`) has the same amount as in `status.capacity`. A resource that is no longer in `status.capacity`
/// maps to null, which removes it.
fn extended_resources(node: &Node) -> BTreeMap<String, Value> {
    let Some(status) = &node.status else {
        return BTreeMap::new();
    };
    let capacity = &status.capacity;
    let allocatable = &status.allocatable;
    let names = [capacity, allocatable].into_iter().flatten().flatten();
    names
        .map(|(name, _)| name)
        .filter(|name| name.contains('/'))
        .filter_map(|name| {
            let [configured, free] = [capacity, allocatable].map(|list| list.as_ref()?.get(name));
            let amount = configured.map_or(Value::Null, |configured| configured.0.as_str().into());
            (configured != free).then(|| (name.clone(), amount))
        })
        .collect()
}

/// Watches this node's Node object.
pub(crate) async fn watch_node(
    context: Arc<NodeContext>,
    device_manager: Arc<DeviceManager>,
    sender: watch::Sender<Option<Arc<Node>>>,
    shutdown: CancellationToken,
) {
    let options = InformerOptions {
        field_selector: format!("metadata.name={}", context.config.name),
        ..InformerOptions::default()
    };
    let (_informer, mut changes) = Informer::start(context.client.clone(), kinds::NODE, options);
    loop {
        let change = tokio::select! {
            change = changes.recv() => change,
            () = shutdown.cancelled() => return,
        };
        match change {
            Some(Change::Upsert(object)) => match Node::read(object) {
                Ok(node) => {
                    let configured = extended_resources(&node);
                    let has_new_resource = configured
                        .keys()
                        .any(|name| !device_manager.devices.has_resource(name));
                    let due = is_marked_unknown(&node) || has_new_resource;
                    sender.send_replace(Some(Arc::new(node)));
                    if due {
                        context.node_changed.notify_one();
                    }
                }
                Err(error) => tracing::warn!(%error, "failed to parse this node's Node object"),
            },
            // The Node object was deleted. Notify the status update task, which registers the node again.
            Some(Change::Delete(_)) => {
                sender.send_replace(None);
                context.node_changed.notify_one();
            }
            Some(Change::Progress { .. }) => {}
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extended_resource_capacity_becomes_allocatable() {
        let node = |capacity: Value, allocatable: Value| {
            let status = json!({"capacity": capacity, "allocatable": allocatable});
            Node::read(json!({"metadata": {"name": "n"}, "status": status}))
                .expect("parse the node")
        };
        let configured = json!({"cpu": "2", "example.com/dongle": "4"});
        let missing = extended_resources(&node(configured.clone(), json!({"cpu": "1"})));
        assert_eq!(
            missing,
            BTreeMap::from([("example.com/dongle".to_owned(), json!("4"))])
        );
        assert!(extended_resources(&node(configured.clone(), configured.clone())).is_empty());
        let removed = extended_resources(&node(json!({"cpu": "2"}), configured));
        assert_eq!(
            removed,
            BTreeMap::from([("example.com/dongle".to_owned(), Value::Null)])
        );
    }

    #[test]
    fn parses_kubectl_taint_syntax() {
        assert_eq!(
            parse_taint("dedicated=gpu:NoSchedule"),
            Some(json!({"key": "dedicated", "value": "gpu", "effect": "NoSchedule"}))
        );
        assert_eq!(
            parse_taint("dedicated:NoExecute"),
            Some(json!({"key": "dedicated", "effect": "NoExecute"}))
        );
        assert_eq!(parse_taint("dedicated:Sometimes"), None);
        assert_eq!(parse_taint("dedicated"), None);
    }

    #[test]
    fn swap_capacity_is_reported_only_if_there_is_swap() {
        let mut machine = Machine::read("/".as_ref());
        machine.swap_bytes = 4096;
        assert_eq!(node_info(&machine, "1")["swap"], json!({"capacity": 4096}));
        machine.swap_bytes = 0;
        assert_eq!(node_info(&machine, "1").get("swap"), Some(&Value::Null));
    }

    #[test]
    fn kube_proxy_version_is_empty() {
        let info = node_info(&Machine::read("/".as_ref()), "1");
        assert_eq!(info["kubeProxyVersion"], "");
        assert_eq!(info["kubeletVersion"], format!("{KUBELET_VERSION_PREFIX}1"));
    }
}
