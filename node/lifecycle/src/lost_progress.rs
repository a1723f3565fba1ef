//! Restores the container runs that a pod's checkpoint lacks after a power loss, so that no container runs again against
//! its restart policy.
//!
//! Checkpoints are not synced. The pod's status in the API server and the agent's synced start markers can know more.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};

use crate::runtime::{Exit, Outcome, PodRuntime};
use crate::spec;

/// The kubelet's exit code for a container that it cannot find.
const LOST_EXIT_CODE: i32 = 137;

/// Returns true if the container must not run again after a power loss has ended it.
pub fn runs_at_most_once(pod: &Pod, name: &str) -> bool {
    let mut containers = spec::containers(pod).into_iter();
    containers.any(|found| {
        found.container.name == name && !spec::should_restart(pod, &found, LOST_EXIT_CODE)
    })
}

impl PodRuntime {
    /// Records that a run of a container has ended unobserved, unless this state already knows that run.
    pub fn restore_lost_run(&mut self, container: &str, attempt: u32, now: Timestamp) {
        let exit = Exit {
            attempt,
            id: String::new(),
            exit_code: LOST_EXIT_CODE,
            signal: None,
            reason: "ContainerStatusUnknown".to_owned(),
            message: "The container could not be located when the agent was started".to_owned(),
            started_at: None,
            finished_at: now,
            sandbox: self.sandbox_attempt,
        };
        if self.container(container).attempts <= attempt {
            self.restore_exit(container, exit);
        }
    }

    /// Adds the runs and the outcome that the pod's status reports, and that this state lacks.
    pub fn restore_from_status(&mut self, pod: &Pod, now: Timestamp) {
        let Some(status) = &pod.status else { return };
        let lists = [
            &status.init_container_statuses,
            &status.container_statuses,
            &status.ephemeral_container_statuses,
        ];
        for container in lists.into_iter().flatten().flatten() {
            self.restore_container(container, now);
        }

        // Only a decision of the agent, such as an eviction, gives the pod itself a reason.
        if let (Some("Failed"), Some(reason)) = (status.phase.as_deref(), &status.reason)
            && !self.any_alive()
        {
            self.outcome.get_or_insert_with(|| Outcome {
                phase: "Failed".to_owned(),
                reason: reason.clone(),
                message: status.message.clone().unwrap_or_default(),
            });
        }
    }

    fn restore_container(&mut self, status: &ContainerStatus, now: Timestamp) {
        let attempt = u32::try_from(status.restart_count).unwrap_or(0);
        let state = status.state.clone().unwrap_or_default();
        let last_state = status.last_state.clone().unwrap_or_default();
        if state.running.is_some() {
            self.restore_lost_run(&status.name, attempt, now);
        } else if let Some(terminated) = state.terminated.or(last_state.terminated) {
            let record = self.container(&status.name);
            // The reported exit replaces one that adoption has assumed for a missing container.
            let is_assumed = record.last_exit.is_some_and(|exit| {
                exit.attempt == attempt
                    && exit.exit_code == LOST_EXIT_CODE
                    && terminated.exit_code != LOST_EXIT_CODE
            });
            if record.attempts <= attempt || is_assumed {
                let exit = self.reported_exit(attempt, terminated, now);
                self.restore_exit(&status.name, exit);
            }
        }
    }

    fn reported_exit(
        &self,
        attempt: u32,
        terminated: ContainerStateTerminated,
        now: Timestamp,
    ) -> Exit {
        Exit {
            attempt,
            id: terminated.container_id.unwrap_or_default(),
            exit_code: terminated.exit_code,
            signal: terminated.signal,
            reason: terminated.reason.unwrap_or_default(),
            message: terminated.message.unwrap_or_default(),
            started_at: terminated.started_at.map(|time| time.0),
            finished_at: terminated.finished_at.map_or(now, |time| time.0),
            sandbox: self.sandbox_attempt,
        }
    }

    /// Records the latest exit of a container, unless the container is running.
    fn restore_exit(&mut self, container: &str, exit: Exit) {
        let record = self.containers.entry(container.to_owned()).or_default();
        if !record.alive() {
            record.attempts = exit.attempt.saturating_add(1);
            record.last_exit = Some(exit);
        }
    }
}
