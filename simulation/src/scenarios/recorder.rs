//! Builds a run's timeline from pod changes, request results and proxy statistics.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Event, Pod};
use trireme_client::Change;
use trireme_model::meta;
use trireme_model::typed::Typed;
use trireme_scenario::{
    ClusterStatistic, Impact, Lane, MeshSampler, Millis, PlannedFault, Second, SymptomKind,
    Timeline,
};

use super::api::is_ready;
use super::job::Job;
use super::{pods, symptoms};

/// The number of seconds without a change whose requests stand for skipped time.
pub const IDLE_SAMPLE_SECONDS: usize = 3;
/// One overlap of two Jobs is harmless.
const PILE_UP_JOBS: usize = 3;

/// The latest state of a pod.
#[derive(Clone)]
pub struct TrackedPod {
    pub object: Pod,
    /// The ID of the workload, Job or CronJob that the pod belongs to, if any.
    pub workload: Option<String>,
    /// True if the pod is ready, and is not being deleted.
    pub is_ready: bool,
}

impl TrackedPod {
    pub fn name(&self) -> &str {
        pods::name(&self.object)
    }

    /// Returns true if the pod belongs to the workload with this ID.
    pub fn belongs_to(&self, workload: &str) -> bool {
        self.workload.as_deref() == Some(workload)
    }

    /// Returns true if the pod is bound to a node.
    pub fn is_scheduled(&self) -> bool {
        !self.node().is_empty()
    }

    /// Returns true if the pod is bound to one of the named nodes.
    pub fn is_on_any(&self, nodes: &[String]) -> bool {
        nodes.iter().any(|node| node == self.node())
    }

    /// Returns true if the pod has neither finished nor been deleted.
    pub fn is_active(&self) -> bool {
        let has_finished = matches!(pods::phase(&self.object), Some("Succeeded" | "Failed"));
        !has_finished && !pods::is_terminating(&self.object)
    }

    fn node(&self) -> &str {
        pods::node(&self.object).unwrap_or_default()
    }

    /// Returns the scheduler's message if it has found no node for the pod.
    fn unschedulable_message(&self) -> Option<&str> {
        let scheduled = pods::condition(&self.object, "PodScheduled")?;
        let message = scheduled.message.as_deref()?;
        (scheduled.status == "False").then_some(message)
    }
}

/// Records one run. It also tracks the pods during the start-up, before the scenario's clock runs.
#[derive(Default)]
pub struct Recorder {
    /// The finished seconds, and the events so far.
    pub timeline: Timeline,
    /// While the load is sampled, the last seconds in which every request was sent. They stand for skipped time.
    steady_sample: Option<Vec<Second>>,
    job: Rc<Job>,
    started_at: Option<Instant>,
    /// The idle time by which the scenario's clock is ahead of the cluster's.
    skipped: Duration,
    /// The index of the second in which a pod's readiness, a fault or the leader last changed.
    last_change: Option<usize>,
    /// The index of the second of the last change that did not end the sampling.
    last_minor_change: Option<usize>,
    current_second: Second,
    pods_by_uid: BTreeMap<String, TrackedPod>,
    mesh: MeshSampler,
    /// The text of the latest event in the leadership lane.
    leadership: Option<String>,
}

impl Recorder {
    /// Returns a recorder whose clock has not started.
    pub fn new(job: Rc<Job>) -> Recorder {
        Recorder {
            job,
            ..Recorder::default()
        }
    }

    /// Starts the scenario's clock, and discards what was recorded during the warm-up.
    pub fn start(&mut self) {
        self.finish_second();
        self.started_at = Some(Instant::now());
        self.skipped = Duration::ZERO;
        self.last_change = None;
        self.last_minor_change = None;
        self.steady_sample = None;
        self.timeline = Timeline::default();

        if let Some(leadership) = self.leadership.clone() {
            self.add_event(Lane::Leadership, leadership);
        }
    }

    /// Appends the current second to the timeline, and starts the next one.
    pub fn finish_second(&mut self) {
        let next = Second {
            ready: self.ready_counts(),
            ..Second::default()
        };
        let finished = std::mem::replace(&mut self.current_second, next);
        self.timeline.seconds.push(finished);
    }

    /// Returns the time on the scenario's clock.
    pub fn elapsed(&self) -> Duration {
        self.started_at
            .map_or(Duration::ZERO, |start| start.elapsed() + self.skipped)
    }

    /// Records that the current second is not idle.
    fn record_change(&mut self) {
        self.steady_sample = None;
        self.last_change = Some(self.timeline.seconds.len());
    }

    /// Records a change that can affect requests only through a later change of readiness. It postpones skipping, but
    /// does not end the sampling.
    pub fn record_minor_change(&mut self) {
        if self.is_sampling() {
            self.last_minor_change = Some(self.timeline.seconds.len());
        } else {
            self.record_change();
        }
    }

    /// Returns true while the load may be sampled. A change or a failed request ends that.
    pub fn is_sampling(&self) -> bool {
        self.steady_sample.is_some()
    }

    /// Starts, continues or ends the sampling of the load.
    pub fn set_sampling(&mut self, is_steady: bool) {
        if !is_steady {
            self.steady_sample = None;
        } else if !self.is_sampling() {
            self.steady_sample = self.steady_seconds().map(<[Second]>::to_vec);
        }
    }

    /// Returns the latest [`IDLE_SAMPLE_SECONDS`], unless something has changed since their start.
    pub fn steady_seconds(&self) -> Option<&[Second]> {
        let seconds = &self.timeline.seconds;
        let first = seconds.len().checked_sub(IDLE_SAMPLE_SECONDS)?;
        (self.last_change < Some(first)).then(|| &seconds[first..])
    }

    /// Advances the scenario's clock to the start of a second, and fills the time with copies of the unchanged seconds.
    /// Does nothing shortly after any change.
    pub fn skip_to(&mut self, second: usize) {
        let seconds = &mut self.timeline.seconds;
        if self
            .last_minor_change
            .is_some_and(|index| index + IDLE_SAMPLE_SECONDS >= seconds.len())
        {
            return;
        }

        let copies = self.steady_sample.iter().flatten().cycle();
        for copy in copies.take(second.saturating_sub(seconds.len())) {
            seconds.push(copy.clone());
            self.skipped += Duration::from_secs(1);
        }
    }

    /// Returns all watched pods, including those that belong to no workload.
    pub fn pods(&self) -> impl Iterator<Item = &TrackedPod> {
        self.pods_by_uid.values()
    }

    /// Returns the number of ready pods of each workload.
    pub fn ready_counts(&self) -> BTreeMap<String, u64> {
        let workloads = self.job.manifests.workloads();
        let mut counts: BTreeMap<_, _> = workloads.map(|workload| (workload.id, 0)).collect();
        let ready_pods = self.pods().filter(|pod| pod.is_ready);
        for workload in ready_pods.flat_map(|pod| &pod.workload) {
            if let Some(count) = counts.get_mut(workload) {
                *count += 1;
            }
        }
        counts
    }

    /// Records the name of the current Raft leader, or that there is none.
    pub fn record_leader(&mut self, leader: Option<String>) {
        let leadership = leader.unwrap_or_else(|| "no leader".into());
        if self.leadership.as_ref() != Some(&leadership) {
            self.record_minor_change();
            self.leadership = Some(leadership.clone());
            self.add_event(Lane::Leadership, leadership);
        }
    }

    /// Records a finished request of a load generator. `status` is `None` if there was no response.
    pub fn record_request(&mut self, service: &str, status: Option<u16>, latency: Duration) {
        let by_service = &mut self.current_second.requests;
        let requests = by_service.entry(service.into()).or_default();
        requests.record(status, latency);
        if requests.failed > 0 {
            self.steady_sample = None;
        }
    }

    /// Records a request that had to wait for the capacity of a workload's pod.
    pub fn record_queued_request(&mut self, workload: &str) {
        *self.timeline.queued.entry(workload.into()).or_default() += 1;
    }

    /// Records the current value of a proxy's statistic. `proxy` is any name that identifies the proxy.
    pub fn record_statistic(&mut self, proxy: &str, statistic: ClusterStatistic<'_>) {
        let second = &mut self.current_second;
        self.mesh
            .record(second, &self.job.manifests, proxy, statistic);
    }

    /// Records the start of a fault, and the ready pods that it hits.
    pub fn record_fault(&mut self, fault: &PlannedFault) {
        if fault.fault_type.affects_leader() {
            self.record_minor_change();
        } else {
            self.record_change();
        }
        self.timeline
            .add_event(Lane::Faults, fault.at, fault.length, fault.to_string());

        let lost_nodes = fault.nodes(&self.job.manifests);
        for (workload, ready) in self.ready_counts() {
            let lost = if !lost_nodes.is_empty() {
                self.ready_pods(&workload)
                    .filter(|pod| pod.is_on_any(&lost_nodes))
                    .count() as u64
            } else if fault.target == workload {
                ready.min(fault.pods.into())
            } else {
                0
            };

            if lost > 0 {
                self.timeline.impacts.push(Impact {
                    fault: fault.number,
                    workload,
                    lost,
                    ready,
                });
            }
        }
    }

    /// Updates the tracked pods, and records changes of their readiness and failures to schedule them.
    pub fn apply_pod_change(&mut self, change: Change) {
        let (object, is_deleted) = match change {
            Change::Upsert(object) => (object, false),
            Change::Delete(object) => (object, true),
            Change::Progress { .. } => return,
        };

        let uid = meta::uid(&object).to_owned();
        let previous = self.pods_by_uid.remove(&uid);
        let was_ready = previous.as_ref().is_some_and(|pod| pod.is_ready);
        let pod = TrackedPod {
            is_ready: !is_deleted && is_ready(&object),
            workload: match previous {
                Some(previous) => previous.workload,
                None => self.job.manifests.workload_of(&object),
            },
            object: Pod::read(object).unwrap_or_default(),
        };

        if let Some(workload) = &pod.workload {
            if let Some(message) = pod.unschedulable_message() {
                self.timeline
                    .unschedulable
                    .insert(workload.clone(), message.into());
            }
            for symptom in symptoms::of_pod(&pod.object) {
                self.timeline.add_symptom(workload, symptom, "");
            }
            if workload.starts_with("cronjob/") && self.active_jobs(&pod, workload) >= PILE_UP_JOBS
            {
                self.timeline
                    .add_symptom(workload, SymptomKind::JobsPileUp, "");
            }
            if pod.is_ready != was_ready {
                self.record_change();
                self.record_readiness_change(&pod, workload, is_deleted);
            }
        }

        if !is_deleted {
            self.pods_by_uid.insert(uid, pod);
        }
    }

    /// Records the symptom that an Event reports about a workload or one of its pods.
    pub fn apply_event_change(&mut self, change: Change) {
        let Change::Upsert(event) = change else {
            return;
        };
        let event = Event::read(event).unwrap_or_default();
        let involved = &event.involved_object;
        let workload = match involved.uid.as_ref().and_then(|uid| self.pod(uid)) {
            Some(pod) => pod.workload.clone(),
            None => self.job.manifests.owner_id(
                involved.kind.as_deref().unwrap_or_default(),
                involved.namespace.as_deref().unwrap_or_default(),
                involved.name.as_deref().unwrap_or_default(),
            ),
        };
        if let Some((workload, symptom)) = workload.zip(symptoms::of_event(&event)) {
            let message = event.message.unwrap_or_default();
            self.timeline.add_symptom(&workload, symptom, &message);
        }
    }

    /// Returns the pod with this UID, unless it has been removed.
    pub fn pod(&self, uid: &str) -> Option<&TrackedPod> {
        self.pods_by_uid.get(uid)
    }

    /// Counts the Jobs of a CronJob that have an active pod. `changed` is not among the tracked pods.
    fn active_jobs(&self, changed: &TrackedPod, cron_job: &str) -> usize {
        let jobs: BTreeSet<_> = self
            .pods()
            .chain([changed])
            .filter(|pod| pod.belongs_to(cron_job) && pod.is_active())
            .map(|pod| pods::label(&pod.object, pods::JOB_NAME_LABEL))
            .collect();
        jobs.len()
    }

    /// Records the new readiness of a pod, which must not be among the tracked pods during the call.
    fn record_readiness_change(&mut self, pod: &TrackedPod, workload: &str, is_deleted: bool) {
        let state = if pod.is_ready {
            "ready"
        } else if is_deleted || pods::is_terminating(&pod.object) {
            "terminating"
        } else {
            "not ready"
        };
        let text = format!("{} on {} is {state}", pod.name(), pod.node());
        self.add_event(Lane::Pods, text);

        let ready = self.ready_pods(workload).count() as u64 + u64::from(pod.is_ready);
        if let Some(lowest) = self.current_second.ready.get_mut(workload) {
            *lowest = ready.min(*lowest);
        }
    }

    fn ready_pods(&self, workload: &str) -> impl Iterator<Item = &TrackedPod> {
        self.pods()
            .filter(move |pod| pod.is_ready && pod.belongs_to(workload))
    }

    fn add_event(&mut self, lane: Lane, text: String) {
        let elapsed = self.elapsed();
        self.timeline
            .add_event(lane, elapsed.into(), Millis::ZERO, text);
    }
}

/// Waits for a time on the scenario's clock. A skip must end at least one second before that time.
pub async fn sleep_until(recorder: &RefCell<Recorder>, time: Millis) {
    loop {
        let remaining = time.duration().saturating_sub(recorder.borrow().elapsed());
        if remaining.is_zero() {
            return;
        }
        tokio::time::sleep(remaining.min(Duration::from_secs(1))).await;
    }
}
