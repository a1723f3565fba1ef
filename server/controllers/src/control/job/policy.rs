//! Evaluates a failed pod against its Job's `podFailurePolicy`.

use k8s_openapi::api::batch::v1::{JobSpec, PodFailurePolicyOnExitCodesRequirement};
use k8s_openapi::api::core::v1::ContainerStatus;

use crate::pod::Pod;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Ignore,
    Count,
    FailIndex,
    FailJob,
}

/// Returns the action of the first rule that matches the failed pod, and a failure message if that action is `FailJob`.
pub(super) fn evaluate(spec: &JobSpec, pod: &Pod) -> (Option<Action>, Option<String>) {
    let rules = spec
        .pod_failure_policy
        .iter()
        .flat_map(|policy| &policy.rules);
    let key = trireme_reconcile::ObjectKey::of(&pod.metadata);
    for (number, rule) in rules.enumerate() {
        let matched = if let Some(codes) = &rule.on_exit_codes {
            match_exit_codes(pod, codes).map(|(container, code)| {
                format!("Container {container} for pod {key} failed with exit code {code}")
            })
        } else {
            let conditions = pod
                .shared_status()
                .into_iter()
                .flat_map(|status| status.conditions.iter().flatten());
            let patterns = || rule.on_pod_conditions.iter().flatten();
            let mut matched = conditions.filter(|condition| {
                patterns().any(|pattern| {
                    pattern.type_ == condition.type_
                        && pattern.status.as_ref() == Some(&condition.status)
                })
            });
            matched
                .next()
                .map(|condition| format!("Pod {key} has condition {}", condition.type_))
        };

        let Some(cause) = matched else { continue };
        return match rule.action.as_str() {
            "Ignore" => (Some(Action::Ignore), None),
            "FailIndex" => (Some(Action::FailIndex), None),
            "FailJob" => {
                let message = format!("{cause} matching FailJob rule at index {number}");
                (Some(Action::FailJob), Some(message))
            }
            _ => (Some(Action::Count), None),
        };
    }
    (None, None)
}

/// Returns the name and exit code of the first container that matches the `onExitCodes` requirement.
fn match_exit_codes<'a>(
    pod: &'a Pod,
    codes: &PodFailurePolicyOnExitCodesRequirement,
) -> Option<(&'a str, i32)> {
    let status = pod.shared_status()?;
    let ended = |container: &'a ContainerStatus| {
        let code = container.state.as_ref()?.terminated.as_ref()?.exit_code;
        let required_name = codes.container_name.as_ref();
        let name_matches = required_name.is_none_or(|name| *name == container.name);
        let listed = codes.values.contains(&code);
        let matches = match codes.operator.as_str() {
            "In" => listed,
            "NotIn" => !listed,
            _ => false,
        };
        (name_matches && code != 0 && matches).then_some((container.name.as_str(), code))
    };
    let main = status.container_statuses.iter().flatten();
    main.chain(status.init_container_statuses.iter().flatten())
        .find_map(ended)
}
