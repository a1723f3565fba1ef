//! The strategic merge patches with which a hollow node reports a pod's status.
//!
//! They follow the agent's status writer for a pod with a readiness probe that starts too fast to be reported as `Pending`.
//! Each patch has the fields and conditions that have changed since the previous one.

use std::net::Ipv4Addr;

use serde_json::{Value, json};
use trireme_model::meta;

use super::objects;
use super::wire::{Container, Pod};

const IMAGE_DIGEST: &str =
    "sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";

#[derive(Clone, Copy, PartialEq, Eq)]
enum ContainerState {
    Running,
    Ready,
    Terminated,
}

pub struct StatusPatches<'a> {
    pod: &'a Pod,
    address: Ipv4Addr,
    node_address: Ipv4Addr,
    started_at: String,
}

fn now() -> String {
    meta::timestamp(trireme_client::now())
}

fn true_condition(name: &str) -> Value {
    json!({"type": name, "status": "True", "lastTransitionTime": now()})
}

fn false_condition(name: &str, reason: &str) -> Value {
    json!({"type": name, "status": "False", "reason": reason, "lastTransitionTime": now()})
}

impl<'a> StatusPatches<'a> {
    pub fn new(pod: &'a Pod, address: Ipv4Addr, node_address: Ipv4Addr) -> StatusPatches<'a> {
        StatusPatches {
            pod,
            address,
            node_address,
            started_at: now(),
        }
    }

    /// The containers have started, but have not passed their readiness probes.
    pub fn running(&self) -> Value {
        let mut conditions = vec![
            true_condition("PodReadyToStartContainers"),
            true_condition("Initialized"),
        ];
        for name in ["ContainersReady", "Ready"] {
            let mut condition = false_condition(name, "ContainersNotReady");
            condition["message"] = "containers with unready status: [app]".into();
            conditions.push(condition);
        }
        let status = json!({
            "phase": "Running",
            "startTime": self.started_at,
            "hostIP": self.node_address,
            "hostIPs": [{"ip": self.node_address}],
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "conditions": conditions,
        });
        self.patch(status, ContainerState::Running)
    }

    pub fn ready(&self) -> Value {
        let conditions = ["ContainersReady", "Ready"].map(|name| {
            let mut condition = true_condition(name);
            condition["reason"] = Value::Null;
            condition["message"] = Value::Null;
            condition
        });
        self.patch(json!({"conditions": conditions}), ContainerState::Ready)
    }

    pub fn terminated(&self) -> Value {
        let conditions = ["PodReadyToStartContainers", "ContainersReady", "Ready"]
            .map(|name| false_condition(name, "PodCompleted"));
        let status = json!({"phase": "Succeeded", "conditions": conditions});
        self.patch(status, ContainerState::Terminated)
    }

    /// The only status of a [minimal](objects::Profile::Minimal) pod, which is ready at once.
    pub fn minimal(&self) -> Value {
        let container = json!({
            "name": "app", "image": "app", "imageID": "app", "ready": true, "started": true, "restartCount": 0,
            "state": {"running": {"startedAt": self.started_at}},
        });
        let conditions = ["Initialized", "ContainersReady", "Ready"].map(true_condition);
        json!({"status": {
            "phase": "Running",
            "startTime": self.started_at,
            "hostIP": self.node_address,
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "conditions": conditions,
            "containerStatuses": [container],
        }})
    }

    /// Adds the container statuses and the UID precondition.
    fn patch(&self, mut status: Value, state: ContainerState) -> Value {
        let spec = &self.pod.spec;
        let containers = spec.containers.iter();
        status["containerStatuses"] = containers
            .map(|container| self.container_status(container, state))
            .collect();

        // Init containers have completed, or are ready sidecars, before the pod is running.
        if !spec.init_containers.is_empty() && state != ContainerState::Ready {
            let init_status = |container: &Container| {
                let is_running =
                    container.restart_policy == "Always" && state == ContainerState::Running;
                let state = match is_running {
                    true => ContainerState::Ready,
                    false => ContainerState::Terminated,
                };
                self.container_status(container, state)
            };
            status["initContainerStatuses"] =
                spec.init_containers.iter().map(init_status).collect();
        }
        json!({"metadata": {"uid": self.pod.metadata.uid}, "status": status})
    }

    fn container_status(&self, container: &Container, state: ContainerState) -> Value {
        let id = format!("youki://{}-{}", self.pod.metadata.uid, container.name);
        let details = match state {
            ContainerState::Running | ContainerState::Ready => {
                json!({"running": {"startedAt": self.started_at}})
            }
            ContainerState::Terminated => json!({"terminated": {
                "containerID": id, "exitCode": 0, "reason": "Completed", "startedAt": self.started_at, "finishedAt": now(),
            }}),
        };
        let resources = objects::resources();
        json!({
            "name": container.name,
            "image": container.image,
            "imageID": format!("{}@{IMAGE_DIGEST}", container.image),
            "containerID": id,
            "ready": state == ContainerState::Ready,
            "started": state != ContainerState::Terminated,
            "restartCount": 0,
            "state": details,
            "allocatedResources": resources["requests"],
            "resources": resources,
            "volumeMounts": objects::volume_mounts(),
            "user": {"linux": {"uid": objects::USER_ID, "gid": objects::USER_ID, "supplementalGroups": [objects::USER_ID]}},
        })
    }
}
