//! The static CPU and memory policies, as the kernel reports them to a container.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::lab::{Lab, NODE, wait_for, wait_for_text};

fn guaranteed(lab: &Lab, name: &str, cpus: usize) -> Value {
    let mut pod = lab.pod(name);
    pod["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": cpus, "memory": "64Mi"}});
    pod
}

fn allowed_cpus(lab: &Lab, pod: &str) -> Result<String> {
    lab.exec(
        pod,
        "busybox grep Cpus_allowed_list /proc/1/status | cut -f 2",
    )
}

#[test]
fn a_guaranteed_pod_has_its_cpu_until_it_is_deleted() -> Result<()> {
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online")?;
    let Some(Ok(last)) = online.trim().strip_prefix("0-").map(str::parse::<usize>) else {
        trireme_skip::skip("the test needs at least two consecutive CPUs");
        return Ok(());
    };
    let reserved = if last == 1 {
        "1".to_owned()
    } else {
        format!("1-{last}")
    };

    Lab::run("1", |lab| {
        // The gateways request CPU time, which would leave less than one CPU.
        lab.kubectl(&format!("drain {NODE} --force --ignore-daemonsets --delete-emptydir-data --disable-eviction --grace-period=1"))?;
        lab.start(&lab.pod("shared"))?;
        let flags = [
            "--cpu-manager-policy=static",
            &format!("--reserved-cpus={reserved}"),
            "--memory-manager-policy=Static",
            "--system-reserved=memory=100Mi",
            "--reserved-memory=0:memory=200Mi",
            "--topology-manager-policy=single-numa-node",
        ];
        lab.restart_agent(NODE, &flags)?;
        lab.start(&guaranteed(lab, "exclusive", 1))?;
        ensure!(allowed_cpus(lab, "exclusive")? == "0");
        ensure!(allowed_cpus(lab, "shared")? == reserved);
        let quota = lab.exec(
            "exclusive",
            "cd /sys/fs/cgroup; cat cpu.max || cat cpu/cpu.cfs_quota_us",
        )?;
        ensure!(quota == "-1" || quota.starts_with("max"), "{quota}");

        lab.restart_agent(NODE, &[])?;
        lab.start(&lab.pod("later"))?;
        ensure!(allowed_cpus(lab, "exclusive")? == "0");
        ensure!(allowed_cpus(lab, "later")? == reserved);

        let smaller = json!({"spec": {"containers": [{"name": "app", "resources": {"limits": {"cpu": "500m"}, "requests": {"cpu": "500m"}}}]}});
        lab.kubectl(&format!(
            "patch pod exclusive --subresource resize -p {smaller}"
        ))?;
        wait_for_text("Infeasible", || {
            lab.field("exclusive", ".status.conditions[*].reason")
        })?;

        lab.kubectl("delete pod exclusive")?;
        wait_for("the return of the CPU", || {
            ensure!(allowed_cpus(lab, "shared")? == online.trim());
            Ok(())
        })
    })
}
