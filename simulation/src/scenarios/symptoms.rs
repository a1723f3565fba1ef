//! Recognizes symptoms in Events and in the status of objects.

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::{ContainerStatus, Event, Pod};
use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_scenario::{Manifests, ProbeName, SymptomKind, Timeline};

use super::{api, pods};

/// The field selectors of the Events that can be symptoms.
pub const EVENT_SELECTORS: [&str; 2] = ["type=Warning", "reason=Killing"];

/// Returns the symptom that an Event reports. Only its message says which probe an Event is about.
pub fn of_event(event: &Event) -> Option<SymptomKind> {
    let message = event.message.as_deref().unwrap_or_default().to_lowercase();
    let probe = || {
        let kind = ["startup", "liveness", "readiness"]
            .into_iter()
            .find(|kind| message.contains(&format!("{kind} probe")))?;
        let field_path = event.involved_object.field_path.as_ref()?;
        let container = field_path.split(['{', '}']).nth(1)?;
        Some(ProbeName {
            container: container.into(),
            field: format!("{kind}Probe"),
        })
    };
    match event.reason.as_deref()? {
        "FailedCreate" => Some(SymptomKind::CreateRejected),
        "FailedAttachVolume" => Some(SymptomKind::AttachFailed),
        "Killing" => probe().map(SymptomKind::ProbeRestart),
        // Every container refuses connections while it starts.
        "Unhealthy" if !message.contains("refused") => probe().map(SymptomKind::ProbeFailed),
        _ => None,
    }
}

/// Returns the symptoms in the status of a pod.
pub fn of_pod(pod: &Pod) -> impl Iterator<Item = SymptomKind> {
    let was_preempted = pods::condition(pod, "DisruptionTarget")
        .is_some_and(|target| target.reason.as_deref() == Some("PreemptionByScheduler"));
    pods::container_statuses(pod)
        .filter(|status| exit_reason(status) == Some("OOMKilled"))
        .map(|status| SymptomKind::OomKilled(status.name.clone()))
        .chain(was_preempted.then_some(SymptomKind::Preempted))
}

/// Returns the reason for the exit of a container that has not been restarted yet.
fn exit_reason(status: &ContainerStatus) -> Option<&str> {
    let mut state = status.state.as_ref()?;
    if state.waiting.is_some() {
        state = status.last_state.as_ref()?;
    }
    state.terminated.as_ref()?.reason.as_deref()
}

/// Records the symptoms in the conditions of a HorizontalPodAutoscaler or an HTTPRoute.
pub fn record_conditions(timeline: &mut Timeline, manifests: &Manifests, object: &Value) {
    if let Some(workload) = manifests.scale_target(object)
        && let Some(autoscaler) = api::decode::<HorizontalPodAutoscaler>(object)
        && let Some(conditions) = autoscaler.status.and_then(|status| status.conditions)
    {
        let find = |name| conditions.iter().find(|condition| condition.type_ == name);
        if let Some(message) = find("ScalingActive").and_then(|active| active.message.as_ref())
            && message.contains("missing request")
        {
            timeline.add_symptom(&workload.id, SymptomKind::AutoscalerFailed, message);
        }
        let limit = find("ScalingLimited").and_then(|limited| limited.reason.as_deref());
        if limit == Some("TooManyReplicas") {
            timeline.add_symptom(&workload.id, SymptomKind::AutoscalerAtMaximum, "");
        }
    }

    // The model has no type for the status of a route.
    let conditions = items(&object["status"]["parents"])
        .iter()
        .flat_map(|parent| items(&parent["conditions"]));
    for failed in conditions.filter(|condition| condition["status"] == "False") {
        for (url, entry) in &manifests.entry_points {
            if entry.route_kind == meta::kind(object) && entry.route == manifests.id(object) {
                let kind = SymptomKind::RouteRejected(text(failed, "reason").into());
                timeline.add_symptom(url, kind, text(failed, "message"));
            }
        }
    }
}
