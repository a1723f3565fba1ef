//! Tests of in-place resize of running containers.

use trireme_container::{ContainerError, Limits, Runtime};

use crate::cases;
use crate::fixture::{Fixture, config};
use crate::isolation::read_cgroup;

cases![
    limits_change_without_a_restart,
    resize_requires_running_container
];

const MIB: u64 = 1024 * 1024;

fn limits(mib: u64, cpu: u64) -> Limits {
    Limits {
        memory_bytes: Some(mib * MIB),
        cpu_shares: Some(cpu * 1024),
        cpu_quota_us: Some(cpu * 100_000),
        ..Limits::default()
    }
}

async fn limits_change_without_a_restart() {
    let fixture = Fixture::new().await;
    let sandbox = fixture.sandbox_with(|spec| {
        spec.pod_uid = "grows".to_string();
        spec.limits = limits(32, 1);
        spec.limits.pids = Some(50);
    });
    let sandbox = sandbox.await;
    let mut spec = fixture.spec_in(&sandbox, "grows", &["/bin/sleep", "1000"]);
    spec.limits = limits(32, 1);
    let started = fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    let pod = sandbox.cgroup_parent.clone();
    let container_cgroup = spec.cgroup_path();
    let read_limits = |path: &str| {
        (
            read_cgroup("memory", path, "memory.limit_in_bytes"),
            read_cgroup("cpu", path, "cpu.cfs_quota_us"),
            read_cgroup("cpu", path, "cpu.shares"),
        )
    };
    let expected = |mib: u64, cpu: u64| {
        let numbers = [mib * MIB, cpu * 100_000, cpu * 1024];
        let [memory, quota, shares] = numbers.map(|number| number.to_string());
        (memory, quota, shares)
    };
    assert_eq!(read_limits(&container_cgroup), expected(32, 1));
    // Raise the pod's limits first, because a container's limits must not exceed those of its pod.
    let runtime = &fixture.runtime;
    runtime
        .resize_sandbox("grows", &limits(64, 2))
        .expect("grow the pod");
    runtime
        .resize("grows", &limits(64, 2))
        .expect("grow the container");
    assert_eq!(
        (read_limits(&pod), read_limits(&container_cgroup)),
        (expected(64, 2), expected(64, 2))
    );
    let class = format!("{}/pods/burstable", fixture.cgroup_root);
    // The Burstable QoS cgroup has the resized pod's 2048 CPU shares plus those of the pod that the fixture creates,
    // which has the kernel default of 1024.
    assert_eq!(read_cgroup("cpu", &class, "cpu.shares"), "3072");
    runtime
        .resize("grows", &limits(16, 1))
        .expect("shrink the container");
    runtime
        .resize_sandbox("grows", &limits(16, 1))
        .expect("shrink the pod");
    assert_eq!(
        (read_limits(&pod), read_limits(&container_cgroup)),
        (expected(16, 1), expected(16, 1))
    );
    assert_eq!(read_cgroup("pids", &pod, "pids.max"), "50");

    let state = std::fs::read_to_string(format!("/proc/{}/comm", started.pid));
    assert_eq!(
        state.expect("the container should still be running").trim(),
        "sleep"
    );
    // A restarted agent sees the new limits.
    let next = Runtime::open(config(&fixture.directory, &fixture.cgroup_root))
        .await
        .expect("open");
    let status = next.status("grows").expect("status").expect("exists");
    assert_eq!(status.spec.limits, limits(16, 1));
    let pod_limits = next.sandbox_limits("grows").expect("read").expect("exists");
    assert_eq!(
        (pod_limits.memory_bytes, pod_limits.pids),
        (Some(16 * MIB), Some(50))
    );
    fixture.finish().await;
}

async fn resize_requires_running_container() {
    let fixture = Fixture::new().await;
    let (code, _) = fixture.run(&fixture.spec("brief", "true")).await;
    assert_eq!(code, 0);
    let exited = fixture.runtime.resize("brief", &limits(64, 1));
    assert!(
        matches!(exited, Err(ContainerError::NotRunning { .. })),
        "{exited:?}"
    );
    let unknown = fixture.runtime.resize("missing", &limits(64, 1));
    assert!(
        matches!(unknown, Err(ContainerError::NotFound { .. })),
        "{unknown:?}"
    );
    assert_eq!(
        fixture.runtime.sandbox_limits("missing").expect("read"),
        None
    );
    fixture.finish().await;
}
