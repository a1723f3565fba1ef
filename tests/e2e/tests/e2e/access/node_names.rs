//! A machine can prove only its own name.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::{Cluster, Kubectl, eventually};
use nix::sys::signal::Signal;
use trireme_client::v1::{JoinRequest, join_request};
use trireme_client::{JoinToken, tcp_dialer};

use super::probe::{Port, Probe, Secret};
use super::{TIMEOUT, command, expect_error, shell};

struct Fixture {
    cluster: Cluster,
    kubectl: Kubectl,
}

impl Fixture {
    /// Starts a server, and a node with a pod.
    fn new() -> Result<Fixture> {
        let cluster = Cluster::up(&["--servers", "1", "--nodes", "1", "--no-sample"])?;
        let kubectl = cluster.kubectl("1.37")?;
        kubectl.ok(&["run", "app", "--image=trireme.local/hello"])?;
        kubectl.ok(&["wait", "pod/app", "--for=condition=Ready", "--timeout=60s"])?;
        Ok(Fixture { cluster, kubectl })
    }

    fn address(&self, machine: &str) -> Result<String> {
        let machine = self.cluster.machine(machine)?;
        Ok(machine["address"]
            .as_str()
            .context("no address")?
            .to_owned())
    }

    /// Requests a node certificate with a node token, and returns it.
    fn join(&self, name: &str, addresses: &[&str]) -> Result<String> {
        let token: JoinToken = command(&self.cluster.data(), &["token", "create"])?.parse()?;
        let request = JoinRequest {
            role: join_request::Role::Node.into(),
            name: name.to_owned(),
            addresses: addresses
                .iter()
                .map(|address| (*address).to_owned())
                .collect(),
            certificate_request_pem: trireme_identity::certificate_request()?.1,
            ..JoinRequest::default()
        };
        let servers = vec![format!("{}:6443", self.address("server-1")?)];
        let runtime = tokio::runtime::Runtime::new()?;
        let reply =
            runtime.block_on(trireme_client::join(servers, &token, request, tcp_dialer()))?;
        Ok(reply.certificate_pem)
    }

    /// Returns true if OpenSSL accepts a certificate for a server at `host`.
    fn is_valid_for(&self, certificate_pem: &str, host: &str) -> Result<bool> {
        std::fs::write(self.cluster.scratch().join("tested.pem"), certificate_pem)?;
        let flag = match host.parse::<IpAddr>() {
            Ok(_) => "-verify_ip",
            Err(_) => "-verify_hostname",
        };
        let script = format!(
            "openssl verify -CAfile server-1/tls/ca.pem -purpose sslserver {flag} {host} ../tested.pem"
        );
        Ok(shell(&self.cluster.data(), &script).is_ok())
    }

    fn node_certificate(&self) -> Result<String> {
        Ok(std::fs::read_to_string(
            self.cluster.data().join("node-1/tls/node.pem"),
        )?)
    }

    fn wait_for_log(&self, text: &str) -> Result<()> {
        eventually(text, TIMEOUT, || {
            let log = std::fs::read_to_string(self.cluster.log_file("node-1"))?;
            ensure!(log.contains(text), "{log}");
            Ok(())
        })?;
        Ok(())
    }
}

/// Returns the number of processes in the cgroups of a pod.
fn processes_of(uid: &str) -> Result<usize> {
    let is_in_pod = |process: &Path| {
        std::fs::read_to_string(process.join("cgroup")).is_ok_and(|cgroups| cgroups.contains(uid))
    };
    let all = std::fs::read_dir("/proc")?.flatten();
    Ok(all.filter(|process| is_in_pod(&process.path())).count())
}

#[test]
fn node_token_yields_neither_the_api_servers_name_nor_another_nodes() -> Result<()> {
    let fixture = Fixture::new()?;
    let server = fixture.address("server-1")?;
    let honest = fixture.join("honest", &["192.0.2.7"])?;
    ensure!(
        fixture.is_valid_for(&honest, "192.0.2.7")? && fixture.is_valid_for(&honest, "honest")?
    );

    for host in [
        "kubernetes.default.svc",
        "kubernetes",
        "localhost",
        "server-1",
        "10.43.0.1",
        &server,
    ] {
        let by_name = fixture.join(host, &[])?;
        ensure!(!fixture.is_valid_for(&by_name, host)?, "{host}");
        let by_address = fixture.join("other", &[host, "*.default.svc"]);
        ensure!(
            !by_address.is_ok_and(|pem| fixture.is_valid_for(&pem, host).unwrap_or(true)),
            "{host}"
        );
    }

    // Not even at the node's own address, while the node is down.
    let node = fixture.address("node-1")?;
    fixture.cluster.stop_machine("node-1", Signal::SIGKILL)?;
    expect_error(
        fixture.join("node-1", &[&node]),
        "does not have its password",
    )?;
    fixture.kubectl.ok(&["delete", "node", "node-1"])?;
    fixture.join("node-1", &[&node])?;
    fixture.cluster.down()
}

#[test]
fn deleted_node_returns_only_with_a_valid_token() -> Result<()> {
    let fixture = Fixture::new()?;
    let kubectl = &fixture.kubectl;
    let original = fixture.node_certificate()?;
    kubectl.ok(&["delete", "node", "node-1"])?;
    eventually("the node joins again", TIMEOUT, || {
        ensure!(fixture.node_certificate()? != original);
        kubectl.ok(&[
            "wait",
            "node/node-1",
            "--for=condition=Ready",
            "--timeout=1s",
        ])
    })?;

    kubectl.ok(&["run", "second", "--image=trireme.local/hello"])?;
    kubectl.ok(&[
        "wait",
        "pod/second",
        "--for=condition=Ready",
        "--timeout=60s",
    ])?;
    let uid = kubectl.ok(&["get", "pod/second", "-o=jsonpath={.metadata.uid}"])?;
    ensure!(processes_of(&uid)? > 0);

    let revoked = fixture.node_certificate()?;
    command(
        &fixture.cluster.data(),
        &["credentials", "revoke", "--node", "node-1"],
    )?;
    fixture.wait_for_log("stopping its containers")?;
    eventually("the pod has stopped", TIMEOUT, || {
        ensure!(processes_of(&uid)? == 0);
        Ok(())
    })?;
    ensure!(fixture.node_certificate()? == revoked);
    kubectl.fails(&["get", "node", "node-1"])?;
    fixture.cluster.down()
}

#[test]
fn node_that_missed_a_rotation_is_named_and_drops_the_previous_ca() -> Result<()> {
    let fixture = Fixture::new()?;
    let server = fixture.cluster.data().join("server-1");
    let old_admin = Probe {
        secret: Secret::of_files(&server.join("tls"), "admin")?,
        port: Port::Kubelet,
        address: (fixture.address("node-1")?.parse::<IpAddr>()?, 10250).into(),
    };
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(old_admin.try_once())?;

    let arguments = fixture.cluster.stop_machine("node-1", Signal::SIGKILL)?;
    command(&server, &["certificates", "rotate"])?;
    expect_error(
        command(&server, &["certificates", "rotate", "--finish"]),
        "next keys: node-1",
    )?;
    command(&server, &["certificates", "rotate", "--finish", "--now"])?;
    fixture
        .cluster
        .start_machine("node-1", &trireme()?, &arguments)?;
    fixture.wait_for_log("failed to join again")?;
    ensure!(runtime.block_on(old_admin.try_once()).is_err());

    std::fs::write(
        server.join("token"),
        command(&server, &["token", "create"])?,
    )?;
    let kubectl = Kubectl::new(
        "1.37",
        &server.join("kubeconfig"),
        fixture.cluster.scratch(),
    )?;
    eventually("the node is back", TIMEOUT, || {
        kubectl.ok(&[
            "wait",
            "node/node-1",
            "--for=condition=Ready",
            "--timeout=1s",
        ])
    })?;
    fixture.cluster.down()
}

#[test]
fn node_that_missed_two_rotations_returns_with_a_new_token() -> Result<()> {
    let fixture = Fixture::new()?;
    let server = fixture.cluster.data().join("server-1");
    let arguments = fixture.cluster.stop_machine("node-1", Signal::SIGKILL)?;
    for _ in 0..2 {
        command(&server, &["certificates", "rotate"])?;
        command(&server, &["certificates", "rotate", "--finish", "--now"])?;
    }

    std::fs::write(
        server.join("token"),
        command(&server, &["token", "create"])?,
    )?;
    fixture
        .cluster
        .start_machine("node-1", &trireme()?, &arguments)?;
    let kubectl = Kubectl::new(
        "1.37",
        &server.join("kubeconfig"),
        fixture.cluster.scratch(),
    )?;
    eventually("the node is back", TIMEOUT * 2, || {
        kubectl.ok(&[
            "wait",
            "node/node-1",
            "--for=condition=Ready",
            "--timeout=1s",
        ])
    })?;
    fixture.cluster.down()
}

#[test]
fn node_returns_at_a_new_address_with_its_pods() -> Result<()> {
    let fixture = Fixture::new()?;
    let kubectl = &fixture.kubectl;
    let container = [
        "get",
        "pod/app",
        "-o=jsonpath={.status.containerStatuses[0].containerID}",
    ];
    let original = kubectl.ok(&container)?;
    let old = fixture.address("node-1")?;
    let new = format!("{}.222", old.rsplit_once('.').context("not IPv4")?.0);

    let mut arguments = fixture.cluster.stop_machine("node-1", Signal::SIGTERM)?;
    let namespace = fixture.cluster.machine("node-1")?["namespace"].clone();
    let script = format!(
        "nsenter --net={namespace} sh -ec 'link=$(ip -o -4 address show to {old} | cut -d \" \" -f 2)
        default=$(ip route show default); ip address del {old}/24 dev $link; ip address add {new}/24 dev $link
        ip route replace $default'"
    );
    shell(fixture.cluster.scratch(), &script)?;
    for argument in arguments.iter_mut().filter(|argument| **argument == old) {
        argument.clone_from(&new);
    }
    fixture
        .cluster
        .start_machine("node-1", &trireme()?, &arguments)?;

    eventually("the node is reachable at its new address", TIMEOUT, || {
        ensure!(fixture.is_valid_for(&fixture.node_certificate()?, &new)?);
        ensure!(kubectl.ok(&["get", "pod/app", "-o=jsonpath={.status.hostIP}"])? == new);
        kubectl.ok(&["logs", "app"])
    })?;
    ensure!(
        kubectl.ok(&container)? == original,
        "the container was restarted"
    );
    fixture.cluster.down()
}
