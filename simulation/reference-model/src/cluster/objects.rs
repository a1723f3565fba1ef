//! Helpers for tests and workloads to query, create and modify objects in the model cluster.

use serde_json::{Value, json};
use trireme_controllers::{ObjectKey, Plan};
use trireme_model::kinds::{self, Kind};
use trireme_model::volumes::DIRECTORY;

use super::agents::ready_condition;
use super::{Id, Rejection, World, is_ready, is_terminated, is_terminating};

impl World {
    pub(super) fn entries(&self, kind: &Kind) -> impl Iterator<Item = (&Id, &Value)> + use<'_> {
        let kind = kind.clone();
        self.objects.iter().filter(move |(id, _)| id.0 == kind)
    }

    pub fn all(&self, kind: &Kind) -> Vec<&Value> {
        self.entries(kind).map(|(_, object)| object).collect()
    }

    pub fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<&Value> {
        self.objects
            .get(&(kind.clone(), ObjectKey::new(namespace, name)))
    }

    /// Returns the pods that are neither finished nor being deleted.
    pub fn active_pods(&self) -> Vec<&Value> {
        let mut pods = self.all(kinds::POD);
        pods.retain(|pod| !is_terminating(pod) && !is_terminated(pod));
        pods
    }

    pub fn ready_pods(&self) -> usize {
        let pods = self.active_pods().into_iter();
        pods.filter(|pod| is_ready(pod)).count()
    }

    pub fn has_event(&self, reason: &str, message: &str) -> bool {
        self.events.iter().any(|(r, m)| r == reason && m == message)
    }

    pub fn add_node(&mut self, name: &str, cpu: &str, memory: &str) {
        let object = json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {
                "name": name,
                "labels": {"kubernetes.io/hostname": name},
                "annotations": {DIRECTORY: "/volumes"},
            },
            "status": {
                "allocatable": {"cpu": cpu, "memory": memory, "pods": "110"},
                "conditions": [ready_condition(self.now)],
            },
        });
        self.create(kinds::NODE, object).unwrap();
        self.alive.insert(name.to_owned());
    }

    pub fn add_namespace(&mut self, name: &str) {
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        self.create(kinds::NAMESPACE, object).unwrap();
    }

    pub fn add_deployment(&mut self, name: &str, replicas: i32, strategy: Value) {
        let object = json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": name, "namespace": "default"},
            "spec": {
                "replicas": replicas,
                "selector": {"matchLabels": {"app": name}},
                "strategy": strategy,
                "progressDeadlineSeconds": 600,
                "revisionHistoryLimit": 10,
                "template": {
                    "metadata": {"labels": {"app": name}},
                    "spec": {"containers": [{"name": "main", "image": "web:1"}]},
                },
            },
        });
        self.create(kinds::DEPLOYMENT, object).unwrap();
    }

    /// Patches an object as `kubectl patch --type merge` does.
    ///
    /// # Errors
    /// Returns an error if the API rejects the patch.
    pub fn change(&mut self, kind: &Kind, key: &ObjectKey, patch: &Value) -> Result<(), Rejection> {
        let known = self.objects.get(&(kind.clone(), key.clone()));
        let mut object = known.cloned().ok_or(Rejection::NotFound)?;
        json_patch::merge(&mut object, patch);
        self.update(kind, object)
    }

    /// Executes the first `limit` writes in `plan`, which the caller obtained from something other than this simulated
    /// cluster's own controllers. Rejected writes are skipped.
    pub fn execute_external_plan(&mut self, plan: &Plan, limit: usize) {
        for intent in plan.intents.iter().take(limit) {
            self.execute(intent).ok();
        }
    }

    /// Updates an object as a user would.
    pub fn edit(&mut self, kind: &Kind, name: &str, change: impl FnOnce(&mut Value)) {
        let namespace = if kind.is_namespaced() { "default" } else { "" };
        let mut object = self.get(kind, namespace, name).unwrap().clone();
        change(&mut object);
        self.update(kind, object).unwrap();
    }
}
