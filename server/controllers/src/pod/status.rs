//! A pod's status, split without loss into a part that replicas can share and the values in which they differ.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodStatus;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct SplitStatus {
    /// The status, with empty strings in place of `identifiers` and the Unix epoch in place of `times`.
    pub shared: Arc<PodStatus>,
    /// The values of [`identifier_fields`].
    identifiers: Box<[Box<str>]>,
    /// The values of [`time_fields`].
    times: Box<[Timestamp]>,
}

/// A condition of a pod.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Condition<'a> {
    pub status: &'a str,
    pub reason: Option<&'a str>,
    pub message: Option<&'a str>,
    pub last_transition_time: Option<Timestamp>,
}

/// Returns the IP addresses and container IDs that are set, starting with the pod's addresses.
fn identifier_fields(status: &mut PodStatus) -> Vec<&mut String> {
    let mut fields = Vec::from_iter(&mut status.pod_ip);
    fields.extend(status.pod_ips.iter_mut().flatten().map(|pod| &mut pod.ip));
    fields.extend(&mut status.host_ip);
    let host_ips = status.host_ips.iter_mut().flatten();
    fields.extend(host_ips.map(|host| &mut host.ip));
    for container in status.container_statuses.iter_mut().flatten() {
        fields.extend(&mut container.container_id);
    }
    for container in status.init_container_statuses.iter_mut().flatten() {
        fields.extend(&mut container.container_id);
        let state = container.state.as_mut();
        if let Some(terminated) = state.and_then(|state| state.terminated.as_mut()) {
            fields.extend(&mut terminated.container_id);
        }
    }
    fields
}

/// Returns the times that are set, starting with the pod's start time and the transition times of its conditions. The
/// times of a terminated regular container are not included, so that they can be read from the shared status.
fn time_fields(status: &mut PodStatus) -> Vec<&mut Time> {
    let mut fields = Vec::from_iter(&mut status.start_time);
    for condition in status.conditions.iter_mut().flatten() {
        fields.extend(&mut condition.last_transition_time);
    }
    let containers = status.container_statuses.iter_mut().flatten();
    for running in containers.filter_map(|container| container.state.as_mut()?.running.as_mut()) {
        fields.extend(&mut running.started_at);
    }
    let init_containers = status.init_container_statuses.iter_mut().flatten();
    for state in init_containers.filter_map(|container| container.state.as_mut()) {
        if let Some(running) = &mut state.running {
            fields.extend(&mut running.started_at);
        }
        if let Some(terminated) = &mut state.terminated {
            fields.extend(&mut terminated.started_at);
            fields.extend(&mut terminated.finished_at);
        }
    }
    fields
}

impl SplitStatus {
    pub fn split(mut status: PodStatus) -> Self {
        let identifiers = identifier_fields(&mut status)
            .into_iter()
            .map(|field| std::mem::take(field).into_boxed_str())
            .collect();
        let times = time_fields(&mut status)
            .into_iter()
            .map(|field| std::mem::replace(&mut field.0, Timestamp::UNIX_EPOCH))
            .collect();
        Self {
            shared: Arc::new(status),
            identifiers,
            times,
        }
    }

    /// Returns the status that was passed to [`SplitStatus::split`].
    pub fn join(&self) -> PodStatus {
        let mut status = PodStatus::clone(&self.shared);
        let fields = identifier_fields(&mut status);
        for (field, identifier) in fields.into_iter().zip(&self.identifiers) {
            field.push_str(identifier);
        }
        for (field, time) in time_fields(&mut status).into_iter().zip(&self.times) {
            field.0 = *time;
        }
        status
    }

    /// Returns `podIP`, followed by `podIPs`.
    pub fn pod_ips(&self) -> &[Box<str>] {
        let listed = self.shared.pod_ips.as_ref().map_or(0, Vec::len);
        &self.identifiers[..usize::from(self.shared.pod_ip.is_some()) + listed]
    }

    pub fn start_time(&self) -> Option<Timestamp> {
        self.shared.start_time.as_ref().map(|_| self.times[0])
    }

    pub fn condition(&self, type_: &str) -> Option<Condition<'_>> {
        let skipped = usize::from(self.shared.start_time.is_some());
        let mut times = self.times[skipped..].iter().copied();
        self.shared.conditions.iter().flatten().find_map(|found| {
            let has_time = found.last_transition_time.is_some();
            let last_transition_time = if has_time { times.next() } else { None };
            (found.type_ == type_).then(|| Condition {
                status: &found.status,
                reason: found.reason.as_deref(),
                message: found.message.as_deref(),
                last_transition_time,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the status of a running pod. Its addresses, IDs and times depend on `replica`, which is one digit.
    fn status(replica: u8) -> Value {
        let time = |second: u8| format!("2030-01-01T00:0{replica}:0{second}Z");
        let container = |name: &str, state: Value| {
            json!({
                "name": name, "image": name, "imageID": name, "containerID": format!("youki://{name}-{replica}"),
                "ready": true, "restartCount": 0, "state": state, "allocatedResources": {"cpu": "1"},
            })
        };
        let completed = json!({"terminated": {
            "containerID": format!("youki://setup-{replica}"), "exitCode": 0, "startedAt": time(5), "finishedAt": time(6),
        }});
        json!({
            "phase": "Running",
            "startTime": time(1),
            "hostIP": format!("10.1.0.{replica}"),
            "hostIPs": [{"ip": format!("10.1.0.{replica}")}],
            "podIP": format!("10.2.0.{replica}"),
            "podIPs": [{"ip": format!("10.2.0.{replica}")}, {"ip": format!("fd00::{replica}")}],
            "conditions": [
                {"type": "PodScheduled", "status": "True", "lastTransitionTime": time(2)},
                {"type": "example.com/gate", "status": "False"},
                {"type": "Ready", "status": "True", "lastTransitionTime": time(3)},
            ],
            "containerStatuses": [container("app", json!({"running": {"startedAt": time(4)}}))],
            "initContainerStatuses": [
                container("setup", completed),
                container("proxy", json!({"running": {"startedAt": time(7)}})),
            ],
        })
    }

    fn split(status: Value) -> SplitStatus {
        SplitStatus::split(serde_json::from_value(status).unwrap())
    }

    #[test]
    fn running_replicas_have_equal_shared_parts() {
        assert_eq!(split(status(1)).shared, split(status(2)).shared);
    }

    #[test]
    fn no_value_is_lost_or_misplaced_when_any_field_is_missing() {
        let whole = status(1);
        let fields = whole.as_object().unwrap().keys().map(String::as_str);
        for missing in fields.chain(["none"]) {
            let mut status = whole.clone();
            status.as_object_mut().unwrap().remove(missing);
            let status: PodStatus = serde_json::from_value(status).unwrap();
            let split = SplitStatus::split(status.clone());
            assert_eq!(split.join(), status, "{missing}");

            let listed = status.pod_ips.into_iter().flatten().map(|pod| pod.ip);
            let ips = status.pod_ip.into_iter().chain(listed).map(Box::from);
            assert_eq!(split.pod_ips(), Vec::from_iter(ips), "{missing}");
            assert_eq!(split.start_time(), status.start_time.map(|at| at.0));
            for condition in status.conditions.into_iter().flatten() {
                let found = split.condition(&condition.type_).unwrap();
                let time = condition.last_transition_time.map(|at| at.0);
                assert_eq!(found.last_transition_time, time, "{missing}");
            }
        }
    }
}
