//! Model node agents (kubelets), which start and stop pods and renew node Leases.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use trireme_controllers::{ObjectKey, PodUsage};
use trireme_model::json::{items, text};
use trireme_model::volumes::{LOCAL_PATH, NODE_LABEL};
use trireme_model::{kinds, meta};

use super::machines::report_exit;
use super::{Id, World, at, is_ready, is_terminated, is_terminating};

impl World {
    /// Performs the next action of one node agent for one pod. Returns false if there was nothing to do.
    pub(super) fn run_pods(&mut self) -> bool {
        if self.machines.is_some() {
            return self.run_machines();
        }
        let mut due = Vec::new();
        for (id, object) in self.entries(kinds::POD) {
            if !self.is_on_live_node(object) {
                continue;
            }
            let terminating = is_terminating(object);
            let confirmed = at(object, "/metadata/deletionGracePeriodSeconds") == 0;
            if confirmed || is_terminated(object) && !terminating {
                continue;
            }
            let ready = object["status"]["podIP"].is_string() && is_ready(object);
            if terminating || (self.pods_get_ready && !ready && self.can_mount_volumes(object)) {
                due.push(id.clone());
            }
        }

        let Some(id) = self.choose(due) else {
            return false;
        };
        let mut object = self.objects[&id].clone();
        if is_terminating(&object) {
            if meta::finalizers(&object).is_empty() {
                self.erase(&id);
            } else {
                object["metadata"]["deletionGracePeriodSeconds"] = json!(0);
                self.store(id, object);
            }
        } else {
            object["status"]["phase"] = json!("Running");
            object["status"]["startTime"] = json!(self.now.to_string());
            let ip = self.next_pod_ip();
            let node = self.get(kinds::NODE, "", text(&object["spec"], "nodeName"));
            if node.is_some_and(|node| node.pointer("/spec/podCIDRs/1").is_some()) {
                let second = format!("fd42::{:x}", self.revision);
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

    pub(super) fn is_on_live_node(&self, pod: &Value) -> bool {
        self.alive.contains(text(&pod["spec"], "nodeName"))
    }

    /// Returns an IPv4 address for a pod, which is derived from the current revision.
    pub(super) fn next_pod_ip(&self) -> String {
        let number = self.revision;
        format!("10.42.{}.{}", number / 250 % 250, number % 250)
    }

    /// Terminates all running pods that have `restartPolicy: Never`, with the given exit code.
    pub fn terminate_pods(&mut self, exit_code: i32) {
        for (id, mut object) in self.objects.clone() {
            let is_running = id.0 == *kinds::POD && object["status"]["phase"] == "Running";
            if !is_running || object["spec"]["restartPolicy"] != "Never" {
                continue;
            }
            report_exit(&mut object, exit_code, &self.now.to_string());
            object["status"]["conditions"] = json!([
                {"type": "Ready", "status": "False", "lastTransitionTime": self.now.to_string()},
            ]);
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
    pub fn next_volume_to_remove(&self) -> Option<Id> {
        let is_due = |object: &Value| {
            let finalizers = meta::finalizers(object);
            let node = meta::label(object, NODE_LABEL);
            meta::deletion_timestamp(object).is_some()
                && finalizers == [LOCAL_PATH]
                && node.is_some_and(|node| self.alive.contains(node))
        };
        let mut volumes = self.entries(kinds::PERSISTENT_VOLUME);
        let due = volumes.find(|(_, volume)| is_due(volume));
        due.map(|(id, _)| id.clone())
    }

    /// Simulates the metrics pipeline: reports the resource usage that the test has configured in `self.usage` for each
    /// ready pod to the controllers' cache.
    pub fn measure(&mut self) {
        if self.usage.is_empty() {
            return;
        }
        let mut measured = BTreeMap::new();
        for ((_, key), pod) in self.entries(kinds::POD) {
            let usage = meta::label(pod, "app").and_then(|app| self.usage.get(app));
            let Some(usage) = usage.filter(|_| is_ready(pod)) else {
                continue;
            };
            let containers = items(&pod["spec"]["containers"]).iter();
            let usage = PodUsage {
                until: self.now,
                window: SignedDuration::from_secs(15),
                containers: containers
                    .map(|container| (text(container, "name").to_owned(), usage.clone()))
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
            let key = ObjectKey::new("kube-node-lease", &node);
            let lease = (kinds::LEASE.clone(), key);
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
