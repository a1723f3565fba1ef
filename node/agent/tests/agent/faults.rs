//! Agents that are killed, nodes that run short, containers without manners.

use crate::cases::shell;
use crate::fixture::{PIDS_MAX, Stand, condition, container};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use trireme_model::{kinds, meta};

cases![
    an_agent_killed_at_every_step_does_nothing_twice,
    a_node_that_runs_short_evicts,
    forks_end_at_the_pods_limit,
    a_silent_registry_is_told_of,
    another_image_gets_a_moment_before_its_pod_is_unready,
];

/// Kills the agent and starts another whenever it has noted something new of the pod, which it does before each step, until
/// `done`. Answers how often.
async fn kill_at_each_step(
    stand: &mut Stand,
    pod: &Value,
    done: fn(Option<Value>) -> bool,
) -> usize {
    let file = stand
        .data()
        .join("pods")
        .join(meta::uid(pod))
        .join("runtime.json");
    let mut seen = BTreeSet::new();
    while !done(stand.api.get(kinds::POD, "default", meta::name(pod))) {
        let mut state = std::fs::read(&file).unwrap_or_default();
        // Times and counts are no steps.
        state.retain(u8::is_ascii_alphabetic);
        if !state.is_empty() && seen.insert(state) {
            stand.kill();
            stand.start();
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    seen.len()
}

async fn an_agent_killed_at_every_step_does_nothing_twice() {
    let mut stand = Stand::new().await;
    let notes = stand.directory.path().join("notes");
    let noting = |name: &str, then: &str| {
        let mut container = shell(name, &format!("echo {name} >> /notes/ran; {then}"));
        container["volumeMounts"] = json!([{"name": "notes", "mountPath": "/notes"}]);
        container
    };
    let mut app = noting("app", "until test -e /notes/stop; do sleep 0.1; done");
    app["lifecycle"] = json!({
        "postStart": {"exec": {"command": ["true"]}},
        "preStop": {"exec": {"command": ["sh", "-c", "echo > /notes/stop"]}},
    });
    let pod = stand.pod("steps", json!({
        "volumes": [{"name": "notes", "hostPath": {"path": notes}}, {"name": "fast", "emptyDir": {"medium": "Memory"}}],
        "initContainers": [noting("init", "true")], "containers": [app],
    }));
    let is_ready = |pod: Option<Value>| pod.is_some_and(|pod| condition(&pod, "Ready") == "True");
    let starting = kill_at_each_step(&mut stand, &pod, is_ready).await;
    let running = stand.running("steps").await;
    for name in ["init", "app"] {
        assert_eq!(container(&running, name)["restartCount"], 0, "{running}");
    }
    stand.api.delete(kinds::POD, "default", "steps", 60);
    let stopping = kill_at_each_step(&mut stand, &pod, |pod| pod.is_none()).await;
    println!("killed {starting} times in the pod's start, {stopping} times in its stop");
    assert!(starting >= 3 && stopping >= 2);
    assert_eq!(
        std::fs::read_to_string(notes.join("ran")).unwrap(),
        "init\napp\n"
    );
    assert!(notes.join("stop").exists());
    stand.finish().await;
}

async fn a_node_that_runs_short_evicts() {
    let mut stand = Stand::new().await;
    let pod = |priority: i32| json!({"priority": priority, "containers": [shell("app", "trap exit TERM; sleep 1000 & wait")]});
    stand.pod("critical", pod(2_000_001_000));
    stand.running("critical").await;
    for (signal, resource, pressure) in [
        ("memory", "memory", "MemoryPressure"),
        ("nodefs", "ephemeral-storage", "DiskPressure"),
        ("pid", "pids", "PIDPressure"),
    ] {
        stand.kill();
        // No machine has all of it free.
        let threshold = format!("nodefs.available<1,{signal}.available<100%");
        std::fs::write(stand.directory.path().join("eviction"), threshold).unwrap();
        stand.pod(signal, pod(0));
        stand.start();
        let is_evicted = |pod: &Value| {
            pod["status"]["phase"] == "Failed" && pod["status"]["reason"] == "Evicted"
        };
        let evicted = stand.wait("evicted", signal, is_evicted).await;
        assert_eq!(condition(&evicted, "DisruptionTarget"), "True");
        stand
            .told(signal, "Evicted", &format!("low on resource: {resource}"))
            .await;
        let says =
            |node: Option<&Value>| node.is_some_and(|node| condition(node, pressure) == "True");
        stand
            .api
            .wait(pressure, kinds::NODE, "", "node-1", says)
            .await;
    }
    stand.running("critical").await;
    stand.finish().await;
}

async fn forks_end_at_the_pods_limit() {
    let stand = Stand::new().await;
    let script = format!(
        "(i=0; while [ $i -lt {} ]; do sleep 1000 & i=$((i+1)); done); exec sleep 1000",
        2 * PIDS_MAX
    );
    stand.pod("forks", json!({"containers": [shell("app", &script)]}));
    stand.running("forks").await;
    stand.log_with("forks", "app", "can't fork").await;
    stand.pod(
        "beside",
        json!({"restartPolicy": "Never", "containers": [shell("app", "true | true")]}),
    );
    stand
        .wait("others fork", "beside", |pod| {
            pod["status"]["phase"] == "Succeeded"
        })
        .await;
    stand.finish().await;
}

async fn a_silent_registry_is_told_of() {
    let stand = Stand::new().await;
    let registry = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let image = format!("{}/slow:1", registry.local_addr().unwrap());
    stand.pod(
        "slow",
        json!({"containers": [{"name": "app", "image": image}]}),
    );
    stand
        .told("slow", "Pulling", "waiting for the registry")
        .await;
    stand.finish().await;
}

async fn another_image_gets_a_moment_before_its_pod_is_unready() {
    let stand = Stand::new().await;
    stand.pod(
        "web",
        json!({"terminationGracePeriodSeconds": 0, "containers": [{"name": "app"}]}),
    );
    stand.running("web").await;
    let changed = Instant::now();
    let patched = stand.api.change(kinds::POD, "default", "web", |pod| {
        let mut pod = pod.clone();
        pod["spec"]["containers"][0]["image"] = "trireme.local/absent".into();
        Ok::<_, ()>(pod)
    });
    assert!(patched.is_some());
    stand
        .wait("unready", "web", |pod| condition(pod, "Ready") == "False")
        .await;
    assert!(changed.elapsed() >= Duration::from_secs(2));
    stand.finish().await;
}
