//! The `RestartAllContainers` rule (KEP-5532): one container's exit restarts the whole pod, which keeps its IP, volumes
//! and devices.

use crate::action::Action;
use crate::plan_builder::PlanBuilder;
use crate::runtime::{Instance, PodRuntime, StopReason};
use crate::spec::{self, ContainerClass, SpecContainer};
use crate::{phase, stop};
use k8s_openapi::api::core::v1::Pod;

const ACTION: &str = "RestartAllContainers";

/// Returns true if any container has a `RestartAllContainers` rule.
pub(crate) fn has_rule(containers: &[SpecContainer]) -> bool {
    let rules = containers
        .iter()
        .flat_map(|found| &found.container.restart_policy_rules);
    rules.flatten().any(|rule| rule.action == ACTION)
}

impl PodRuntime {
    /// Triggers a restart of all of the pod's containers if the exit of container `name` matches one of its
    /// `RestartAllContainers` rules. Call this before the exit is recorded in `PodRuntime`.
    pub(crate) fn restart_all_after(
        &mut self,
        pod: &Pod,
        name: &str,
        exited_attempt: u32,
        exit_code: i32,
    ) {
        let containers = spec::containers(pod);
        let exited = containers.iter().find(|found| found.container.name == name);
        let rule_action =
            exited.and_then(|found| spec::matching_rule_action(&found.container, exit_code));
        let record = self.container(name);
        let is_current = matches!(record.instance, Instance::Starting { attempt } | Instance::Running { attempt, .. } if attempt == exited_attempt);

        // The exit is expected if the container is being replaced, or if the pod is restarting, terminating or
        // finished. In those cases the node stopped the container itself, so its restart rules do not apply.
        let is_expected = record.replace
            || self.restarting.is_some()
            || self.termination.is_some()
            || phase::finished(pod, &containers, self);
        if rule_action != Some(ACTION) || !is_current || is_expected {
            return;
        }

        self.restarting = Some(format!("container {name} exited with code {exit_code}"));
        // Only the container whose exit triggered the restart waits for its restart backoff. The other containers
        // restart immediately.
        for found in &containers {
            if found.class != ContainerClass::Ephemeral
                && found.container.name != name
                && let Some(other) = self.containers.get_mut(&found.container.name)
            {
                other.replace = true;
            }
        }
    }
}

/// Adds the actions for a `RestartAllContainers` restart. Running containers are killed without preStop hooks or a
/// grace period. Once none is left, the pod starts again.
pub(crate) fn plan(containers: &[SpecContainer], runtime: &PodRuntime, builder: &mut PlanBuilder) {
    if !runtime.any_alive() {
        builder.push(Action::RestartAll);
    }
    for found in containers {
        let container = found.container.name.clone();
        let Instance::Running {
            attempt, stopping, ..
        } = runtime.container(&container).instance
        else {
            continue;
        };
        match stopping {
            Some(stopping) => stop::advance(found, attempt, &stopping, builder),
            None => builder.push(Action::Stop {
                container,
                attempt,
                reason: StopReason::AllRestart,
                grace_s: 0,
            }),
        }
    }
}
