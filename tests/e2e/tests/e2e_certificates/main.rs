//! Certificates that end within seconds, under a cluster that does not notice.

mod identity;
mod workloads;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use e2e::cluster::trireme;
use e2e::{Cluster, Kubectl, eventually};
use nix::sys::signal::Signal;
use trireme_identity::Span;

/// Renewals come after two thirds of it, and have the rest for a loaded machine.
const LIFETIME: &str = "24";
const PATIENCE: Duration = Duration::from_secs(60);

fn span(certificate: &Path) -> Result<Span> {
    let pem = std::fs::read_to_string(certificate);
    Ok(Span::of(
        &pem.with_context(|| certificate.display().to_string())?,
    )?)
}

/// Waits for a certificate to be over.
fn ended(what: &str, span: Span) -> Result<()> {
    eventually(what, PATIENCE, || {
        ensure!(span.is_over(SystemTime::now()), "{span:?}");
        Ok(())
    })?;
    Ok(())
}

fn run(arguments: &[&str]) -> Result<(bool, String)> {
    let output = Command::new(trireme()?).args(arguments).output()?;
    let said = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8(said)?))
}

/// A token for nodes never yields the keys that servers get, and one that is revoked yields nothing.
#[test]
fn tokens_open_what_they_are_for() -> Result<()> {
    let cluster = Cluster::up(&["--servers", "1", "--nodes", "0"])?;
    let data = cluster.data();
    let data = data.to_str().context("a path")?;
    let (made, token) = run(&["token", "create", "--data", data])?;
    ensure!(made, "{token}");
    let address = cluster.machine("server-1")?["address"].clone();
    let join = format!("{}:6443", address.as_str().context("an address")?);
    let place = cluster.scratch().join("other");
    let place = place.to_str().context("a path")?;
    let server = || {
        let identity = ["--name", "other", "--address", "127.0.0.1", "--data", place];
        let words = ["server", "--join", &join, "--token", token.trim()];
        run(&[&words[..], &identity].concat())
    };
    let (joined, said) = server()?;
    ensure!(!joined && said.contains("is for nodes"), "{said}");
    let (_, listed) = run(&["token", "list", "--data", data])?;
    let name = listed
        .lines()
        .find(|line| line.contains(" nodes ") && !line.contains("servers"));
    let name = name.and_then(|line| line.split_whitespace().next());
    let name = name.with_context(|| listed.clone())?;
    let (revoked, said) = run(&["token", "revoke", name, "--data", data])?;
    ensure!(revoked, "{said}");
    let (joined, said) = server()?;
    ensure!(
        !joined && said.contains("does not know the token"),
        "{said}"
    );
    cluster.down()
}

#[test]
fn certificates_are_renewed_and_who_was_away_comes_back() -> Result<()> {
    let environment = [("TRIREME_CERTIFICATE_SECONDS", LIFETIME)];
    let cluster = Cluster::up_with(&["--servers", "3", "--nodes", "1"], &environment)?;
    let data = cluster.data();
    let old = cluster.scratch().join("old");
    std::fs::copy(data.join("kubeconfig"), &old)?;
    let files = [
        "server-1/tls/server.pem",
        "server-2/tls/peer.pem",
        "node-1/tls/node.pem",
    ];
    let firsts = files.map(|file| data.join(file));
    let firsts = firsts
        .iter()
        .map(|file| span(file))
        .collect::<Result<Vec<_>>>()?;
    // Nobody takes a living node's name.
    let gateway = cluster.state()?["gateway"].clone();
    let token = data.join("server-1/token");
    let server = cluster.machine("server-1")?["address"].clone();
    let place = cluster.scratch().join("namesake");
    let text = |path: &Path| path.to_str().map(str::to_owned).context("a path");
    let (joined, said) = run(&[
        "node",
        "--name",
        "node-1",
        "--address",
        gateway.as_str().context("an address")?,
        "--data",
        &text(&place)?,
        "--join",
        &format!("{}:6443", server.as_str().context("an address")?),
        "--token-file",
        &text(&token)?,
    ])?;
    ensure!(
        !joined && said.contains("a node named node-1 lives at"),
        "{said}"
    );
    let admin = span(&data.join("server-1/tls/admin.pem"))?;
    for first in firsts {
        ended("the first certificates", first)?;
    }
    ended("the first administrator's", admin)?;

    // Whoever comes with one of those is told so, and everybody else goes on.
    let late = Kubectl::new("1.37", &old, cluster.scratch())?;
    let refused = late.fails(&["get", "pods"])?;
    ensure!(
        refused.contains("Unauthorized") || refused.contains("logged in"),
        "{refused}"
    );
    let kubectl = cluster.kubectl("1.37")?;
    let answers = || {
        eventually("the node answers for its pod", PATIENCE, || {
            // Takes over the administrator's next certificate, too.
            cluster.status()?;
            let pod = kubectl.ok(&["get", "pods", "-l", "app=hello", "-o", "name"])?;
            let pod = pod.lines().next().context("a pod")?;
            kubectl.ok(&["logs", pod])
        })
    };
    answers()?;
    let output = Command::new(trireme()?)
        .args(["certificates", "--data"])
        .arg(&data)
        .output()?;
    let listed = String::from_utf8(output.stdout)?;
    ensure!(listed.contains("system:node:node-1"), "{listed}");

    // A node that was away for longer than its certificate lasts.
    let words = cluster.end("node-1", Signal::SIGKILL)?;
    ended(
        "the node's certificate",
        span(&data.join("node-1/tls/node.pem"))?,
    )?;
    cluster.go_on("node-1", &trireme()?, &words)?;
    answers()?;
    cluster.down()
}
