//! The rule `RestartAllContainers` (KEP-5532): after one container's end the whole pod begins anew, with the address, volumes
//! and devices that it has.

use crate::action::{Action, StopReason};
use crate::phase;
use crate::plan::{self, PlanBuilder};
use crate::runtime::{Instance, PodRuntime};
use crate::spec::{self, ContainerClass, SpecContainer};
use k8s_openapi::api::core::v1::Pod;

const ACTION: &str = "RestartAllContainers";

/// Whether any of the containers has such a rule.
pub(crate) fn has_rule(containers: &[SpecContainer]) -> bool {
    let rules = containers
        .iter()
        .flat_map(|it| &it.container.restart_policy_rules);
    rules.flatten().any(|rule| rule.action == ACTION)
}

impl PodRuntime {
    /// Looks at an instance's end before that is recorded.
    pub(crate) fn restart_all_after(&mut self, pod: &Pod, name: &str, ended: u32, exit_code: i32) {
        let containers = spec::containers(pod);
        let own = containers.iter().find(|it| it.container.name == name);
        let rule_action = own.and_then(|it| spec::matching_rule_action(&it.container, exit_code));
        let record = self.container(name);
        let is_current = matches!(record.instance, Instance::Starting { attempt } | Instance::Running { attempt, .. } if attempt == ended);
        // The node itself ends containers for these reasons.
        let is_expected = record.replace
            || self.restarting.is_some()
            || self.termination.is_some()
            || phase::finished(pod, &containers, self);
        if rule_action != Some(ACTION) || !is_current || is_expected {
            return;
        }
        self.restarting = Some(format!("container {name} exited with code {exit_code}"));
        // It waits for its own back-off; the others have done no wrong.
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

/// Kills what still runs, without hooks or grace.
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
            Some(stopping) => plan::advance_stop(found, attempt, &stopping, builder),
            None => builder.push(Action::Stop {
                container,
                attempt,
                reason: StopReason::AllRestart,
                grace_s: 0,
            }),
        }
    }
}
