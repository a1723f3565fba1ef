//! Conformance cases for in-place pod resize. Checks the pod status and the cgroup values that the containers see.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::objects::{
    STRATEGIC, expect_condition, expect_event, expect_fields, items, revision, wait_until, with,
};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "Pod InPlace Resize Container burstable pods - extended 6 containers - various operations performed (including adding limits and requests)",
        various,
    ),
    (
        "Pod InPlace Resize Container burstable pods - extended resize with equivalents",
        equivalents,
    ),
    (
        "Pod InPlace Resize Container guaranteed pods with multiple containers 3 containers - increase cpu & mem on c1, c2, decrease cpu & mem on c3 - net increase",
        |scene| guaranteed(scene, [(25, 40), (27, 42), (19, 34)]),
    ),
    (
        "Pod InPlace Resize Container guaranteed pods with multiple containers 3 containers - increase cpu & mem on c1, decrease cpu & mem on c2, c3 - net decrease",
        |scene| guaranteed(scene, [(25, 40), (17, 32), (19, 34)]),
    ),
    (
        "Pod InPlace Resize Container guaranteed pods with multiple containers 3 containers - increase: CPU (c1,c3), memory (c2, c3) ; decrease: CPU (c2)",
        |scene| guaranteed(scene, [(25, 35), (17, 42), (29, 44)]),
    ),
    (
        "Pod InPlace Resize Container resize pod via the replace endpoint",
        replaced,
    ),
];

const POD: &str = "sized";
/// Script that prints the cgroup version, memory limit, CPU quota and CPU weight, one per line. If the script finds any
/// cgroup2 mount, it assumes that the hierarchy is pure cgroup v2.
const READ_CGROUPS: &str = "cd /sys/fs/cgroup; if busybox mount -t cgroup2 | busybox grep -q /sys/fs/cgroup; then echo 2; cat memory.max cpu.max cpu.weight; \
    else echo 1; cat memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us cpu/cpu.shares; fi";

/// A pair of resource quantities: CPU in millicores, then memory in MiB. Zero means that the quantity is not set.
type Amounts = (u64, u64);

/// A container's requests and limits.
#[derive(Clone, Copy)]
struct Size(Amounts, Amounts);

const NONE: Amounts = (0, 0);

impl Size {
    fn resources(self) -> Value {
        let mut resources = json!({});
        for (side, (cpu, memory)) in [("requests", self.0), ("limits", self.1)] {
            if cpu > 0 {
                resources[side]["cpu"] = format!("{cpu}m").into();
            }
            if memory > 0 {
                resources[side]["memory"] = format!("{memory}Mi").into();
            }
        }
        resources
    }

    /// Checks that the cgroup settings in `output` match these CPU and memory requests and limits. `output` is what the
    /// [`READ_CGROUPS`] script printed in the container.
    fn expect_cgroup_values(self, output: &str) -> Result<()> {
        let lines: Vec<&str> = output.lines().collect();
        let [version, memory, quota, weight] = lines[..] else {
            anyhow::bail!("unexpected cgroup output: {output}");
        };
        let Size((requested, _), (cpu, mebibytes)) = self;

        // The kernel's minimum CPU quota is 1 ms, and the minimum value of `cpu.shares` is 2.
        let quota_us = (cpu > 0).then(|| (cpu * 100).max(1000).to_string());
        let shares = (requested * 1024 / 1000).max(2);
        let cpu_matches = if version == "1" {
            quota == quota_us.as_deref().unwrap_or("-1") && weight == shares.to_string()
        } else {
            // Container runtimes convert cgroup v1 CPU shares to a cgroup v2 CPU weight with one of two formulas.
            // Accept the result of either formula.
            let log = (shares as f64).log2();
            let curved = 10_f64
                .powf((log * log + 125.0 * log) / 612.0 - 7.0 / 34.0)
                .ceil() as u64;
            quota == format!("{} 100000", quota_us.as_deref().unwrap_or("max"))
                && [1 + (shares - 2) * 9999 / 262_142, curved].contains(&weight.parse()?)
        };

        let memory_matches = match mebibytes {
            0 => version == "1" || memory == "max",
            _ => memory == (mebibytes << 20).to_string(),
        };
        ensure!(
            cpu_matches && memory_matches,
            "resources {} do not match cgroup values {lines:?}",
            self.resources()
        );
        Ok(())
    }
}

fn container_name(index: usize) -> String {
    format!("c{}", index + 1)
}

/// Starts the pod that the test resizes, with one container for each entry in `sizes`. The pod's security context meets
/// the restricted Pod Security Standard.
fn start(context: &CaseContext, sizes: &[Size]) -> Result<Value> {
    let container = |(index, size): (usize, &Size)| {
        let security =
            json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
        let fields = json!({"resources": size.resources(), "securityContext": security});
        with(
            context.container(&container_name(index), "sleep 100000"),
            fields,
        )
    };
    let containers: Vec<Value> = sizes.iter().enumerate().map(container).collect();
    let security = json!({"runAsNonRoot": true, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}});
    let pod = context.start(json!({"metadata": {"name": POD}, "spec": {"os": {"name": "linux"}, "restartPolicy": "OnFailure",
        "terminationGracePeriodSeconds": 0, "securityContext": security, "containers": containers}}))?;
    for container in items(&pod["spec"]["containers"]) {
        expect_fields(container, &json!({"resizePolicy": null}))?;
    }
    expect_resources(&pod["spec"]["containers"], sizes)?;
    check_statuses(&pod, sizes)?;
    check_cgroups(context, sizes)?;
    Ok(pod)
}

/// Checks that each entry of `containers` has exactly the requests and limits of the corresponding entry in `sizes`.
/// `containers` is a list of container specs or container statuses.
fn expect_resources(containers: &Value, sizes: &[Size]) -> Result<()> {
    let found: Vec<Value> = items(containers)
        .iter()
        .map(|it| it["resources"].clone())
        .collect();
    let expected: Vec<Value> = sizes.iter().map(|it| it.resources()).collect();
    ensure!(
        found == expected,
        "resources are {}, expected {}",
        json!(found),
        json!(expected)
    );
    Ok(())
}

fn check_cgroups(context: &CaseContext, sizes: &[Size]) -> Result<()> {
    for (index, size) in sizes.iter().enumerate() {
        let container = container_name(index);
        size.expect_cgroup_values(&context.exec(POD, &container, READ_CGROUPS)?)
            .context(container)?;
    }
    Ok(())
}

/// Checks that the pod's container statuses match the expected `sizes`. The `resources` field must have the expected
/// requests and limits, and `allocatedResources` must have the expected requests. Also checks that no container has
/// restarted.
fn check_statuses(pod: &Value, sizes: &[Size]) -> Result<()> {
    let statuses = &pod["status"]["containerStatuses"];
    expect_resources(statuses, sizes)?;
    for status in items(statuses) {
        expect_fields(status, &json!({"restartCount": 0}))?;
        ensure!(
            status["allocatedResources"] == status["resources"]["requests"],
            "{status}"
        );
    }
    Ok(())
}

/// Waits for a resize to be applied. Clients consider a resize complete as soon as the pod's generation is observed and
/// no resize condition is set. The new sizes must therefore be in effect by then, without a container restart.
fn wait_for_resize(context: &CaseContext, changed: &Value, sizes: &[Size]) -> Result<()> {
    expect_resources(&changed["spec"]["containers"], sizes)?;
    let mut watch = context
        .core("Pod")
        .watch(&format!("?resourceVersion={}", revision(changed)?))?;
    let observed = json!({"status": {"observedGeneration": changed["metadata"]["generation"]}});
    loop {
        let pod = expect_event(&mut watch, "MODIFIED", &observed)?;
        let has = |type_: &str| expect_condition(&pod, &json!({"type": type_})).is_ok();
        if !has("PodResizePending") && !has("PodResizeInProgress") {
            expect_condition(&pod, &json!({"type": "Ready", "status": "True"}))?;
            check_statuses(&pod, sizes)?;
            return check_cgroups(context, sizes);
        }
    }
}

fn resize(context: &CaseContext, sizes: &[Size]) -> Result<()> {
    let named = |index| json!({"name": container_name(index)});
    let order: Vec<Value> = (0..sizes.len()).map(named).collect();
    let sized = |(named, size): (&Value, &Size)| {
        with(named.clone(), json!({"resources": size.resources()}))
    };
    let containers: Vec<Value> = order.iter().zip(sizes).map(sized).collect();
    let patch = json!({"spec": {"$setElementOrder/containers": order, "containers": containers}});
    let patched = context
        .core("Pod")
        .patch(&format!("{POD}/resize"), STRATEGIC, &patch)?;
    wait_for_resize(context, &patched, sizes)
}

/// Tests a sequence of in-place pod resizes. Each entry of `steps` lists the requests and limits of all containers. The
/// pod starts with the first entry, and is then resized to each later entry in turn.
fn resize_through(context: &CaseContext, steps: &[&[Size]]) -> Result<()> {
    start(context, steps[0])?;
    for (number, sizes) in steps.iter().enumerate().skip(1) {
        resize(context, sizes).with_context(|| format!("resize {number}"))?;
    }
    context.core("Pod").delete(POD)?;
    context.core("Pod").wait_for_deletion(POD)
}

fn guaranteed(context: &CaseContext, changed: [Amounts; 3]) -> Result<()> {
    let first = [(20, 35), (22, 37), (24, 39)].map(|it| Size(it, it));
    resize_through(context, &[&first, &changed.map(|it| Size(it, it)), &first])
}

fn various(context: &CaseContext) -> Result<()> {
    let first = [(20, 0), (0, 35), (20, 35), (20, 0), (0, 35)].map(|it| Size(it, NONE));
    let second = [
        Size((25, 0), (35, 0)),
        Size((0, 30), (0, 50)),
        Size((20, 30), NONE),
        Size((15, 35), NONE),
        Size((20, 40), NONE),
    ];
    resize_through(context, &[&first, &second])
}

/// Resizes a pod between CPU values that are so small that they produce the same cgroup settings. The pod status must
/// still report the new values after each resize.
fn equivalents(context: &CaseContext) -> Result<()> {
    let first = [Size((2, 0), (10, 0))];
    resize_through(context, &[&first, &[Size((1, 0), (5, 0))], &first])
}

fn replaced(context: &CaseContext) -> Result<()> {
    let pods = context.core("Pod");
    let resize = format!("{POD}/resize");
    expect_fields(
        &start(context, &[Size((20, 35), NONE)])?["metadata"],
        &json!({"generation": 1}),
    )?;
    let larger = Size((25, 40), NONE);
    let pod = pods.update(&resize, &|pod| {
        pod["spec"]["containers"][0]["resources"] = larger.resources()
    })?;
    expect_fields(&pod["metadata"], &json!({"generation": 2}))?;
    wait_for_resize(context, &pod, &[larger])?;
    wait_until("the resize subresource returns the whole pod", &|| {
        let whole = pods.get(POD)?;
        let subresource = pods.dynamic().get(&resize)?;
        ensure!(
            whole == subresource,
            "pod {whole} differs from subresource {subresource}"
        );
        Ok(())
    })
}
