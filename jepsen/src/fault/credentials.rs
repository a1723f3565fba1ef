//! Changes to credentials, each combined with the loss of the leader: a revocation, and a key rotation.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::eventually;
use e2e::process::ChildGuard;
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use trireme_client::kubeconfig::Kubeconfig;
use trireme_client::{Client, ClientConfig};

use super::process::kill_servers;
use super::{ActiveFault, client_runtime, leader};
use crate::cluster::Machines;

/// Allows for a restart and an election on a loaded host.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The time within which a revocation ends access.
const REVOCATION_DELAY: Duration = Duration::from_secs(10);
/// The leader is killed up to this long after a command has started, so that some step of it is interrupted.
const MAX_KILL_DELAY_MS: u64 = 3000;
/// The cluster CA stays, because the workloads' clients read their certificates only once.
const ROTATE: [&str; 3] = [
    "certificates",
    "rotate",
    "--key=peer-ca,service-account-key,root-key",
];
const FINISH: [&str; 4] = ["certificates", "rotate", "--finish", "--now"];

fn command(machines: &Machines, arguments: &[&str]) -> Command {
    let mut command = Command::new(&machines.program);
    command
        .args(arguments)
        .arg("--data")
        .arg(machines.cluster.data());
    command
}

/// Repeats a command until it succeeds, and returns its output.
fn run(machines: &Machines, arguments: &[&str]) -> Result<String> {
    let (output, _) = eventually(&arguments.join(" "), TIMEOUT, || {
        let output = command(machines, arguments).output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    })?;
    Ok(output)
}

/// Returns true if the cluster can revoke and rotate. Otherwise, prints that `fault` is skipped.
fn is_finalized(machines: &Machines, fault: &str) -> Result<bool> {
    let statuses = machines.members.status()?;
    let is_finalized = statuses.iter().any(|status| status.level >= 5);
    if !is_finalized {
        println!("{fault}: skipped: the cluster version is below 5");
    }
    Ok(is_finalized)
}

/// Starts a command, and kills the leader while it runs. Healing restarts the leader, and then calls `complete`.
fn interrupt(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    arguments: &[&str],
    complete: impl FnOnce(&Machines) -> Result<()> + 'static,
) -> Result<Option<ActiveFault>> {
    let victim = leader(machines)?;
    let running = ChildGuard(command(machines, arguments).spawn()?);
    std::thread::sleep(Duration::from_millis(
        random.random_range(0..MAX_KILL_DELAY_MS),
    ));
    let killed = kill_servers(machines, vec![victim])?;

    let what = format!("{} during `trireme {}`", killed.what, arguments.join(" "));
    Ok(Some(ActiveFault::new(what, move |machines| {
        drop(running);
        killed.heal(machines)?;
        complete(machines)
    })))
}

pub fn rotate(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if !is_finalized(machines, "rotate-keys")? {
        return Ok(None);
    }
    let key_file = |machines: &Machines, server: &str| {
        std::fs::read(
            machines
                .cluster
                .data()
                .join(server)
                .join("tls/peer-ca-key.pem"),
        )
    };
    let previous = key_file(machines, &machines.servers[0])?;
    let interrupts_finish = random.random();
    if interrupts_finish {
        run(machines, &ROTATE)?;
    }

    let interrupted: &[&str] = if interrupts_finish { &FINISH } else { &ROTATE };
    interrupt(machines, random, interrupted, move |machines| {
        if !interrupts_finish {
            run(machines, &ROTATE)?;
        }
        run(machines, &FINISH)?;
        for server in &machines.servers {
            ensure!(
                key_file(machines, server)? != previous,
                "{server} has the previous peer CA"
            );
        }
        restore_join_token(machines)
    })
}

/// Replaces the token that the rotation has revoked in the files from which later faults join servers.
fn restore_join_token(machines: &Machines) -> Result<()> {
    let token = run(machines, &["token", "create", "--for", "server"])?;
    let first = machines.cluster.data().join(&machines.servers[0]);
    for directory in [&first, machines.cluster.scratch()] {
        std::fs::write(directory.join("token"), &token)?;
    }
    Ok(())
}

pub fn revoke(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if !is_finalized(machines, "revoke")? {
        return Ok(None);
    }
    let user = format!("jepsen-{}", random.random::<u32>());
    let kubeconfig = machines.cluster.scratch().join(&user);
    std::fs::write(
        &kubeconfig,
        run(machines, &["credentials", "create", &user])?,
    )?;
    wait_for_code(machines, &kubeconfig, 403, TIMEOUT)?;

    let name = user.clone();
    interrupt(
        machines,
        random,
        &["credentials", "revoke", "--user", &name],
        move |machines| {
            run(machines, &["credentials", "revoke", "--user", &user])?;
            for server in &machines.servers {
                machines
                    .members
                    .wait_until_serving(machines.cluster.pid_of(server)?)?;
            }
            wait_for_code(machines, &kubeconfig, 401, REVOCATION_DELAY)
        },
    )
}

/// Waits until every server responds with `code` to a user who has no permissions.
fn wait_for_code(
    machines: &Machines,
    kubeconfig: &Path,
    code: u16,
    timeout: Duration,
) -> Result<()> {
    let access = Kubeconfig::load(kubeconfig)?.select(None)?;
    let runtime = client_runtime()?;
    for server in &machines.servers {
        let config = ClientConfig {
            servers: vec![format!("{}:6443", machines.address(server)?)],
            ..access.config("jepsen")
        };
        eventually(&format!("{server} responds with {code}"), timeout, || {
            let result =
                runtime.block_on(async { Client::fixed(config.clone())?.server_status().await });
            let found = result.as_ref().err().and_then(|error| error.status());
            ensure!(
                found.is_some_and(|status| status.code == code),
                "{result:?}"
            );
            Ok(())
        })?;
    }
    Ok(())
}
