//! Explains why pods are not ready yet, from pod and node status, and suggests a next step.

use serde_json::Value;
use trireme_daemon::decision::maintenance::is_ready;

/// The values of `state.waiting.reason` for a container that is starting normally.
const STARTING_REASONS: [&str; 2] = ["ContainerCreating", "PodInitializing"];
/// Node conditions that prevent scheduling while they are true.
const PRESSURES: [&str; 4] = [
    "DiskPressure",
    "MemoryPressure",
    "PIDPressure",
    "NetworkUnavailable",
];
/// Maximum number of pod and node problems that are shown to the user. Further problems are usually duplicates.
const MAX_REASONS: usize = 6;

/// Returns one line for each problem that keeps a pod from becoming ready, or keeps a node from accepting pods. Each
/// line has the object, the reason, the message and advice for the user. `data` is the data directory of the local
/// nodes.
pub fn reasons(pods: &[Value], nodes: &[Value], data: &str) -> Vec<String> {
    let waiting = pods
        .iter()
        .filter(|pod| !is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null());
    let mut all: Vec<String> = nodes
        .iter()
        .flat_map(|node| node_problems(node, data))
        .collect();
    all.extend(waiting.flat_map(pod_problems));
    let more = all.len().saturating_sub(MAX_REASONS);
    all.truncate(MAX_REASONS);
    if more > 0 {
        all.push(format!("and {more} more"));
    }
    all
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn condition<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    list(&object["status"]["conditions"])
        .iter()
        .find(|condition| condition["type"] == name)
}

/// Formats `object: reason: message; advice`, omitting empty parts.
fn line(object: &str, reason: &str, message: &str, advice: &str) -> String {
    let parts: Vec<&str> = [object, reason, message]
        .into_iter()
        .filter(|part| !part.is_empty())
        .collect();
    format!("{}; {advice}", parts.join(": "))
}

fn node_problems(node: &Value, data: &str) -> Vec<String> {
    let name = text(&node["metadata"]["name"]);
    let object = format!("node {name}");
    let mut all = Vec::new();
    for pressure in PRESSURES {
        let Some(found) = condition(node, pressure).filter(|found| found["status"] == "True")
        else {
            continue;
        };
        let disk = format!("free up space or inodes on the disk that contains {data}");
        let advice = match pressure {
            "DiskPressure" => &*disk,
            "MemoryPressure" => "free up memory on this machine, or run fewer nodes",
            "PIDPressure" => "stop some processes, or raise kernel.pid_max and kernel.threads-max",
            _ => "see the node's log for the network error",
        };
        all.push(line(&object, pressure, text(&found["message"]), advice));
    }
    if !is_ready(node) {
        let ready = condition(node, "Ready").unwrap_or(&Value::Null);
        let advice = "see the node's log for the cause";
        all.push(line(&object, "not Ready", text(&ready["message"]), advice));
    }
    if node["spec"]["unschedulable"] == true {
        let advice = format!("run `kubectl uncordon {name}` to make the node schedulable");
        all.push(line(&object, "cordoned", "", &advice));
    }
    all
}

fn pod_problems(pod: &Value) -> Vec<String> {
    let metadata = &pod["metadata"];
    let namespace = text(&metadata["namespace"]);
    let name = text(&metadata["name"]);
    let object = format!("pod {namespace}/{name}");
    let describe = format!("`kubectl describe pod -n {namespace} {name}` shows its events");
    if let Some(scheduled) = condition(pod, "PodScheduled")
        && scheduled["status"] == "False"
    {
        let reason = text(&scheduled["reason"]);
        let message = text(&scheduled["message"]);
        return vec![line(&object, reason, message, scheduling_advice(message))];
    }

    let status = &pod["status"];
    if status["phase"] == "Failed" {
        let reason = text(&status["reason"]);
        let message = text(&status["message"]);
        let reason = if reason.is_empty() { "Failed" } else { reason };
        return vec![line(&object, reason, message, &describe)];
    }

    let containers = list(&status["initContainerStatuses"])
        .iter()
        .chain(list(&status["containerStatuses"]));
    let mut all = Vec::new();
    for container in containers {
        let container_name = text(&container["name"]);
        let object = format!("{object}, container {container_name}");
        let logs = format!("kubectl logs -n {namespace} {name} -c {container_name}");
        let state = &container["state"];
        let last = &container["lastState"]["terminated"];
        let waiting = &state["waiting"];
        let terminated = &state["terminated"];
        let reason = text(&waiting["reason"]);
        let message = text(&waiting["message"]);
        if reason == "CrashLoopBackOff" {
            let message = with_exit_code(message, last);
            let advice = format!("`{logs} --previous` shows its output");
            all.push(line(&object, reason, &message, &advice));
        } else if !reason.is_empty() && !STARTING_REASONS.contains(&reason) {
            let advice = image_pull_advice(reason).unwrap_or(&describe);
            all.push(line(&object, reason, message, advice));
        } else if terminated.is_object() && terminated["exitCode"] != 0 {
            let advice = format!("`{logs}` shows its output");
            let message = with_exit_code(text(&terminated["message"]), terminated);
            all.push(line(
                &object,
                text(&terminated["reason"]),
                &message,
                &advice,
            ));
        } else if state["running"].is_object() && container["ready"] == false {
            let advice = format!("`{logs}` shows its output, {describe}");
            let message = "the container is running, but its probes have not passed";
            all.push(line(&object, "not ready", message, &advice));
        }
    }
    all
}

/// Appends the container's exit code to a message.
fn with_exit_code(message: &str, terminated: &Value) -> String {
    let code = terminated["exitCode"]
        .as_i64()
        .map_or_else(String::new, |code| format!(" (exit code {code})"));
    format!("{message}{code}").trim_start().to_owned()
}

/// Returns advice for an unschedulable pod, based on the scheduler's message.
fn scheduling_advice(message: &str) -> &'static str {
    if message.contains("no nodes available") || message.contains("0/0 nodes") {
        "the cluster has no node yet; create a cluster with a node by running `trireme up --nodes 1`"
    } else if message.contains("-pressure") {
        "relieve the resource pressure on the nodes"
    } else if message.contains("not-ready") || message.contains("unreachable") {
        "see the nodes' logs for why they are not ready"
    } else if message.contains("Insufficient") || message.contains("Too many pods") {
        "delete pods, lower their requests, or add nodes"
    } else if message.contains("were unschedulable") {
        "`kubectl uncordon NODE` makes a node schedulable"
    } else {
        "no node satisfies the pod's constraints (labels, taints, ports): see `kubectl describe nodes`"
    }
}

/// Returns advice for an image pull failure.
fn image_pull_advice(reason: &str) -> Option<&'static str> {
    match reason {
        "ErrImagePull" | "ImagePullBackOff" => Some(
            "check the image name and that its registry is reachable; configure mirrors and credentials with \
             --registries FILE",
        ),
        "InvalidImageName" => Some("correct the image name"),
        "ErrImageNeverPull" => Some("imagePullPolicy is Never and the image is not on the node"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const DATA: &str = "/data";

    fn pod(status: &Value) -> Value {
        json!({"metadata": {"namespace": "default", "name": "hello-1"}, "status": status})
    }

    fn one(status: &Value) -> String {
        let all = reasons(&[pod(status)], &[], DATA);
        assert_eq!(all.len(), 1, "{all:?}");
        all[0].clone()
    }

    fn in_state(state: &Value, ready: bool) -> Value {
        json!({"containerStatuses": [{"name": "hello", "ready": ready, "state": state}]})
    }

    #[test]
    fn unschedulable_pod_reports_scheduler_message() {
        let unscheduled = |message: &str| {
            one(&json!({"phase": "Pending", "conditions": [{
                "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message,
            }]}))
        };
        let full = "0/2 nodes are available: 2 node(s) had untolerated taint {node.kubernetes.io/disk-pressure: }.";
        assert_eq!(
            unscheduled(full),
            format!(
                "pod default/hello-1: Unschedulable: {full}; relieve the resource pressure on the nodes"
            )
        );
        for (message, advice) in [
            (
                "0/1 nodes are available: 1 Insufficient memory.",
                "delete pods",
            ),
            ("0/1 nodes are available: 1 Too many pods.", "delete pods"),
            (
                "0/1 nodes are available: 1 node(s) were unschedulable.",
                "uncordon",
            ),
            (
                "0/1 nodes are available: 1 node(s) had untolerated taint {node.kubernetes.io/not-ready: }.",
                "logs",
            ),
            ("no nodes available to schedule pods", "--nodes"),
            (
                "0/1 nodes are available: 1 node(s) didn't match pod affinity rules.",
                "labels",
            ),
        ] {
            assert!(unscheduled(message).contains(advice), "{message}");
        }
    }

    #[test]
    fn waiting_container_reports_reason_and_message() {
        let pull = json!({"waiting": {"reason": "ErrImagePull", "message": "no such host: registry.example"}});
        let reported = one(&in_state(&pull, false));
        assert!(
            reported.starts_with(
                "pod default/hello-1, container hello: ErrImagePull: no such host: registry.example; check"
            ),
            "{reported}"
        );
        let other = json!({"waiting": {"reason": "CreateContainerConfigError", "message": "secret \"x\" not found"}});
        let reported = one(&in_state(&other, false));
        assert!(
            reported.contains("secret \"x\" not found; `kubectl describe pod -n default hello-1`")
        );
        let init = json!({"initContainerStatuses": [{"name": "istio-proxy", "ready": false, "state": {
            "waiting": {"reason": "ErrImageNeverPull", "message": "absent"}}}],
            "containerStatuses": [{"name": "hello", "ready": false,
                "state": {"waiting": {"reason": "PodInitializing"}}}]});
        assert!(one(&init).contains("container istio-proxy: ErrImageNeverPull: absent; "));
    }

    #[test]
    fn exited_container_reports_exit_code_and_logs_command() {
        let status = json!({"containerStatuses": [{"name": "hello", "ready": false,
            "state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s restarting"}},
            "lastState": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}}]});
        assert_eq!(
            one(&status),
            "pod default/hello-1, container hello: CrashLoopBackOff: back-off 10s restarting (exit code 137); \
             `kubectl logs -n default hello-1 -c hello --previous` shows its output"
        );
        let terminated = json!({"terminated": {"exitCode": 2, "reason": "Error"}});
        let reported = one(&in_state(&terminated, false));
        assert!(
            reported.contains("Error: (exit code 2); `kubectl logs -n default hello-1 -c hello`")
        );
    }

    #[test]
    fn ready_and_starting_pods_are_not_reported() {
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let starting = in_state(&json!({"waiting": {"reason": "ContainerCreating"}}), false);
        let done = in_state(
            &json!({"terminated": {"exitCode": 0, "reason": "Completed"}}),
            false,
        );
        let mut leaving = pod(&json!({"phase": "Failed"}));
        leaving["metadata"]["deletionTimestamp"] = json!("2024-01-01T00:00:00Z");
        let pods = [pod(&ready), pod(&starting), pod(&done), leaving];
        assert!(reasons(&pods, &[], DATA).is_empty());
        let unready = one(&in_state(&json!({"running": {}}), false));
        assert!(unready.contains("probes have not passed"), "{unready}");
        let evicted = json!({"phase": "Failed", "reason": "Evicted", "message": "low on disk"});
        assert!(one(&evicted).contains("Evicted: low on disk; "));
    }

    #[test]
    fn node_pressure_is_listed_first_with_data_directory() {
        let node = |conditions: Value| json!({"metadata": {"name": "node-1"}, "status": {"conditions": conditions}});
        let pressed = node(json!([
            {"type": "Ready", "status": "True"},
            {"type": "DiskPressure", "status": "True", "message": "kubelet has disk pressure"},
            {"type": "MemoryPressure", "status": "False"},
        ]));
        let waiting = pod(&json!({"conditions": [
            {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "full"}]}));
        let all = reasons(std::slice::from_ref(&waiting), &[pressed], DATA);
        assert_eq!(
            all[0],
            "node node-1: DiskPressure: kubelet has disk pressure; free up space or inodes on the disk that \
             contains /data"
        );
        assert!(all[1].starts_with("pod default/hello-1: Unschedulable: full; "));

        let silent =
            node(json!([{"type": "Ready", "status": "Unknown", "message": "stopped posting"}]));
        let mut cordoned = node(json!([{"type": "Ready", "status": "True"}]));
        cordoned["spec"]["unschedulable"] = json!(true);
        assert_eq!(
            reasons(&[], &[silent, cordoned], DATA),
            [
                "node node-1: not Ready: stopped posting; see the node's log for the cause",
                "node node-1: cordoned; run `kubectl uncordon node-1` to make the node schedulable",
            ]
        );

        let many = vec![waiting; MAX_REASONS + 2];
        assert_eq!(
            reasons(&many, &[], DATA).last().map(String::as_str),
            Some("and 2 more")
        );
    }
}
