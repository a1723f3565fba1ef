//! Model of the containers that actually run on nodes, which can differ from the state in the API. A partitioned node
//! keeps running its pods and receives no updates. A powered-off node runs nothing, and reports its pods as terminated
//! when it comes back online.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use trireme_controllers::ObjectKey;
use trireme_model::json::{items, text};
use trireme_model::volumes::ephemeral_claim;
use trireme_model::{kinds, meta};

use super::{World, is_ready, is_terminated, is_terminating};

/// Exit code of a container that was killed or whose node lost power.
const KILLED: i32 = 137;
const INDEX: &str = "batch.kubernetes.io/job-completion-index";

/// Describes how the simulated pods of a run-to-completion application, such as a Job, behave: how long each pod runs,
/// and how many attempts fail.
#[derive(Clone, Copy, Debug)]
pub struct Task {
    pub seconds: i64,
    /// Number of attempts that fail before an attempt succeeds. Attempts are counted per completion index for an
    /// Indexed Job, and across all pods otherwise.
    pub failures: u32,
}

/// Identifies one unit of work of a Job: the pods' `app` label and their completion index. The index is empty if the
/// Job is not Indexed.
type WorkKey = (String, String);

/// A pod whose containers are running.
#[derive(Clone, Debug)]
pub struct RunningPod {
    pub pod: ObjectKey,
    pub uid: String,
    pub node: String,
    /// The PersistentVolumeClaims that the pod mounts, by UID.
    pub claims: BTreeMap<String, ObjectKey>,
    /// The CSI volumes that are attached for this pod, with the names that they have in a Node's `status.volumesInUse`.
    pub disks: Vec<String>,
    work: WorkKey,
    completes_at: Option<Timestamp>,
}

impl RunningPod {
    /// Returns the pod's completion index, if it has one.
    pub fn index(&self) -> Option<i64> {
        self.work.1.parse().ok()
    }
}

#[derive(Clone, Debug, Default)]
pub struct Machines {
    /// The task that each application's pods run, keyed by the pods' `app` label.
    tasks: BTreeMap<String, Task>,
    /// Number of pods that succeeded, by application.
    successes: BTreeMap<String, i64>,
    /// Running pods by UID.
    running: BTreeMap<String, RunningPod>,
    /// Exit codes of terminated pods by UID, to be reported to the API.
    exits: BTreeMap<String, i32>,
    /// For each application and Job completion index, the number of pods that have run to the end without being killed,
    /// whether they succeeded or failed.
    attempts: BTreeMap<WorkKey, u32>,
    /// Number of times that a pod has started or stopped.
    pub(super) changes: u64,
}

impl Machines {
    /// Creates the model of what runs on the nodes. `tasks` maps an `app` label to how long its pods run and how often
    /// they fail. Pods with any other label run forever.
    pub fn new(tasks: impl IntoIterator<Item = (String, Task)>) -> Machines {
        Machines {
            tasks: tasks.into_iter().collect(),
            ..Machines::default()
        }
    }

    /// Returns how many pods of an application ran to completion successfully.
    pub fn successes(&self, app: &str) -> i64 {
        self.successes.get(app).copied().unwrap_or(0)
    }

    /// Returns how many pods of an application ran to the end, whether they succeeded or failed.
    pub fn attempts(&self, app: &str) -> i64 {
        let of_app = self.attempts.iter().filter(|((name, _), _)| name == app);
        of_app.map(|(_, count)| i64::from(*count)).sum()
    }

    /// Returns the times at which running tasks will complete.
    pub(super) fn completion_times(&self) -> impl Iterator<Item = Timestamp> + '_ {
        self.running.values().filter_map(|pod| pod.completes_at)
    }

    fn terminate(&mut self, uid: &str, code: i32) {
        if self.running.remove(uid).is_some() {
            self.exits.insert(uid.to_owned(), code);
            self.changes += 1;
        }
    }

    /// Records that a pod for `work` has run to the end, and returns its exit code. The code is 1 until the configured
    /// number of failures has been reached, and 0 afterwards.
    fn record_attempt(&mut self, work: &WorkKey) -> i32 {
        let attempts = self.attempts.entry(work.clone()).or_default();
        *attempts += 1;
        let failures = self.tasks.get(&work.0).map_or(0, |task| task.failures);
        if *attempts <= failures {
            return 1;
        }
        *self.successes.entry(work.0.clone()).or_default() += 1;
        0
    }
}

/// The next action of a node for a pod.
#[derive(Clone, Copy, Debug)]
enum Step {
    Start,
    /// Report the pod as ready.
    ReportReady,
    Stop,
    /// Report the pod as terminated with this exit code.
    ReportExit(i32),
    /// Delete the pod object, because its containers are gone.
    ConfirmDeletion,
}

/// Sets one condition of a pod and leaves the others unchanged.
pub(super) fn set_condition(pod: &mut Value, type_: &str, is_true: bool, at: &str) {
    let status = if is_true { "True" } else { "False" };
    let condition = json!({"type": type_, "status": status, "lastTransitionTime": at});
    match pod["status"]["conditions"].as_array_mut() {
        Some(conditions) => {
            conditions.retain(|condition| condition["type"] != type_);
            conditions.push(condition);
        }
        None => pod["status"]["conditions"] = json!([condition]),
    }
}

/// Returns true if the pod's restart policy restarts a container with this exit code.
fn restarts(pod: &Value, code: i32) -> bool {
    match pod["spec"]["restartPolicy"].as_str() {
        Some("Never") => false,
        Some("OnFailure") => code != 0,
        _ => true,
    }
}

fn container_status(pod: &Value, restarts: i64, state: Value) -> Value {
    json!([{
        "name": pod["spec"]["containers"][0]["name"], "image": "", "imageID": "",
        "ready": state.get("running").is_some(), "restartCount": restarts, "state": state,
    }])
}

fn restart_count(pod: &Value) -> i64 {
    let count = &pod["status"]["containerStatuses"][0]["restartCount"];
    count.as_i64().unwrap_or(0)
}

/// Sets the phase and the container status of a pod whose container has exited with this code.
pub(super) fn report_exit(pod: &mut Value, code: i32, at: &str) {
    let terminated = json!({"terminated": {"exitCode": code, "finishedAt": at}});
    pod["status"]["containerStatuses"] = container_status(pod, restart_count(pod), terminated);
    pod["status"]["phase"] = json!(if code == 0 { "Succeeded" } else { "Failed" });
}

impl World {
    /// Returns the pods that are actually running on any node, regardless of the API state.
    pub fn running(&self) -> impl Iterator<Item = &RunningPod> {
        let machines = self.machines.iter();
        machines.flat_map(|machines| machines.running.values())
    }

    /// Partitions a node from the API. Its pods keep running.
    pub fn partition(&mut self, node: &str) {
        self.alive.remove(node);
    }

    /// Powers off a node, which kills all of its pods.
    pub fn power_off(&mut self, node: &str) {
        self.alive.remove(node);
        let node_pods = self.running().filter(|pod| pod.node == node);
        let lost: Vec<String> = node_pods.map(|pod| pod.uid.clone()).collect();
        for uid in lost {
            self.record_stop(&uid);
        }
    }

    /// Reconnects a node to the API.
    pub fn reconnect(&mut self, node: &str) {
        self.alive.insert(node.to_owned());
        self.heartbeat();
    }

    /// Completes the tasks whose run time has elapsed.
    pub(super) fn complete_tasks(&mut self) {
        let is_due = |pod: &&RunningPod| pod.completes_at.is_some_and(|end| end <= self.now);
        let finished = self.running().filter(is_due);
        let finished: Vec<RunningPod> = finished.cloned().collect();
        if let Some(machines) = &mut self.machines {
            for pod in finished {
                let code = machines.record_attempt(&pod.work);
                machines.terminate(&pod.uid, code);
            }
        }
    }

    fn next_step(&self, machines: &Machines, pod: &Value) -> Option<Step> {
        let uid = meta::uid(pod);
        let runs = machines.running.contains_key(uid);
        let exit = machines.exits.get(uid).copied();
        let terminating = is_terminating(pod);
        if terminating || is_terminated(pod) {
            // The pod's grace period has ended, but a finalizer prevents the object from being removed.
            let is_kept = meta::deletion_grace_period_seconds(pod) == Some(0)
                && !meta::finalizers(pod).is_empty();
            return match (runs, is_terminated(pod)) {
                (true, _) => Some(Step::Stop),
                (false, false) => Some(Step::ReportExit(exit.unwrap_or(KILLED))),
                (false, true) => (terminating && !is_kept).then_some(Step::ConfirmDeletion),
            };
        }
        match exit {
            Some(code) if !restarts(pod, code) => Some(Step::ReportExit(code)),
            _ if !runs => self.can_mount_volumes(pod).then_some(Step::Start),
            _ => (self.pods_get_ready && !is_ready(pod)).then_some(Step::ReportReady),
        }
    }

    /// Performs the next action of one node for one pod. Returns false if there was nothing to do.
    pub(super) fn run_machines(&mut self) -> bool {
        let Some(machines) = &self.machines else {
            return false;
        };
        let mut due: Vec<(ObjectKey, String, Step)> = Vec::new();
        for running in self.running().filter(|pod| self.alive.contains(&pod.node)) {
            // Stop the containers of a running pod if its Pod object was force-deleted, or was replaced by a new pod
            // with the same name.
            let stored = self.get(kinds::POD, &running.pod.namespace, &running.pod.name);
            if stored.is_none_or(|pod| meta::uid(pod) != running.uid) {
                due.push((running.pod.clone(), running.uid.clone(), Step::Stop));
            }
        }
        for ((_, key), pod) in self.entries(kinds::POD) {
            if self.is_on_live_node(pod)
                && let Some(step) = self.next_step(machines, pod)
            {
                due.push((key.clone(), meta::uid(pod).to_owned(), step));
            }
        }
        let Some((key, uid, step)) = self.choose(due) else {
            return false;
        };
        self.take_step(key, &uid, step);
        true
    }

    fn take_step(&mut self, key: ObjectKey, uid: &str, step: Step) {
        let id = (kinds::POD.clone(), key.clone());
        let at = meta::timestamp(self.now);
        match step {
            Step::Stop => self.record_stop(uid),
            Step::Start => self.start(key),
            Step::ConfirmDeletion => {
                let confirmed = self.delete(kinds::POD, key, Some(0), "Background");
                confirmed.expect("the pod should still exist");
            }
            Step::ReportReady => {
                let mut pod = self.objects[&id].clone();
                let running = json!({"running": {"startedAt": at}});
                let containers = container_status(&pod, restart_count(&pod), running);
                let status = &mut pod["status"];
                status["phase"] = json!("Running");
                if status["startTime"].is_null() {
                    status["startTime"] = json!(at);
                }
                status["podIP"] = json!(self.next_pod_ip());
                status["containerStatuses"] = containers;
                set_condition(&mut pod, "PodScheduled", true, &at);
                set_condition(&mut pod, "Ready", true, &at);
                self.store(id, pod);
            }
            Step::ReportExit(code) => {
                let mut pod = self.objects[&id].clone();
                report_exit(&mut pod, code, &at);
                set_condition(&mut pod, "Ready", false, &at);
                self.store(id, pod);
            }
        }
    }

    fn start(&mut self, key: ObjectKey) {
        let id = (kinds::POD.clone(), key);
        let mut pod = self.objects[&id].clone();
        self.record_start(&pod);
        if let Some(machines) = &mut self.machines
            && machines.exits.remove(meta::uid(&pod)).is_some()
        {
            let waiting = json!({"waiting": {"reason": "CrashLoopBackOff"}});
            let containers = container_status(&pod, restart_count(&pod) + 1, waiting);
            pod["status"]["containerStatuses"] = containers;
            set_condition(&mut pod, "Ready", false, &meta::timestamp(self.now));
            self.store(id, pod);
        }
    }

    /// Records that a pod runs on its node. Returns the pod's task, if it has one.
    pub fn record_start(&mut self, pod: &Value) -> Option<Task> {
        let key = ObjectKey::new(meta::namespace(pod), meta::name(pod));
        let volumes = items(&pod["spec"]["volumes"]).iter();
        let names = volumes.filter_map(|volume| {
            let claim = volume["persistentVolumeClaim"]["claimName"].as_str();
            let ephemeral_name = || {
                let name = volume["name"].as_str()?;
                volume.get("ephemeral")?;
                Some(ephemeral_claim(&key.name, name))
            };
            claim.map(str::to_owned).or_else(ephemeral_name)
        });
        let claims = names.filter_map(|name| {
            let claim = self.get(kinds::PERSISTENT_VOLUME_CLAIM, &key.namespace, &name)?;
            let claim_key = ObjectKey::new(key.namespace.clone(), name);
            Some((meta::uid(claim).to_owned(), claim_key))
        });
        let claims: BTreeMap<String, ObjectKey> = claims.collect();
        let disks = self.attachable_volumes_of(pod);
        let label = |name: &str| meta::label(pod, name).unwrap_or_default().to_owned();
        let work = (label("app"), label(INDEX));
        let uid = meta::uid(pod).to_owned();
        let machines = self.machines.as_mut()?;
        let task = machines.tasks.get(&work.0).copied();
        let running = RunningPod {
            pod: key,
            uid: uid.clone(),
            node: text(&pod["spec"], "nodeName").to_owned(),
            claims,
            disks,
            completes_at: task.map(|task| self.now + SignedDuration::from_secs(task.seconds)),
            work,
        };
        machines.running.insert(uid, running);
        machines.changes += 1;
        task
    }

    /// Records that a pod has finished its task, and returns the exit code.
    pub fn record_completion(&mut self, uid: &str) -> Option<i32> {
        let machines = self.machines.as_mut()?;
        let work = machines.running.get(uid)?.work.clone();
        Some(machines.record_attempt(&work))
    }

    /// Records that a pod no longer runs.
    pub fn record_stop(&mut self, uid: &str) {
        if let Some(machines) = &mut self.machines {
            machines.terminate(uid, KILLED);
        }
    }
}
