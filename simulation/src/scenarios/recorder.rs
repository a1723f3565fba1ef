//! Builds a run's timeline from pod events, request results and proxy statistics.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use serde_json::Value;
use trireme_client::Change;
use trireme_model::meta;
use trireme_scenario::{Impact, Lane, MeshSampler, Millis, PlannedFault, Second, Timeline};

use super::Job;

pub struct TrackedPod {
    pub object: Value,
    pub workload: Option<String>,
    pub is_ready: bool,
}

pub struct Recorder {
    job: Rc<Job>,
    started: Option<Instant>,
    /// By UID.
    pub pods: BTreeMap<String, TrackedPod>,
    pub timeline: Timeline,
    current: Second,
    mesh: MeshSampler,
    leader: String,
}

pub fn condition<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut all = object["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    all.find(|it| it["type"] == name).unwrap_or(&Value::Null)
}

/// Returns true if a pod or a node is ready, and is not being deleted.
pub fn is_ready(object: &Value) -> bool {
    condition(object, "Ready")["status"] == "True" && meta::deletion_timestamp(object).is_none()
}

impl TrackedPod {
    pub fn node(&self) -> &str {
        self.object["spec"]["nodeName"].as_str().unwrap_or_default()
    }
}

impl Recorder {
    pub fn new(job: Rc<Job>) -> Recorder {
        Recorder {
            job,
            started: None,
            pods: BTreeMap::new(),
            timeline: Timeline::default(),
            current: Second::default(),
            mesh: MeshSampler::default(),
            leader: String::new(),
        }
    }

    /// Starts the scenario's clock, and discards what was recorded during the warm-up.
    pub fn start(&mut self) {
        self.finish_second();
        (self.started, self.timeline) = (Some(Instant::now()), Timeline::default());
        let leader = std::mem::take(&mut self.leader);
        self.set_leader(leader);
    }

    pub fn finish_second(&mut self) {
        let next = Second {
            ready: self.ready(),
            ..Second::default()
        };
        self.timeline
            .seconds
            .push(std::mem::replace(&mut self.current, next));
    }

    /// Returns the number of ready pods of each workload.
    pub fn ready(&self) -> BTreeMap<String, u64> {
        let mut ready: BTreeMap<_, _> = self
            .job
            .manifests
            .workloads()
            .map(|it| (it.id, 0))
            .collect();
        for id in self
            .pods
            .values()
            .filter(|it| it.is_ready)
            .filter_map(|it| it.workload.clone())
        {
            *ready.entry(id).or_default() += 1;
        }
        ready
    }

    /// Returns why a pod whose name starts with `prefix` is not ready.
    pub fn unready_reason(&self, prefix: &str) -> Option<String> {
        let pod = self
            .pods
            .values()
            .find(|it| !it.is_ready && meta::name(&it.object).starts_with(prefix))?;
        let message = |name| {
            condition(&pod.object, name)["message"]
                .as_str()
                .map(String::from)
        };
        message("PodScheduled").or(message("Ready")).or_else(|| {
            pod.node().is_empty().then(|| {
                format!(
                    "the scheduler {} is not running",
                    pod.object["spec"]["schedulerName"]
                )
            })
        })
    }

    fn ready_pods<'a>(&'a self, workload: &'a str) -> impl Iterator<Item = &'a TrackedPod> {
        self.pods
            .values()
            .filter(move |it| it.is_ready && it.workload.as_deref() == Some(workload))
    }

    fn event(&mut self, lane: Lane, text: String) {
        let at = Millis(self.started.map_or(0, |it| it.elapsed().as_millis() as u64));
        self.timeline.add_event(lane, at, Millis(0), text);
    }

    pub fn set_leader(&mut self, leader: String) {
        if self.leader != leader {
            self.leader.clone_from(&leader);
            self.event(Lane::Leadership, leader);
        }
    }

    pub fn request(&mut self, service: &str, status: u16, latency: Duration) {
        self.current
            .requests
            .entry(service.into())
            .or_default()
            .record(status, latency);
    }

    pub fn statistic(&mut self, proxy: &str, cluster: &str, name: &str, value: u64) {
        self.mesh.record(
            &mut self.current,
            &self.job.manifests,
            proxy,
            cluster,
            name,
            value,
        );
    }

    pub fn fault(&mut self, fault: &PlannedFault) {
        self.timeline
            .add_event(Lane::Faults, fault.at, fault.length, fault.to_string());
        let nodes = fault.nodes(&self.job.manifests);
        for (workload, ready) in self.ready() {
            let lost = match fault.fault_type.affects_nodes() {
                true => self
                    .ready_pods(&workload)
                    .filter(|pod| nodes.iter().any(|it| it == pod.node()))
                    .count() as u64,
                false if fault.target == workload => ready.min(fault.pods.into()),
                false => 0,
            };
            self.timeline.impacts.extend((lost > 0).then_some(Impact {
                fault: fault.number,
                workload,
                lost,
                ready,
            }));
        }
    }

    pub fn pod_changed(&mut self, change: Change) {
        let (object, exists) = match change {
            Change::Upsert(object) => (object, true),
            Change::Delete(object) => (object, false),
            Change::Progress { .. } => return,
        };
        let (workload, was_ready) = match self.pods.remove(meta::uid(&object)) {
            Some(old) => (old.workload, old.is_ready),
            None => (self.job.manifests.workload_of(&object), false),
        };
        let pod = TrackedPod {
            is_ready: exists && is_ready(&object),
            workload,
            object,
        };
        if let Some(id) = &pod.workload {
            let scheduled = condition(&pod.object, "PodScheduled");
            if let (Some(message), true) = (
                scheduled["message"].as_str(),
                scheduled["status"] == "False",
            ) {
                self.timeline
                    .unschedulable
                    .insert(id.clone(), message.into());
            }
            if pod.is_ready != was_ready {
                let is_deleted = !exists || meta::deletion_timestamp(&pod.object).is_some();
                let state = if pod.is_ready {
                    "ready"
                } else if is_deleted {
                    "terminating"
                } else {
                    "not ready"
                };
                self.event(
                    Lane::Pods,
                    format!("{} on {} is {state}", meta::name(&pod.object), pod.node()),
                );
                let ready = self.ready_pods(id).count() as u64 + u64::from(pod.is_ready);
                self.current
                    .ready
                    .entry(id.clone())
                    .and_modify(|it| *it = ready.min(*it));
            }
        }

        if exists {
            self.pods.insert(meta::uid(&pod.object).into(), pod);
        }
    }
}
