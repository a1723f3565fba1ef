//! Certificate renewal and join tokens, with certificates that expire within seconds.

mod identity;
mod workloads;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::{Cluster, Kubectl, eventually};
use nix::sys::signal::Signal;
use trireme_identity::Validity;

/// Certificate lifetime in seconds. Renewal starts after two thirds of the lifetime. The last third is the time
/// available to complete the renewal on a loaded host.
const CERTIFICATE_TTL_SECONDS: &str = "24";
const TIMEOUT: Duration = Duration::from_secs(60);

fn read_validity(certificate: &Path) -> Result<Validity> {
    let pem = std::fs::read_to_string(certificate);
    Ok(Validity::of(
        &pem.with_context(|| certificate.display().to_string())?,
    )?)
}

/// Waits until a certificate has expired.
fn wait_for_expiry(description: &str, validity: Validity) -> Result<()> {
    eventually(description, TIMEOUT, || {
        ensure!(validity.is_expired(SystemTime::now()), "{validity:?}");
        Ok(())
    })?;
    Ok(())
}

fn run(arguments: &[&str]) -> Result<(bool, String)> {
    let output = Command::new(trireme()?).args(arguments).output()?;
    let output_text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8(output_text)?))
}

/// Checks two properties of join tokens. A token for nodes cannot be used to join the cluster as a server, which would
/// expose the servers' keys. A revoked token is rejected.
#[test]
fn join_tokens_are_scoped_and_revocable() -> Result<()> {
    let cluster = Cluster::up(&["--servers", "1", "--nodes", "0"])?;
    let data = cluster.data();
    let data = data.to_str().context("path is not valid UTF-8")?;
    let (created, token) = run(&["token", "create", "--data", data])?;
    ensure!(created, "{token}");

    let address = cluster.machine("server-1")?["address"].clone();
    let join = format!(
        "{}:6443",
        address.as_str().context("machine has no address")?
    );
    let directory = cluster.scratch().join("other");
    let directory = directory.to_str().context("path is not valid UTF-8")?;
    let server = || {
        let identity = [
            "--name",
            "other",
            "--address",
            "127.0.0.1",
            "--data",
            directory,
        ];
        let args = ["server", "--join", &join, "--token", token.trim()];
        run(&[&args[..], &identity].concat())
    };

    let (joined, output_text) = server()?;
    ensure!(
        !joined && output_text.contains("is valid only for nodes"),
        "{output_text}"
    );

    let (_, listed) = run(&["token", "list", "--data", data])?;
    let name = listed
        .lines()
        .find(|line| line.contains(" nodes ") && !line.contains("servers"));
    let name = name.and_then(|line| line.split_whitespace().next());
    let name = name.with_context(|| listed.clone())?;
    let (revoked, output_text) = run(&["token", "revoke", name, "--data", data])?;
    ensure!(revoked, "{output_text}");

    let (joined, output_text) = server()?;
    ensure!(
        !joined && output_text.contains("was revoked or belongs to another cluster"),
        "{output_text}"
    );
    cluster.down()
}

#[test]
fn certificates_renew_and_offline_node_rejoins() -> Result<()> {
    let environment = [("TRIREME_CERTIFICATE_SECONDS", CERTIFICATE_TTL_SECONDS)];
    let cluster = Cluster::up_with(&["--servers", "3", "--nodes", "1"], &environment)?;
    let data = cluster.data();
    let old = cluster.scratch().join("old");
    std::fs::copy(data.join("kubeconfig"), &old)?;
    let files = [
        "server-1/tls/server.pem",
        "server-2/tls/peer.pem",
        "node-1/tls/node.pem",
    ];
    let initial_validities = files.map(|file| data.join(file));
    let initial_validities = initial_validities
        .iter()
        .map(|file| read_validity(file))
        .collect::<Result<Vec<_>>>()?;
    // A new node cannot join under the name of a live node.
    let gateway = cluster.state()?["gateway"].clone();
    let token = data.join("server-1/token");
    let server = cluster.machine("server-1")?["address"].clone();
    let directory = cluster.scratch().join("namesake");
    let text = |path: &Path| {
        path.to_str()
            .map(str::to_owned)
            .context("path is not valid UTF-8")
    };
    let (joined, output_text) = run(&[
        "node",
        "--name",
        "node-1",
        "--address",
        gateway.as_str().context("up.json has no gateway address")?,
        "--data",
        &text(&directory)?,
        "--join",
        &format!(
            "{}:6443",
            server.as_str().context("machine has no address")?
        ),
        "--token-file",
        &text(&token)?,
    ])?;
    ensure!(
        !joined && output_text.contains("a node named node-1 exists"),
        "{output_text}"
    );
    let admin = read_validity(&data.join("server-1/tls/admin.pem"))?;
    for first in initial_validities {
        wait_for_expiry("the initial certificates expire", first)?;
    }
    wait_for_expiry("the initial administrator certificate expires", admin)?;

    // A client with an expired certificate is rejected, while all other clients keep working.
    let expired_client = Kubectl::new("1.37", &old, cluster.scratch())?;
    let error = expired_client.fails(&["get", "pods"])?;
    ensure!(
        error.contains("Unauthorized") || error.contains("logged in"),
        "{error}"
    );
    let kubectl = cluster.kubectl("1.37")?;
    let check_logs = || {
        eventually("the node serves its pod's logs", TIMEOUT, || {
            // `trireme status` also copies the renewed administrator certificate into the kubeconfig.
            cluster.status()?;
            let pod = kubectl.ok(&["get", "pods", "-l", "app=hello", "-o", "name"])?;
            let pod = pod.lines().next().context("no pod found")?;
            kubectl.ok(&["logs", pod])
        })
    };
    check_logs()?;
    let output = Command::new(trireme()?)
        .args(["certificates", "--data"])
        .arg(&data)
        .output()?;
    let listed = String::from_utf8(output.stdout)?;
    ensure!(listed.contains("system:node:node-1"), "{listed}");

    // Stop the node until its certificate has expired. The node must still be able to rejoin the cluster afterwards.
    let args = cluster.stop_machine("node-1", Signal::SIGKILL)?;
    wait_for_expiry(
        "the node certificate expires",
        read_validity(&data.join("node-1/tls/node.pem"))?,
    )?;
    cluster.start_machine("node-1", &trireme()?, &args)?;
    check_logs()?;

    // The running agent must accept the servers' client certificates from a new CA (`ReloadKubeletClientCAFile`).
    rotate_ca(&data)?;
    check_logs()?;
    cluster.down()
}

/// Starts and finishes a CA rotation without restarting the node.
fn rotate_ca(data: &Path) -> Result<()> {
    let server = data.join("server-1").display().to_string();
    let node_bundle = data.join("node-1/tls/ca.pem");
    let start = ["certificates", "rotate", "--data", server.as_str()];
    let finish = [&start[..], &["--finish", "--now"]].concat();
    for arguments in [&start[..], &finish[..]] {
        let previous_bundle = std::fs::read(&node_bundle)?;
        let (succeeded, output) = run(arguments)?;
        ensure!(succeeded, "{output}");
        eventually("the node stores the changed CA bundle", TIMEOUT, || {
            ensure!(std::fs::read(&node_bundle)? != previous_bundle);
            Ok(())
        })?;
    }
    Ok(())
}
