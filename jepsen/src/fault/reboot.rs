//! `trireme reboot` of all servers. A server's reboot command kills it, and it starts again with another boot ID.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::eventually;
use e2e::process::ChildGuard;
use nix::sys::signal::Signal;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::{ActiveFault, has_three_servers};
use crate::cluster::Machines;

const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Runs a program with the boot ID in the file `$0`.
const WITH_BOOT_ID: &str = "mount --bind \"$0\" /proc/sys/kernel/random/boot_id && exec \"$@\"";

/// Starts a server in a new boot, and waits until it serves.
fn boot(
    machines: &Machines,
    name: &str,
    arguments: &[String],
    random: &mut ChaCha8Rng,
) -> Result<()> {
    let scratch = machines.cluster.scratch();
    let boot_id = format!("{:032x}", random.random::<u128>());
    let file = scratch.join(&boot_id);
    std::fs::write(&file, &boot_id)?;

    let mut line = ["--mount", "--propagation=slave", "sh", "-c", WITH_BOOT_ID]
        .map(str::to_owned)
        .to_vec();
    line.extend([&file, &machines.program].map(|path| path.display().to_string()));
    line.extend_from_slice(arguments);
    line.push(format!(
        "--reboot-command={}",
        scratch.join("reboot").display()
    ));
    let pid = machines
        .cluster
        .start_machine(name, Path::new("unshare"), &line)?;
    machines.members.wait_until_serving(pid)
}

pub fn servers(machines: &Machines, random: &mut ChaCha8Rng) -> Result<Option<ActiveFault>> {
    if !has_three_servers(machines, "reboot") {
        return Ok(None);
    }
    let cluster = &machines.cluster;
    let script = cluster.scratch().join("reboot");
    std::fs::write(&script, "#!/bin/sh\nkill -KILL $PPID\n")?;
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
    let mut servers = Vec::new();
    for name in &machines.servers {
        let arguments = cluster.stop_machine(name, Signal::SIGTERM)?;
        boot(machines, name, &arguments, random)?;
        servers.push((name.clone(), arguments));
    }

    let command = |extra: &str| {
        let mut command = Command::new(&machines.program);
        command
            .args(["reboot", extra, "--data"])
            .arg(cluster.data())
            .args(&machines.servers);
        command.stdout(Stdio::null());
        command
    };
    eventually("the servers can be rebooted", TIMEOUT, || {
        let output = command("--dry-run").output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    })?;
    let mut rebooting = ChildGuard(command("--settle-seconds=1").spawn()?);
    let deadline = Instant::now() + TIMEOUT;
    let mut rebooted = Vec::new();
    while rebooting.0.try_wait()?.is_none() {
        ensure!(
            Instant::now() < deadline,
            "`trireme reboot` has not finished after {rebooted:?}"
        );
        let down: Vec<_> = servers
            .iter()
            .filter(|(name, _)| !machines.is_running(name))
            .collect();
        ensure!(down.len() <= 1, "several servers are down");
        for (name, arguments) in down {
            boot(machines, name, arguments, random)?;
            rebooted.push(name.clone());
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    let description = rebooted.join(", ");
    rebooted.sort();
    ensure!(
        rebooting.0.wait()?.success() && rebooted == machines.servers,
        "`trireme reboot` has rebooted {description}"
    );
    // Other faults need the servers in the host's mount namespace.
    Ok(Some(ActiveFault::new(description, move |machines| {
        servers.iter().try_for_each(|(name, arguments)| {
            machines.cluster.stop_machine(name, Signal::SIGTERM)?;
            let pid = machines
                .cluster
                .start_machine(name, &machines.program, arguments)?;
            machines.members.wait_until_serving(pid)
        })
    })))
}
