//! The fixture for tests that need a distribution kernel. It runs a Trireme server, an image registry, and a QEMU
//! virtual machine that is the cluster's only node. It also provides kubectl helpers for pods on that node.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use e2e::{Kubectl, eventually};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::kernel::machine::{ADDRESS, GATEWAY, Guest, Machine, TIMEOUT};
use crate::kernel::server::{EGRESS, MESH, Server};

pub const DATA: &str = "/var/lib/trireme/node";

pub struct Fixture {
    pub machine: Machine,
    pub kubectl: Kubectl,
    pub server: Server,
    /// The script that prepares the guest and starts the node agent.
    boot_script: String,
    // The fixture's temporary directory. This field is declared last, so that the directory is removed only after the
    // server and the virtual machine that store files in it are dropped.
    pub scratch: TempDir,
}

impl Fixture {
    pub fn up(downloads: &Path, guest: &Guest) -> Result<Fixture> {
        let scratch = tempfile::Builder::new()
            .prefix("trireme-e2e-")
            .tempdir_in(e2e::test_directory())?;
        let machine = Machine::boot(downloads, scratch.path(), guest)?;

        let server = Server::start(GATEWAY, scratch.path())?;
        let boot_script = format!(
            "{}\n{}\ntrireme node {} --address {ADDRESS} {} > /node.log 2>&1 &",
            guest.setup_script,
            server.mirror_script(),
            server.node_flags(),
            guest.node_flags
        );
        machine.run(&boot_script)?;

        let fixture = Fixture {
            kubectl: server.kubectl.clone(),
            machine,
            server,
            boot_script,
            scratch,
        };
        let ready = fixture.wait(&["--for=create", "node/guest"]);
        let ready = ready.and_then(
            |()| match guest.node_flags.contains("--disable-pod-network") {
                true => Ok(()),
                false => fixture.wait(&["--for=condition=Ready", "node/guest"]),
            },
        );
        ready.with_context(|| fixture.diagnostics())?;
        println!("the node runs Linux {}", fixture.machine.run("uname -r")?);
        Ok(fixture)
    }

    /// Reboots the node, and waits until its agent has reported the new boot.
    pub fn reboot(&self) -> Result<()> {
        self.machine.reboot()?;
        self.machine.run(&self.boot_script)?;
        let boot = self.machine.run("cat /proc/sys/kernel/random/boot_id")?;
        let is_reported = format!("--for=jsonpath={{.status.nodeInfo.bootID}}={boot}");
        self.wait(&[&is_reported, "node/guest"])
    }

    /// Runs `kubectl wait` with the given arguments. That command uses a watch, whereas polling would take CPU time
    /// away from the QEMU virtual machine.
    pub fn wait(&self, expected: &[&str]) -> Result<()> {
        let limit = format!("--timeout={}s", TIMEOUT.as_secs());
        self.kubectl
            .ok(&[&["wait", &limit], expected].concat())
            .map(drop)
    }

    /// Creates a pod with the given pod spec, after filling in defaults. If the spec has no containers, one is added. A
    /// container without a command gets a command that only sleeps.
    pub fn create(&self, name: &str, mut spec: Value) -> Result<()> {
        if spec["containers"].is_null() {
            spec["containers"] = json!([{}]);
        }
        for container in spec["containers"]
            .as_array_mut()
            .context("spec.containers is not a list")?
        {
            let fields = container
                .as_object_mut()
                .context("container is not an object")?;
            fields.entry("name").or_insert("main".into());
            fields.entry("command").or_insert(json!(["sleep", "9999"]));
            fields.insert("image".to_owned(), self.server.image.as_str().into());
        }
        if spec["restartPolicy"].is_null() {
            spec["restartPolicy"] = "Never".into();
        }
        spec["terminationGracePeriodSeconds"] = 1.into();
        self.apply(
            &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}),
        )
    }

    pub fn apply(&self, object: &Value) -> Result<()> {
        self.kubectl.apply(&object.to_string()).map(drop)
    }

    /// Creates a PersistentVolume from `spec` and a claim bound to it, both named `name`.
    pub fn claim(&self, name: &str, mut spec: Value) -> Result<()> {
        if spec["volumeMode"].is_null() {
            spec["volumeMode"] = "Filesystem".into();
        }
        spec["capacity"] = json!({"storage": "1Gi"});
        spec["accessModes"] = json!(["ReadWriteMany"]);
        self.apply(&json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}))?;
        self.apply(
            &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"volumeName": name, "volumeMode": spec["volumeMode"], "storageClassName": "", "accessModes": ["ReadWriteMany"],
                "resources": {"requests": {"storage": "1Gi"}}}}),
        )
    }

    /// Creates a pod and waits until it is ready.
    pub fn start(&self, name: &str, spec: Value) -> Result<()> {
        self.create(name, spec)?;
        self.wait_until_ready(name)
    }

    pub fn wait_until_ready(&self, name: &str) -> Result<()> {
        self.wait(&["--for=condition=Ready", "pod", name])
    }

    pub fn field(&self, pod: &str, path: &str) -> Result<String> {
        self.kubectl
            .ok(&["get", "pod", pod, "-o", &format!("jsonpath={{{path}}}")])
    }

    /// Waits until the pod's first container fails with `CreateContainerError` and a message that contains `expected`.
    pub fn expect_create_error(&self, pod: &str, expected: &str) -> Result<()> {
        let waiting = ".status.containerStatuses[0].state.waiting";
        self.wait(&[
            &format!("--for=jsonpath={{{waiting}.reason}}=CreateContainerError"),
            "pod",
            pod,
        ])?;
        let message = self.field(pod, &format!("{waiting}.message"))?;
        println!("{pod}: {message}");
        ensure!(message.contains(expected), "{pod}: {message}");
        Ok(())
    }

    /// Runs a shell script in a container with `kubectl exec`, and returns its output. `target` is `POD/CONTAINER`, or
    /// just `POD` for the container `main`.
    pub fn exec(&self, target: &str, script: &str) -> Result<String> {
        let (pod, container) = target.split_once('/').unwrap_or((target, "main"));
        let output_text = self
            .kubectl
            .ok(&["exec", pod, "-c", container, "--", "sh", "-ec", script])?;
        Ok(output_text.replace('\0', "\n").trim().to_owned())
    }

    pub fn expect_output(&self, target: &str, script: &str, expected: &str) -> Result<()> {
        let output_text = self.exec(target, script)?;
        ensure!(
            output_text == expected,
            "in {target}, {script} printed {output_text:?}, expected {expected:?}"
        );
        Ok(())
    }

    /// Checks that the script fails in the container with output that contains `expected`.
    pub fn expect_failure(&self, target: &str, script: &str, expected: &str) -> Result<()> {
        let output_text = self.exec(target, &format!("if ({script}) 2>&1; then exit 1; fi"))?;
        ensure!(
            output_text.contains(expected),
            "in {target}, {script} printed {output_text:?}"
        );
        Ok(())
    }

    /// Checks that the container's main process and an `exec` process both have this AppArmor profile or SELinux label.
    pub fn expect_confinement(&self, target: &str, label: &str) -> Result<()> {
        let script = "cat /proc/1/attr/current /proc/self/attr/current";
        self.expect_output(target, script, &format!("{label}\n{label}"))?;
        println!("{target}: {label}");
        Ok(())
    }

    /// Checks that the egress gateway becomes ready with an AppArmor profile or SELinux label that starts with `label`.
    pub fn check_gateway(&self, label: &str) -> Result<()> {
        self.kubectl.ok(&["scale", MESH, EGRESS, "--replicas=1"])?;
        self.wait(&[MESH, EGRESS, "--for=jsonpath={.status.readyReplicas}=1"])?;
        let found = self
            .machine
            .run("cat /proc/$(pidof trireme-proxy)/attr/current")?;
        ensure!(
            found.starts_with(label),
            "the gateway has unexpected profile or label {found}"
        );
        self.kubectl
            .ok(&["scale", MESH, EGRESS, "--replicas=0"])
            .map(drop)
    }

    pub fn delete(&self, pods: &[&str]) -> Result<()> {
        let limit = format!("--timeout={}s", TIMEOUT.as_secs());
        self.kubectl
            .ok(&[&["delete", "pod", &limit], pods].concat())
            .map(drop)
    }

    /// Deletes all pods and checks that none of their mounts or cgroups remain.
    pub fn clear(&self) -> Result<()> {
        self.delete(&["--all"])?;
        eventually("all pod resources are cleaned up", TIMEOUT, || {
            let remaining = self.machine.run(&format!(
                "grep {DATA}/ /proc/mounts || true; find /sys/fs/cgroup -type d -name 'pod*-*'; ls {DATA}/pods"
            ))?;
            ensure!(remaining.is_empty(), "{remaining}");
            Ok(())
        })?;
        Ok(())
    }

    /// Returns pods, warning events and node logs, for failure messages.
    pub fn diagnostics(&self) -> String {
        let warnings = ["get", "events", "--field-selector=type=Warning"];
        let all = [
            self.kubectl.ok(&["get", "pods"]),
            self.kubectl.ok(&warnings),
            self.machine
                .run("tail -n 30 /node.log; dmesg | grep -v -e IPv6 -e SELinux: | tail -n 20"),
        ];
        let outputs = all
            .map(|it| it.unwrap_or_else(|error| format!("{error:#}\n{}", self.machine.console())));
        outputs.join("\n")
    }
}
