//! Recognizes a cluster whose next requests, or whose next seconds, would be like its last ones.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::Instant;
use trireme_scenario::{PlannedFault, Requests};

use super::World;
use super::network::Sandbox;
use crate::scenarios::pods;
use crate::scenarios::recorder::{IDLE_SAMPLE_SECONDS, TrackedPod};

/// The start times of the load's unfinished requests.
#[derive(Default)]
pub struct OpenRequests {
    next_id: Cell<u64>,
    start_times: RefCell<BTreeMap<u64, Instant>>,
}

impl OpenRequests {
    pub async fn track<T>(&self, request: impl Future<Output = T>) -> T {
        let id = self.next_id.replace(self.next_id.get() + 1);
        self.start_times.borrow_mut().insert(id, Instant::now());
        let result = request.await;
        self.start_times.borrow_mut().remove(&id);
        result
    }

    fn longest_wait(&self) -> Duration {
        let start_times = self.start_times.borrow();
        let oldest = start_times.values().next();
        oldest.map_or(Duration::ZERO, Instant::elapsed)
    }
}

/// Returns true if requests will keep succeeding until a fault starts, or the readiness of a pod changes.
pub fn has_steady_requests(world: &World, active: &[PlannedFault]) -> bool {
    let job = &world.job;
    let Some(max_latency) = job.idle_latency() else {
        return false;
    };
    let recorder = world.recorder.borrow();
    let timeline = &recorder.timeline;

    let detection_time = job.scenario.profile.node_grace_period().duration()
        + Duration::from_secs(IDLE_SAMPLE_SECONDS as u64);
    let is_absorbed = |fault: &PlannedFault| {
        fault.fault_type.affects_leader()
            || fault.fault_type.affects_nodes()
                && recorder.elapsed() > fault.at.duration() + detection_time
    };
    let is_quiet = |requests: &Requests| {
        let mut latencies = requests.latency_ms.keys();
        requests.failed == 0 && latencies.all(|latency| *latency <= max_latency.0)
    };
    let has_quiet_requests = recorder.steady_seconds().is_some_and(|seconds| {
        seconds
            .iter()
            .flat_map(|second| second.requests.values())
            .all(is_quiet)
    });
    let is_ready_too_early = |sandbox: &Rc<Sandbox>| {
        let stored = recorder.pod(pods::uid(&sandbox.pod()));
        is_starting(sandbox) && stored.is_some_and(|pod| pod.is_ready)
    };
    has_quiet_requests
        && active.iter().all(is_absorbed)
        && timeline.symptoms.is_empty()
        && timeline.queued.is_empty()
        && !world.network.sandboxes().iter().any(is_ready_too_early)
        && world.open_requests.longest_wait() <= max_latency.duration()
}

/// Returns true if a pod's main container runs, but does not listen yet.
pub fn is_starting(sandbox: &Sandbox) -> bool {
    sandbox.cgroup.borrow().strong_count() > 0 && !sandbox.is_application_listening()
}

/// Returns true if the controllers have finished reacting to the `active` faults and to all earlier ones.
pub fn has_settled_pods(world: &World, active: &[PlannedFault]) -> bool {
    let job = &world.job;
    let recorder = world.recorder.borrow();
    let lost_nodes: Vec<String> = active
        .iter()
        .flat_map(|fault| fault.nodes(&job.manifests))
        .collect();
    let is_settled = |pod: &TrackedPod| match pod.is_on_any(&lost_nodes) {
        true => !pod.is_active(),
        false => pod.is_ready || !pod.is_active() && !pods::is_terminating(&pod.object),
    };
    let ready_counts = recorder.ready_counts();
    let sandboxes = world.network.sandboxes();
    world.machines.leader().is_some()
        && recorder.pods().all(is_settled)
        && job
            .manifests
            .workloads()
            .all(|workload| ready_counts[&workload.id] >= workload.replicas())
        && !sandboxes.iter().any(|sandbox| is_starting(sandbox))
}
