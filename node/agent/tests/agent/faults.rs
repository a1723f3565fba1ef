//! Fault tests: agent crashes, node pressure and misbehaving containers.

use crate::cases::shell;
use crate::fixture::{Fixture, POD_PIDS_LIMIT, condition, container};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use trireme_model::{kinds, meta};

cases![
    agent_killed_at_every_step_repeats_nothing,
    node_pressure_evicts_pods,
    pod_pid_limit_stops_fork_bomb,
    unresponsive_registry_is_reported,
    image_change_delays_unready_status,
];

/// Kills and restarts the agent whenever the pod's checkpoint file changes, until `done` returns true. The agent writes
/// that file before each step of the pod's lifecycle, so every step is interrupted. Returns the number of kills.
async fn kill_at_each_step(
    fixture: &mut Fixture,
    pod: &Value,
    done: fn(Option<Value>) -> bool,
) -> usize {
    let file = fixture
        .data()
        .join("pods")
        .join(meta::uid(pod))
        .join("runtime.json");
    let mut seen = BTreeSet::new();
    while !done(fixture.api.get(kinds::POD, "default", meta::name(pod))) {
        let mut state = std::fs::read(&file).unwrap_or_default();
        // Keep only the letters of the checkpoint file, so that a changed timestamp or counter does not count as a new
        // lifecycle step.
        state.retain(u8::is_ascii_alphabetic);
        if !state.is_empty() && seen.insert(state) {
            fixture.kill();
            fixture.start();
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    seen.len()
}

async fn agent_killed_at_every_step_repeats_nothing() {
    let mut fixture = Fixture::new().await;
    let markers = fixture.directory.path().join("notes");
    let recording = |name: &str, then: &str| {
        let mut container = shell(name, &format!("echo {name} >> /notes/ran; {then}"));
        container["volumeMounts"] = json!([{"name": "notes", "mountPath": "/notes"}]);
        container
    };
    let mut app = recording("app", "until test -e /notes/stop; do sleep 0.1; done");
    app["lifecycle"] = json!({
        "postStart": {"exec": {"command": ["true"]}},
        "preStop": {"exec": {"command": ["sh", "-c", "echo > /notes/stop"]}},
    });

    let pod = fixture.pod("steps", json!({
        "volumes": [{"name": "notes", "hostPath": {"path": markers}}, {"name": "fast", "emptyDir": {"medium": "Memory"}}],
        "initContainers": [recording("init", "true")], "containers": [app],
    }));
    let is_ready = |pod: Option<Value>| pod.is_some_and(|pod| condition(&pod, "Ready") == "True");
    let starting = kill_at_each_step(&mut fixture, &pod, is_ready).await;
    let running = fixture.running("steps").await;
    for name in ["init", "app"] {
        assert_eq!(container(&running, name)["restartCount"], 0, "{running}");
    }

    fixture.api.delete(kinds::POD, "default", "steps", 60);
    let stopping = kill_at_each_step(&mut fixture, &pod, |pod| pod.is_none()).await;
    println!(
        "killed the agent {starting} times during pod start and {stopping} times during pod stop"
    );
    assert!(starting >= 3 && stopping >= 2);
    assert_eq!(
        std::fs::read_to_string(markers.join("ran")).unwrap(),
        "init\napp\n"
    );
    assert!(markers.join("stop").exists());
    fixture.finish().await;
}

async fn node_pressure_evicts_pods() {
    let mut fixture = Fixture::new().await;
    let pod = |priority: i32| json!({"priority": priority, "containers": [shell("app", "trap exit TERM; sleep 1000 & wait")]});
    fixture.pod("critical", pod(2_000_001_000));
    fixture.running("critical").await;
    for (signal, resource, pressure) in [
        ("memory", "memory", "MemoryPressure"),
        ("nodefs", "ephemeral-storage", "DiskPressure"),
        ("pid", "pids", "PIDPressure"),
    ] {
        fixture.kill();
        // On any machine, less than 100% of the resource is available, so an eviction threshold of `<100%` is always
        // met.
        let threshold = format!("nodefs.available<1,{signal}.available<100%");
        std::fs::write(fixture.directory.path().join("eviction"), threshold).unwrap();
        fixture.pod(signal, pod(0));
        fixture.start();
        let is_evicted = |pod: &Value| {
            pod["status"]["phase"] == "Failed" && pod["status"]["reason"] == "Evicted"
        };
        let evicted = fixture.wait("evicted", signal, is_evicted).await;
        assert_eq!(condition(&evicted, "DisruptionTarget"), "True");
        fixture
            .wait_for_event(signal, "Evicted", &format!("low on resource: {resource}"))
            .await;
        let has_pressure =
            |node: Option<&Value>| node.is_some_and(|node| condition(node, pressure) == "True");
        fixture
            .api
            .wait(pressure, kinds::NODE, "", "node-1", has_pressure)
            .await;
    }
    fixture.running("critical").await;
    fixture.finish().await;
}

async fn pod_pid_limit_stops_fork_bomb() {
    let fixture = Fixture::new().await;
    let script = format!(
        "(i=0; while [ $i -lt {} ]; do sleep 1000 & i=$((i+1)); done); exec sleep 1000",
        2 * POD_PIDS_LIMIT
    );
    fixture.pod("forks", json!({"containers": [shell("app", &script)]}));
    fixture.running("forks").await;
    fixture.log_with("forks", "app", "can't fork").await;
    fixture.pod(
        "beside",
        json!({"restartPolicy": "Never", "containers": [shell("app", "true | true")]}),
    );
    fixture
        .wait("another pod can still fork", "beside", |pod| {
            pod["status"]["phase"] == "Succeeded"
        })
        .await;
    fixture.finish().await;
}

async fn unresponsive_registry_is_reported() {
    let fixture = Fixture::new().await;
    let registry = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let image = format!("{}/slow:1", registry.local_addr().unwrap());
    fixture.pod(
        "slow",
        json!({"containers": [{"name": "app", "image": image}]}),
    );
    fixture
        .wait_for_event("slow", "Pulling", "waiting for the registry")
        .await;
    fixture.finish().await;
}

async fn image_change_delays_unready_status() {
    let fixture = Fixture::new().await;
    fixture.pod(
        "web",
        json!({"terminationGracePeriodSeconds": 0, "containers": [{"name": "app"}]}),
    );
    fixture.running("web").await;
    let changed = Instant::now();
    let patched = fixture.api.change(kinds::POD, "default", "web", |pod| {
        let mut pod = pod.clone();
        pod["spec"]["containers"][0]["image"] = "trireme.local/absent".into();
        Ok::<_, ()>(pod)
    });
    assert!(patched.is_some());
    fixture
        .wait("unready", "web", |pod| condition(pod, "Ready") == "False")
        .await;
    assert!(changed.elapsed() >= Duration::from_secs(2));
    fixture.finish().await;
}
