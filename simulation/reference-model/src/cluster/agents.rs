//! Model node agents (kubelets), which start and stop pods and renew node Leases.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use trireme_controllers::{ObjectKey, PodUsage};
use trireme_model::volumes::{LOCAL_PATH, NODE_LABEL};
use trireme_model::{kinds, meta};

use super::api::is_terminated;
use super::{World, at, is_ready};

impl World {
    /// Performs the next action of one node agent for one pod. Returns false if there was nothing to do.
    pub(super) fn run_pods(&mut self) -> bool {
        if self.machines.is_some() {
            return self.run_machines();
        }
        let mut due = Vec::new();
        for ((kind, key), object) in &self.objects {
            let node = at(object, "/spec/nodeName");
            if kind != kinds::POD || !node.as_str().is_some_and(|name| self.alive.contains(name)) {
                continue;
            }
            let terminating = !at(object, "/metadata/deletionTimestamp").is_null();
            let confirmed = at(object, "/metadata/deletionGracePeriodSeconds") == 0;
            if confirmed || is_terminated(object) && !terminating {
                continue;
            }
            let ready = at(object, "/status/podIP").is_string()
                && object["status"]["conditions"]
                    .as_array()
                    .is_some_and(|conditions| {
                        conditions.iter().any(|condition| {
                            condition["type"] == "Ready" && condition["status"] == "True"
                        })
                    });
            if terminating || (self.pods_get_ready && !ready && self.can_mount_volumes(object)) {
                due.push((key.clone(), terminating));
            }
        }

        if due.is_empty() {
            return false;
        }
        let index = self.random(due.len() as u64) as usize;
        let (key, terminating) = due[index].clone();
        let id = (kinds::POD.clone(), key);
        let mut object = self.objects[&id].clone();
        if terminating {
            let finalizers = at(&object, "/metadata/finalizers");
            if finalizers.as_array().is_none_or(Vec::is_empty) {
                self.erase(&id);
            } else {
                object["metadata"]["deletionGracePeriodSeconds"] = json!(0);
                self.store(id, object);
            }
        } else {
            let number = self.revision;
            object["status"]["phase"] = json!("Running");
            object["status"]["startTime"] = json!(self.now.to_string());
            let ip = format!("10.42.{}.{}", number / 250 % 250, number % 250);
            let node = at(&object, "/spec/nodeName");
            let node = self.get(kinds::NODE, "", node.as_str().unwrap_or_default());
            if node.is_some_and(|node| node.pointer("/spec/podCIDRs/1").is_some()) {
                let second = format!("fd42::{number:x}");
                object["status"]["podIPs"] = json!([{"ip": ip}, {"ip": second}]);
            }
            object["status"]["podIP"] = json!(ip);
            object["status"]["conditions"] = json!([
                {"type": "PodScheduled", "status": "True"},
                {"type": "Ready", "status": "True", "lastTransitionTime": self.now.to_string()},
            ]);
            self.store(id, object);
        }
        true
    }

    /// Terminates all running pods that have `restartPolicy: Never`, with the given exit code.
    pub fn terminate_pods(&mut self, exit_code: i32) {
        let phase = if exit_code == 0 {
            "Succeeded"
        } else {
            "Failed"
        };
        let running: Vec<_> = self
            .objects
            .iter()
            .filter(|((kind, _), object)| {
                kind == kinds::POD
                    && at(object, "/status/phase") == "Running"
                    && at(object, "/spec/restartPolicy") == "Never"
            })
            .map(|(id, object)| (id.clone(), object.clone()))
            .collect();
        for (id, mut object) in running {
            let terminated_state =
                json!({"exitCode": exit_code, "finishedAt": self.now.to_string()});
            object["status"]["phase"] = json!(phase);
            object["status"]["conditions"] = json!([
                {"type": "Ready", "status": "False", "lastTransitionTime": self.now.to_string()},
            ]);
            object["status"]["containerStatuses"] = json!([{
                "name": at(&object, "/spec/containers/0/name"), "image": "", "imageID": "", "ready": false,
                "restartCount": 0, "state": {"terminated": terminated_state},
            }]);
            self.store(id, object);
        }
    }

    /// Lets one node agent clean up a local-path volume that is being deleted. The cleanup removes the
    /// PersistentVolume. Returns false if no volume is waiting for cleanup.
    pub(super) fn remove_directories(&mut self) -> bool {
        self.next_volume_to_remove()
            .map(|id| self.erase(&id))
            .is_some()
    }

    /// Returns a deleted local volume that only waits for its node to remove the directory.
    pub fn next_volume_to_remove(&self) -> Option<super::Id> {
        let is_due = |object: &Value| {
            let finalizers = meta::finalizers(object);
            let node = meta::label(object, NODE_LABEL);
            meta::deletion_timestamp(object).is_some()
                && finalizers == [LOCAL_PATH]
                && node.is_some_and(|node| self.alive.contains(node))
        };
        let mut volumes = self.objects.iter();
        let due =
            volumes.find(|((kind, _), volume)| kind == kinds::PERSISTENT_VOLUME && is_due(volume));
        due.map(|(id, _)| id.clone())
    }

    /// Simulates the metrics pipeline: reports the resource usage that the test has configured in `self.usage` for each
    /// ready pod to the controllers' cache.
    pub fn measure(&mut self) {
        if self.usage.is_empty() {
            return;
        }
        let mut measured = BTreeMap::new();
        for ((kind, key), pod) in &self.objects {
            if kind != kinds::POD || !is_ready(pod) {
                continue;
            }
            let usage = meta::label(pod, "app").and_then(|app| self.usage.get(app));
            let Some(usage) = usage else {
                continue;
            };
            let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
            let name =
                |container: &Value| container["name"].as_str().unwrap_or_default().to_owned();
            let usage = PodUsage {
                until: self.now,
                window: SignedDuration::from_secs(15),
                containers: containers
                    .map(|container| (name(container), usage.clone()))
                    .collect(),
            };
            measured.insert(key.clone(), usage);
        }
        self.view.set_now(self.now);
        self.view.set_pod_usage(measured);
        for (index, controller) in self.controllers.iter().enumerate() {
            let keys = controller.enqueue_for_metrics(&self.view);
            self.queue.extend(keys.into_iter().map(|key| (index, key)));
        }
    }

    /// Renews the Lease of every live node, and restores its Ready condition if necessary.
    pub fn heartbeat(&mut self) {
        for node in self.alive.clone() {
            let lease = (
                kinds::LEASE.clone(),
                ObjectKey::new("kube-node-lease", node.clone()),
            );
            let renewed = json!({"renewTime": format!("{:.6}", self.now)});
            match self.objects.get(&lease).cloned() {
                Some(mut object) => {
                    if object["spec"] != renewed {
                        object["spec"] = renewed;
                        self.store(lease, object);
                    }
                }
                None => {
                    let object = json!({
                        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                        "metadata": {"name": node, "namespace": "kube-node-lease"},
                        "spec": renewed,
                    });
                    self.create(kinds::LEASE, object).unwrap();
                }
            }

            let id = (kinds::NODE.clone(), ObjectKey::cluster(node));
            if let Some(mut object) = self.objects.get(&id).cloned() {
                let ready = at(&object, "/status/conditions/0/status");
                if ready != "True" {
                    object["status"]["conditions"] = json!([ready_condition(self.now)]);
                    self.store(id, object);
                }
            }
        }
    }
}

pub(super) fn ready_condition(now: Timestamp) -> Value {
    json!({
        "type": "Ready", "status": "True", "reason": "KubeletReady",
        "lastHeartbeatTime": now.to_string(), "lastTransitionTime": now.to_string(),
    })
}
