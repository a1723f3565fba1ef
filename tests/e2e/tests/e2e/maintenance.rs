//! Reboots and upgrades machines that run systemd, while a three-member etcd and a Service are under load.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::eventually;
use e2e::isolation::in_private_network;
use e2e::machine::{Rack, package};

const TIMEOUT: Duration = Duration::from_secs(120);
const REBOOT_TIMEOUT: Duration = Duration::from_secs(900);
/// The machines, their addresses and their services. `w` is a witness, and `s2` is also a node.
const MACHINES: [(&str, &str, &str); 5] = [
    ("s1", "192.0.2.11", "trireme-server"),
    ("s2", "192.0.2.12", "trireme"),
    ("w", "192.0.2.13", "trireme-server"),
    ("n1", "192.0.2.21", "trireme-node"),
    ("n2", "192.0.2.22", "trireme-node"),
];
const ETCD_ENDPOINTS: &str = "--endpoints=192.0.2.12:2379,192.0.2.21:2379,192.0.2.22:2379";
const HOOK: &str = "printf '#!/bin/sh\\ntest ! -e /root/fail && echo ran >> /root/hook.log\\n' > /root/hook; chmod +x /root/hook";
/// Prints the readiness of each endpoint of the Service `web`, through the virtual IP.
const GET_ENDPOINTS: [&str; 5] = [
    "get",
    "endpointslices",
    "--selector=kubernetes.io/service-name=web",
    "--output=jsonpath={..conditions.ready}",
    "--request-timeout=2s",
];

const WORKLOADS: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: etcd}
spec:
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: etcd}}
  template:
    metadata: {labels: {app: etcd}}
    spec:
      hostNetwork: true
      containers:
      - name: etcd
        image: trireme.local/hello
        command:
        - /host/etcd
        - --name=$(NODE)
        - --data-dir=/host/etcd-data
        - --listen-peer-urls=http://0.0.0.0:2380
        - --listen-client-urls=http://0.0.0.0:2379
        - --initial-advertise-peer-urls=http://$(IP):2380
        - --advertise-client-urls=http://$(IP):2379
        - --initial-cluster=s2=http://192.0.2.12:2380,n1=http://192.0.2.21:2380,n2=http://192.0.2.22:2380
        env:
        - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
        ports: [{containerPort: 2379}]
        readinessProbe: {httpGet: {path: /health, port: 2379}, periodSeconds: 1, timeoutSeconds: 3}
        securityContext: {runAsUser: 0}
        volumeMounts: [{name: root, mountPath: /host}, {name: lib, mountPath: /lib}, {name: lib64, mountPath: /lib64}]
      volumes:
      - {name: root, hostPath: {path: /root}}
      - {name: lib, hostPath: {path: /usr/lib}}
      - {name: lib64, hostPath: {path: /usr/lib64}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: etcd}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: etcd}}}
";

struct Site {
    rack: Rack,
    kubectl: e2e::Kubectl,
}

#[test]
#[ignore = "installs the package on test machines and reboots them, which takes minutes"]
fn all_machines_reboot_without_a_failed_request_or_a_lost_write() -> Result<()> {
    let scratch = tempfile::tempdir_in(e2e::test_directory())?;
    let package = package(scratch.path())?;
    let etcd = trireme_testing::peers().join("etcd-3.4/etcd");
    in_private_network(|| {
        let mut rack = Rack::new()?;
        for (name, address, _) in MACHINES {
            rack.add(name, address, &[&package, &etcd])?;
        }
        let kubectl =
            e2e::Kubectl::new("1.37", &scratch.path().join("kubeconfig"), scratch.path())?;
        let mut site = Site { rack, kubectl };
        let steps = [
            Site::install,
            Site::check_dry_run,
            Site::check_failed_hook,
            Site::check_reboot_under_load,
            Site::check_window,
            Site::check_upgrade,
        ];
        let result = steps.iter().try_for_each(|step| step(&mut site));
        result.with_context(|| site.rack.journals())
    })
}

impl Site {
    fn kubectl(&self, arguments: &str) -> Result<String> {
        self.kubectl.ok(&arguments.split(' ').collect::<Vec<_>>())
    }

    fn install(&mut self) -> Result<()> {
        for (name, address, service) in MACHINES {
            let (role, token) = match name {
                "s1" => ("bootstrap: true", String::new()),
                "s2" => (
                    "server: {join: [192.0.2.11]}",
                    self.rack.run("s1", "trireme token create --for server")?,
                ),
                "w" => (
                    "witness: true\njoin: [192.0.2.11]",
                    self.rack.run("s1", "trireme token create --for witness")?,
                ),
                _ => (
                    "join: [192.0.2.11]",
                    self.rack.run("s1", "trireme token create")?,
                ),
            };
            let token = token
                .split_whitespace()
                .find(|word| word.starts_with("tr1."));
            let token = token
                .map(|token| format!("token: {token}"))
                .unwrap_or_default();
            let config = format!(
                "{role}\n{token}\naddress: {address}\nvirtual-ip: 192.0.2.10\nzone: {name}\nreboot-hook: /root/hook\n\
                 disable: [ingress-gateway, egress-gateway]"
            );
            let script = format!(
                "apt-get install -y ./trireme_*.deb; {HOOK}; echo '{config}' > /etc/trireme/config.yaml; systemctl enable --now {service}"
            );
            self.rack.run(name, &script)?;
        }
        std::fs::write(
            self.kubectl.kubeconfig(),
            self.rack
                .run("s1", "cat /var/lib/trireme/server/kubeconfig")?,
        )?;

        self.wait_until_healthy()?;
        self.kubectl.apply(WORKLOADS)?;
        self.kubectl("create deployment web --image=trireme.local/hello --replicas=2")?;
        self.kubectl("expose deployment web --port=8080")?;
        self.kubectl("rollout status deployment/web --timeout=120s")?;
        self.kubectl("rollout status statefulset/etcd --timeout=120s")
            .map(drop)
    }

    fn wait_until_healthy(&mut self) -> Result<()> {
        let status = || self.rack.run("s1", "trireme status --fail-if-unhealthy");
        eventually("the cluster is healthy", TIMEOUT, status).map(drop)
    }

    /// Waits until `trireme reboot --status` prints `text`. Returns the machines that have rebooted meanwhile.
    fn wait_for_status(&mut self, text: &str) -> Result<Vec<String>> {
        let deadline = Instant::now() + REBOOT_TIMEOUT;
        let mut rebooted = Vec::new();
        loop {
            rebooted.extend(self.rack.finish_reboots()?);
            // A command inside a machine would keep it from shutting down.
            let mut command = Command::new(e2e::cluster::trireme()?);
            command
                .args(["reboot", "--status", "--kubeconfig"])
                .arg(self.kubectl.kubeconfig());
            let status = String::from_utf8(command.output()?.stdout)?;
            if status.contains(text) {
                return Ok(rebooted);
            }
            ensure!(
                Instant::now() < deadline && !status.contains("stopped at"),
                "{status}"
            );
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    fn check_dry_run(&mut self) -> Result<()> {
        self.kubectl("run bare --image=trireme.local/hello --port=8080 --expose")?;
        self.kubectl("wait pod/bare --for=condition=Ready --timeout=60s")?;
        let output = self
            .rack
            .run("s1", "! trireme reboot --all --dry-run 2>&1")?;
        for expected in [
            "server/s2+node/s2",
            "pod default/bare has no controller",
            "Service default/bare would lose all",
        ] {
            ensure!(output.contains(expected), "{output}");
        }
        self.kubectl("delete pod/bare service/bare")?;

        // Access to a node's API is no permission to reboot it.
        self.kubectl("create clusterrole proxy --verb=* --resource=nodes/proxy")?;
        self.kubectl("create clusterrolebinding proxy --clusterrole=proxy --user=eve")?;
        let order = "/api/v1/nodes/n1/proxy/maintenance/order/hook/1/boot";
        let error =
            self.kubectl
                .fails(&["create", "--as=eve", "--raw", order, "--filename=/dev/null"])?;
        ensure!(error.contains("use `trireme reboot`"), "{error}");
        Ok(())
    }

    fn check_failed_hook(&mut self) -> Result<()> {
        self.rack.run("n1", "touch /root/fail")?;
        let output = self.rack.run("s1", "! trireme reboot n1 n2 2>&1")?;
        ensure!(
            output.contains("stopped at node/n1: /root/hook failed"),
            "{output}"
        );
        self.rack.run(
            "s1",
            "! trireme status --fail-if-unhealthy; trireme reboot --cancel",
        )?;
        let typo = "rm /root/fail; echo 'misspelled: 1' > /etc/trireme/config.yaml.d/typo.yaml";
        self.rack.run("n1", typo)?;
        let reboot = "trireme reboot n1 2>&1 | grep 'would not start again.*misspelled'; trireme reboot --cancel";
        self.rack.run("s1", reboot)?;
        self.rack.run(
            "n1",
            "rm /etc/trireme/config.yaml.d/typo.yaml /root/hook.log",
        )?;
        ensure!(
            self.rack.finish_reboots()?.is_empty()
                && !self.kubectl("get nodes")?.contains("SchedulingDisabled")
        );
        self.kubectl("rollout status statefulset/etcd --timeout=120s")
            .map(drop)
    }

    /// The command runs on a machine that is rebooted, so the plan must outlast it.
    fn check_reboot_under_load(&mut self) -> Result<()> {
        let is_over = AtomicBool::new(false);
        let kubectl = self.kubectl.clone();
        let (mut rebooted, written) = std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_to_etcd(&is_over));
            let watcher = scope.spawn(|| watch_endpoints(&kubectl, &is_over));
            let start =
                "systemd-run trireme reboot --all --settle-seconds 2 --max-parallel-nodes 2";
            let rebooted = self
                .rack
                .run("s1", start)
                .and_then(|_| self.wait_for_status("has finished: 5 of 5"));
            is_over.store(true, Ordering::SeqCst);
            watcher.join().ok().context("the watcher panicked")??;
            anyhow::Ok((
                rebooted?,
                writer.join().ok().context("the writer panicked")??,
            ))
        })?;

        println!("rebooted {rebooted:?} during {written} writes");
        rebooted.sort();
        ensure!(rebooted == ["n1", "n2", "s1", "s2", "w"], "{rebooted:?}");
        for (name, ..) in MACHINES {
            ensure!(
                self.rack.run(name, "cat /root/hook.log")? == "ran\n",
                "the hook of {name} did not run once"
            );
        }
        let keys = etcdctl(&["get", "--prefix", "--keys-only", "key-"])?;
        let keys: BTreeSet<&str> = keys.split_whitespace().collect();
        ensure!(
            written > 0 && keys.len() == written,
            "etcd has {} of {written} keys",
            keys.len()
        );
        ensure!(!self.kubectl("get nodes")?.contains("SchedulingDisabled"));
        self.wait_until_healthy()
    }

    fn check_window(&mut self) -> Result<()> {
        self.rack.run("n2", "touch /run/reboot-required")?;
        let window = "$(date -u -d '-1 hour' +%H:%M)-$(date -u -d '+1 hour' +%H:%M)";
        self.rack.run(
            "s1",
            &format!("trireme reboot --window {window} --settle-seconds 2"),
        )?;
        let rebooted = self.wait_for_status("has finished: 1 of 1")?;
        ensure!(rebooted == ["n2"], "{rebooted:?}");
        self.rack.run("s1", "trireme reboot --no-window").map(drop)
    }

    fn check_upgrade(&mut self) -> Result<()> {
        for (name, ..) in MACHINES {
            self.rack.run(
                name,
                "TRIREME_DEFER_RESTART=1 apt-get install -y --reinstall ./trireme_*.deb",
            )?;
        }
        let output = self.rack.run("s1", "trireme upgrade --settle-seconds 1")?;
        ensure!(
            output.contains("[3/6] server/w") && output.contains("All machines"),
            "{output}"
        );
        let again = self.rack.run("s1", "trireme upgrade --dry-run")?;
        ensure!(again.starts_with("All machines"), "{again}");
        // The objects of a cluster that has only run this release are all listed, and all valid.
        ensure!(again.trim_end().ends_with(": no findings."), "{again}");
        ensure!(
            !again.contains("Checked 0 ") && !again.contains("Not served"),
            "{again}"
        );
        Ok(())
    }
}

fn etcdctl(arguments: &[&str]) -> Result<String> {
    let program = trireme_testing::peers().join("etcd-3.4/etcdctl");
    let output = Command::new(program)
        .args([ETCD_ENDPOINTS, "--command-timeout=2s"])
        .args(arguments)
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Writes keys until `is_over`, and returns their number. A write may be repeated for as long as etcd's election takes.
fn write_to_etcd(is_over: &AtomicBool) -> Result<usize> {
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

    let mut written = 0;
    while !is_over.load(Ordering::SeqCst) {
        eventually("etcd accepts a write", REQUEST_TIMEOUT, || {
            etcdctl(&["put", &format!("key-{written}"), "value"])
        })?;
        written += 1;
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(written)
}

/// Fails if the Service has no ready endpoint, or if the API is unreachable at the virtual IP.
fn watch_endpoints(kubectl: &e2e::Kubectl, is_over: &AtomicBool) -> Result<()> {
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

    while !is_over.load(Ordering::SeqCst) {
        let (ready, _) = eventually("the API responds", REQUEST_TIMEOUT, || {
            kubectl.ok(&GET_ENDPOINTS)
        })?;
        if !ready.contains("true") {
            bail!("the Service has no ready endpoint: {ready}");
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}
