//! Tests the events that operators cause on servers: reinstalls, VM snapshots, clones, late mounts, forced recoveries, and
//! the loss of a site.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use e2e::cluster::trireme;
use e2e::isolation::in_private_network;
use e2e::process::ChildGuard;
use e2e::{Cluster, Kubectl, eventually, release};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A local cluster without nodes.
struct Servers {
    cluster: Cluster,
    kubectl: Kubectl,
}

/// A stopped server.
#[derive(Clone)]
struct Stopped {
    name: &'static str,
    data: PathBuf,
    arguments: Vec<String>,
    /// The size of the server's log when it was stopped.
    log_bytes: usize,
}

impl Servers {
    fn up(count: usize) -> Result<Servers> {
        Servers::of(Cluster::up(&[
            "--servers",
            &count.to_string(),
            "--nodes",
            "0",
        ])?)
    }

    fn of(cluster: Cluster) -> Result<Servers> {
        let kubectl = cluster.kubectl("1.37")?;
        kubectl.ok(&["create", "secret", "generic", "kept", "--from-literal=a=b"])?;
        Ok(Servers { cluster, kubectl })
    }

    fn kill(&self, name: &'static str) -> Result<Stopped> {
        Ok(Stopped {
            name,
            data: self.cluster.data().join(name),
            arguments: self.cluster.stop_machine(name, Signal::SIGKILL)?,
            log_bytes: std::fs::read(self.cluster.log_file(name))?.len(),
        })
    }

    fn start(&self, server: &Stopped) -> Result<()> {
        let program = trireme()?;
        self.cluster
            .start_machine(server.name, &program, &server.arguments)?;
        Ok(())
    }

    /// Waits until a server logs `text`, at any time after it was stopped.
    fn wait_for_log(&self, server: &Stopped, text: &str) -> Result<()> {
        eventually(&format!("{} logs {text:?}", server.name), TIMEOUT, || {
            let log = std::fs::read(self.cluster.log_file(server.name))?;
            let log = String::from_utf8_lossy(&log[server.log_bytes..]);
            ensure!(log.contains(text), "{log}");
            Ok(())
        })?;
        Ok(())
    }

    /// Waits until the cluster consists of `count` healthy voters, and serves the Secret. Returns their status.
    fn wait_until_healthy(&self, count: usize) -> Result<Vec<Value>> {
        let healthy = eventually("the cluster is healthy", TIMEOUT, || {
            let status = self.cluster.status()?;
            let servers = status["servers"].as_array().context("no servers")?;
            let is_voter =
                |server: &Value| server["healthy"] == true && server["role"] != "learner";
            ensure!(
                servers.len() == count && servers.iter().all(is_voter),
                "{status}"
            );
            self.kubectl
                .ok(&["get", "secret", "kept", "--request-timeout=5s"])?;
            Ok(servers.clone())
        });
        Ok(healthy.with_context(|| self.cluster.logs())?.0)
    }

    fn address(&self, name: &str) -> Result<String> {
        let machine = self.cluster.machine(name)?;
        Ok(machine["address"]
            .as_str()
            .context("no address")?
            .to_owned())
    }

    /// Returns `server` with another address, which is added to the machine `host`.
    fn with_second_address(&self, server: &Stopped, host: &'static str) -> Result<Stopped> {
        let old = self.address(server.name)?;
        let (network, _) = old.rsplit_once('.').context("the address is not IPv4")?;
        let new = format!("{network}.222");
        let machine = self.cluster.machine(host)?;
        let namespace = machine["namespace"].as_str().context("no namespace")?;
        let script = format!(
            "ip address add {new}/24 dev $(ip -o -4 address show to {} | cut -d ' ' -f 2)",
            self.address(host)?
        );
        succeed(Command::new("nsenter").args([
            &format!("--net={namespace}"),
            "sh",
            "-c",
            &script,
        ]))?;

        let mut moved = server.clone();
        for argument in moved
            .arguments
            .iter_mut()
            .filter(|argument| **argument == old)
        {
            argument.clone_from(&new);
        }
        Ok(moved)
    }
}

impl Stopped {
    /// Returns a `trireme` command for this server's data directory.
    fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(trireme()?);
        command.args(arguments).arg("--data").arg(&self.data);
        Ok(command)
    }

    fn id(&self) -> Result<Value> {
        let identity: Value =
            serde_json::from_slice(&std::fs::read(self.data.join("server.json"))?)?;
        Ok(identity["id"].clone())
    }

    /// Moves the content of a directory in the data directory away, like an unmount. Returns its new place.
    fn unmount(&self, directory: &str, scratch: &Path) -> Result<PathBuf> {
        let disk = scratch.join(format!("{}-disk", self.name));
        copy(&self.data.join(directory), &disk)?;
        let mut delete = Command::new("find");
        succeed(
            delete
                .arg(self.data.join(directory))
                .args(["-mindepth", "1", "-delete"]),
        )?;
        Ok(disk)
    }
}

fn succeed(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Copies the content of a directory.
fn copy(from: &Path, to: &Path) -> Result<()> {
    succeed(Command::new("cp").arg("-aT").args([from, to]))?;
    Ok(())
}

#[test]
fn the_first_server_never_replaces_the_cluster_after_losing_its_disk() -> Result<()> {
    let servers = Servers::up(3)?;

    // The other servers are running.
    let first = servers.kill("server-1")?;
    let disk = first.unmount(".", servers.cluster.scratch())?;
    servers.start(&first)?;
    servers.wait_for_log(&first, "not creating a second cluster")?;
    ensure!(
        first.data.read_dir()?.next().is_none(),
        "files were written"
    );

    // The other servers boot later.
    let others = [servers.kill("server-2")?, servers.kill("server-3")?];
    let first = servers.kill("server-1")?;
    servers.start(&first)?;
    servers.wait_for_log(&first, "leading")?;
    others.iter().try_for_each(|other| servers.start(other))?;
    servers.wait_for_log(&first, "this server is fenced")?;

    eventually("the fenced server releases its store", TIMEOUT, || {
        succeed(&mut first.command(&["store", "set-aside"])?)
    })?;
    copy(&disk, &first.data)?;
    servers.start(&first)?;
    servers.wait_until_healthy(3)?;
    servers.cluster.down()
}

#[test]
fn servers_keep_their_stores_when_their_disks_are_mounted_late() -> Result<()> {
    let servers = Servers::up(3)?;
    let mut late = Vec::new();
    for name in ["server-2", "server-3"] {
        let server = servers.kill(name)?;
        // A rename is atomic, like a mount.
        std::fs::rename(server.data.join("store"), server.data.join("disk"))?;
        servers.start(&server)?;
        servers.wait_for_log(&server, "its store is empty")?;
        late.push((server.id()?, server));
    }

    for (_, server) in &late {
        let store = server.data.join("store");
        let flags = nix::fcntl::RenameFlags::RENAME_EXCHANGE;
        let cwd = nix::fcntl::AT_FDCWD;
        nix::fcntl::renameat2(cwd, &server.data.join("disk"), cwd, &store, flags)?;
    }
    servers.wait_until_healthy(3)?;
    for (id, server) in late {
        ensure!(server.id()? == id, "{} was repaired", server.name);
    }
    servers.cluster.down()
}

#[test]
fn a_first_server_from_before_the_others_joined_is_repaired_and_keeps_its_store() -> Result<()> {
    let servers = Servers::up(1)?;
    let snapshot = servers.cluster.scratch().join("snapshot");
    let first = servers.kill("server-1")?;
    copy(&first.data, &snapshot)?;
    servers.start(&first)?;

    // The other servers share the first one's machine.
    let namespace = servers.cluster.machine("server-1")?["namespace"].clone();
    let namespace = namespace.as_str().context("no namespace")?;
    let address = servers.address("server-1")?;
    let mut others = Vec::new();
    for number in [2, 3] {
        let data = servers.cluster.scratch().join(format!("other-{number}"));
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={namespace}"))
            .arg(trireme()?)
            .args(["server", "--address", &address, "--join", &address])
            .args([
                format!("--name=server-{number}"),
                format!("--api-port={number}6443"),
                format!("--peer-port={number}6444"),
                format!("--token-file={}", first.data.join("token").display()),
                format!("--data={}", data.display()),
            ])
            .stderr(std::fs::File::create(data.with_extension("log"))?);
        others.push(ChildGuard(command.spawn()?));
    }
    servers.wait_until_healthy(3)?;
    servers.kubectl.ok(&["create", "configmap", "later"])?;

    let first = servers.kill("server-1")?;
    first.unmount(".", servers.cluster.scratch())?;
    copy(&snapshot, &first.data)?;

    // Pause the others until the reverted server has a log entry of its own. Without one, it may just catch up.
    let signal_others = |signal: Signal| {
        others
            .iter()
            .try_for_each(|other| kill(Pid::from_raw(other.0.id().cast_signed()), signal))
    };
    signal_others(Signal::SIGSTOP)?;
    servers.start(&first)?;
    servers.wait_for_log(&first, "leading")?;
    signal_others(Signal::SIGCONT)?;

    servers.wait_for_log(&first, "repaired the store")?;
    let warning = servers.wait_until_healthy(3)?[0]["message"].to_string();
    ensure!(warning.contains("--set-aside 1"), "{warning}");
    servers.kubectl.ok(&["get", "configmap", "later"])?;
    for other in &mut others {
        ensure!(other.0.try_wait()?.is_none(), "an intact server has exited");
    }

    let backup = servers.cluster.scratch().join("old.backup");
    let mut export = first.command(&["store", "export", "--set-aside", "1"])?;
    succeed(export.arg(&backup))?;
    succeed(
        Command::new(trireme()?)
            .args(["backup", "verify"])
            .arg(&backup),
    )?;
    ensure!(servers.wait_until_healthy(3)?[0]["message"] == "");
    drop(others);
    servers.cluster.down()
}

#[test]
fn a_clone_and_a_removed_server_stay_out_but_a_damaged_server_can_move() -> Result<()> {
    let servers = Servers::up(3)?;

    // The clone of server-2 runs on the machine of server-3.
    let original = servers.kill("server-2")?;
    let clone_data = servers.cluster.scratch().join("clone");
    copy(&original.data, &clone_data)?;
    servers.start(&original)?;
    servers.wait_until_healthy(3)?;
    let third = servers.kill("server-3")?;
    let moved = servers.with_second_address(&third, "server-3")?;
    let mut clone = moved.clone();
    for argument in &mut clone.arguments {
        if *argument == "server-3" {
            *argument = "server-2".to_owned();
        } else if Path::new(argument) == third.data {
            *argument = clone_data.display().to_string();
        }
    }
    servers.start(&clone)?;
    servers.wait_for_log(&third, "is a copy of it")?;

    servers.kill("server-2")?;
    servers.start(&clone)?;
    servers.wait_for_log(&third, "is a copy of server server-2")?;
    servers.start(&original)?;

    std::fs::write(third.data.join("repair.json"), "{\"damaged_")?;
    servers.start(&moved)?;
    servers.wait_for_log(&third, "repaired the store")?;
    let address = servers.wait_until_healthy(3)?[2]["address"].to_string();
    ensure!(address.contains(".222:"), "{address}");

    // Restore the identity of a server whose repair is in progress.
    let third = servers.kill("server-3")?;
    let identity = std::fs::read_to_string(third.data.join("server.json"))?;
    let identity = identity.replace("\"member\": true", "\"member\": false");
    std::fs::write(third.data.join("server.json"), identity)?;
    eventually("the server is removed", TIMEOUT, || {
        let mut remove = Command::new(trireme()?);
        remove.args(["member", "remove", "server-3", "--kubeconfig"]);
        succeed(remove.arg(servers.kubectl.kubeconfig()))
    })?;
    servers.start(&third)?;
    servers.wait_for_log(&third, "was removed from the cluster")?;
    servers.wait_until_healthy(2)?;
    servers.cluster.down()
}

#[test]
fn a_forced_recovery_needs_a_lost_quorum_and_fences_the_old_servers() -> Result<()> {
    let servers = Servers::up(3)?;
    let survivor = servers.kill("server-2")?;
    eventually("the others have a leader", TIMEOUT, || {
        servers
            .kubectl
            .ok(&["label", "--overwrite", "secret", "kept", "a=b"])
    })?;
    // The guard must not depend on the server's own certificate.
    std::fs::write(survivor.data.join("tls/server.pem"), "")?;
    let mut recover = survivor.command(&["recover", "--force-new-cluster"])?;
    let refusal = String::from_utf8(recover.output()?.stderr)?;
    ensure!(refusal.contains("has a quorum"), "{refusal}");

    let old = [servers.kill("server-1")?, servers.kill("server-3")?];
    succeed(&mut recover)?;
    servers.start(&survivor)?;
    servers.wait_until_healthy(1)?;
    for server in &old {
        servers.start(server)?;
        servers.wait_for_log(server, "this server is fenced")?;
        let (report, _) = eventually("the fenced server releases its store", TIMEOUT, || {
            succeed(&mut server.command(&["store", "inspect"])?)
        })?;
        ensure!(report.contains(", complete"), "{report}");
    }
    servers.wait_until_healthy(1)?;
    servers.cluster.down()
}

#[test]
fn the_second_of_two_recovered_servers_fences_itself() -> Result<()> {
    let servers = Servers::up(3)?;
    let stopped = ["server-1", "server-2", "server-3"].map(|name| servers.kill(name));
    let [first, second, _] = stopped;
    let recovered = [first?, second?];
    for server in &recovered {
        succeed(&mut server.command(&["recover", "--force-new-cluster"])?)?;
    }

    // The first server is healthy before it has finished looking for another one, and leads only afterwards.
    servers.start(&recovered[0])?;
    servers.wait_for_log(&recovered[0], "leading")?;
    servers.start(&recovered[1])?;
    servers.wait_for_log(&recovered[1], "was recovered twice")?;
    servers.wait_until_healthy(1)?;
    servers.cluster.down()
}

#[test]
fn a_server_that_has_missed_a_ca_rotation_can_neither_undo_it_nor_be_recovered() -> Result<()> {
    let servers = Servers::up(3)?;
    let old_keys = servers.cluster.scratch().join("old-keys");
    let first = servers.kill("server-1")?;
    let third = servers.kill("server-3")?;
    copy(&third.data.join("tls"), &old_keys)?;
    servers.start(&first)?;
    servers.start(&third)?;
    servers.wait_until_healthy(3)?;
    let rotate = ["certificates", "rotate"];
    let finish = ["certificates", "rotate", "--finish", "--now"];
    succeed(&mut first.command(&rotate)?)?;

    servers.kill("server-3")?;
    copy(&old_keys, &third.data.join("tls"))?;
    servers.start(&third)?;
    // The server takes the CA of the current phase from the keys that the first server sends again.
    eventually("the keys are sent", TIMEOUT, || {
        succeed(&mut first.command(&rotate)?)
    })?;
    eventually("the server has the next CA", TIMEOUT, || {
        let key = |server: &Stopped| std::fs::read(server.data.join("tls/ca-key.pem"));
        ensure!(key(&third)? == key(&first)?);
        Ok(())
    })?;
    succeed(&mut first.command(&finish)?)?;

    // The other servers now reject the old CA on their API ports.
    servers.kill("server-3")?;
    copy(&old_keys, &third.data.join("tls"))?;
    eventually("the others have a leader", TIMEOUT, || {
        let status = succeed(&mut first.command(&["status"])?)?;
        ensure!(status.contains("leader "), "{status}");
        Ok(())
    })?;
    let mut recover = third.command(&["recover", "--force-new-cluster"])?;
    let refusal = String::from_utf8(recover.output()?.stderr)?;
    ensure!(refusal.contains("has a quorum"), "{refusal}");
    servers.cluster.down()
}

#[test]
fn status_reports_old_servers_that_are_not_fenced() -> Result<()> {
    let scratch = tempfile::tempdir_in(e2e::test_directory())?;
    let Some(released) = release::program(release::THIRD, scratch.path(), "a split brain")? else {
        return Ok(());
    };
    let mut cluster = Cluster::unstarted(scratch);
    cluster.start_with_binary(&released, &["--servers", "3", "--nodes", "0"])?;
    let servers = Servers::of(cluster)?;
    let survivor = servers.kill("server-2")?;
    let old = [servers.kill("server-1")?, servers.kill("server-3")?];
    succeed(&mut survivor.command(&["recover", "--force-new-cluster"])?)?;
    servers.start(&survivor)?;
    for server in &old {
        servers
            .cluster
            .start_machine(server.name, &released, &server.arguments)?;
    }

    // Only the old servers know all three, so ask one of them.
    let mut status = Command::new(trireme()?);
    status
        .args(["status", "--kubeconfig"])
        .arg(old[0].data.join("kubeconfig"));
    eventually("the status reports two leaders", TIMEOUT, || {
        let output = status.output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && error.contains("split brain"),
            "{output:?}"
        );
        Ok(())
    })?;
    servers.cluster.down()
}

#[test]
#[ignore = "waits up to three minutes"]
fn a_server_restarts_itself_after_a_clock_that_was_ahead_is_corrected() -> Result<()> {
    const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";
    const RESTART_TIMEOUT: Duration = Duration::from_secs(200);

    if !Path::new(FAKETIME).exists() {
        trireme_testing::skip("libfaketime is not installed");
        return Ok(());
    }
    let servers = Servers::up(1)?;
    let server = servers.kill("server-1")?;
    let offset = servers.cluster.scratch().join("clock");
    std::fs::write(&offset, "+2y")?;
    let environment = [
        ("LD_PRELOAD", FAKETIME),
        ("FAKETIME_TIMESTAMP_FILE", offset.to_str().context("path")?),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let cluster = &servers.cluster;
    cluster.start_machine_with(server.name, &trireme()?, &server.arguments, &environment)?;
    servers.wait_for_log(&server, "leading")?;

    std::fs::write(&offset, "+0")?;
    servers.wait_until_healthy(1)?;
    eventually("the server restarts", RESTART_TIMEOUT, || {
        let log = std::fs::read_to_string(cluster.log_file(server.name))?;
        let (_, later) = log
            .split_once("the system clock was set back")
            .context("no restart")?;
        ensure!(later.contains("leading"), "{later}");
        Ok(())
    })?;
    servers.wait_until_healthy(1)?;
    servers.cluster.down()
}

#[test]
fn a_single_server_survives_a_lost_identity_and_a_damaged_store() -> Result<()> {
    let servers = Servers::up(1)?;
    let server = servers.kill("server-1")?;
    std::fs::write(server.data.join("server.json"), "")?;
    servers.start(&server)?;
    servers.wait_until_healthy(1)?;

    // Without the copy, the server must change nothing.
    let server = servers.kill("server-1")?;
    let identity = std::fs::read(server.data.join("server.json"))?;
    std::fs::remove_file(server.data.join("server.json"))?;
    std::fs::remove_file(server.data.join("server.json.copy"))?;
    servers.start(&server)?;
    servers.wait_for_log(&server, "server.json is missing")?;
    std::fs::write(server.data.join("server.json"), identity)?;

    std::fs::write(server.data.join("store/db/CURRENT"), "garbage")?;
    servers.start(&server)?;
    servers.wait_for_log(&server, "--accept-data-loss")?;
    let recover = ["recover", "--force-new-cluster", "--accept-data-loss"];

    // A key that does not belong to the store must not end up in a backup or in a recovered server.
    let key_file = server.data.join("tls/secrets-key");
    std::fs::write(&key_file, STANDARD.encode([7; 32]))?;
    let backup = servers.cluster.scratch().join("export.backup");
    let export = ["store", "export", backup.to_str().context("path")?];
    for arguments in [export, recover] {
        let refusal = String::from_utf8(server.command(&arguments)?.output()?.stderr)?;
        ensure!(refusal.contains("cannot be decrypted"), "{refusal}");
    }
    std::fs::remove_file(key_file)?;

    let report = succeed(&mut server.command(&recover)?)?;
    ensure!(report.contains("had to be rebuilt"), "{report}");
    let original = server.data.join("store/set-aside/1/db/CURRENT");
    ensure!(std::fs::read_to_string(original)? == "garbage");
    servers.start(&server)?;
    servers.wait_until_healthy(1)?;
    servers.cluster.down()
}

#[test]
fn two_sites_with_a_witness_survive_the_loss_of_any_zone() -> Result<()> {
    const PASSWORD: &str = "correct-horse-battery-staple";

    let servers = Servers::up(3)?;
    let admin = |arguments: &[&str]| {
        let mut command = Command::new(trireme()?);
        succeed(
            command
                .args(arguments)
                .arg("--kubeconfig")
                .arg(servers.kubectl.kubeconfig()),
        )
    };
    let literal = format!("--from-literal=password={PASSWORD}");
    servers
        .kubectl
        .ok(&["create", "secret", "generic", "password", &literal])?;
    for (name, zone) in [("server-1", "a"), ("server-2", "b")] {
        let mut server = servers.kill(name)?;
        server.arguments.push(format!("--zone={zone}"));
        servers.start(&server)?;
        servers.wait_until_healthy(3)?;
    }

    // The third machine becomes the witness.
    let token = admin(&["token", "create", "--for", "witness"])?;
    let mut witness = servers.kill("server-3")?;
    eventually("the server is removed", TIMEOUT, || {
        admin(&["member", "remove", "server-3"])
    })?;
    witness.unmount(".", servers.cluster.scratch())?;
    let token_flag = witness
        .arguments
        .iter()
        .position(|flag| flag == "--token-file");
    witness
        .arguments
        .truncate(token_flag.context("no token flag")?);
    witness.arguments.push(format!("--token={}", token.trim()));
    servers.start(&witness)?;
    servers.wait_for_log(&witness, "valid only for a witness")?;
    witness
        .arguments
        .extend(["--witness".to_owned(), "--zone=c".to_owned()]);
    servers.start(&witness)?;
    servers.wait_until_healthy(3)?;
    let status = admin(&["status"])?;
    ensure!(
        status.contains("Tolerates the loss of any one zone"),
        "{status}"
    );

    for name in ["server-1", "server-2", "server-3"] {
        let server = servers.kill(name)?;
        let label = format!("without={name}");
        eventually("a write succeeds", TIMEOUT, || {
            servers.kubectl.ok(&[
                "label",
                "--overwrite",
                "--request-timeout=5s",
                "secret",
                "kept",
                &label,
            ])
        })?;
        servers.start(&server)?;
        servers.wait_until_healthy(3)?;
    }

    // The witness may have writes that a surviving server lacks.
    let sites = [servers.kill("server-1")?, servers.kill("server-2")?];
    let mut recover = sites[0].command(&["recover", "--force-new-cluster"])?;
    let refusal = String::from_utf8(recover.output()?.stderr)?;
    ensure!(refusal.contains("witness server-3 is running"), "{refusal}");
    sites.iter().try_for_each(|server| servers.start(server))?;
    servers.wait_until_healthy(3)?;

    let witness = servers.kill("server-3")?;
    let search = |arguments: &[&str]| {
        let output = Command::new("grep")
            .arg("-rlF")
            .args(arguments)
            .arg(&witness.data)
            .output()?;
        anyhow::Ok(String::from_utf8(output.stdout)?)
    };
    let encoded = STANDARD.encode(PASSWORD);
    ensure!(search(&["-e", PASSWORD, "-e", &encoded])?.is_empty());
    let keys = search(&["PRIVATE KEY"])?;
    ensure!(
        keys.trim() == witness.data.join("tls/peer-key.pem").to_string_lossy(),
        "{keys}"
    );

    std::fs::write(witness.data.join("store/db/CURRENT"), "garbage")?;
    servers.start(&witness)?;
    servers.wait_for_log(&witness, "voting as a witness")?;
    servers.wait_until_healthy(3)?;
    admin(&["member", "remove", "server-3"])?;
    servers.wait_for_log(&witness, "was removed from the cluster")?;
    servers.cluster.down()
}

#[test]
fn a_running_server_restarts_from_a_disk_that_is_mounted_over_its_data() -> Result<()> {
    let scratch = tempfile::tempdir_in(e2e::test_directory())?;
    in_private_network(|| {
        let disk = scratch.path().join("disk");
        let data = scratch.path().join("data");
        let log = scratch.path().join("log");
        let start = |data: &Path| {
            let mut server = Command::new(trireme()?);
            server.args([
                "server",
                "--bootstrap",
                "--name=s1",
                "--address=127.0.0.1",
                "--data",
            ]);
            let server = ChildGuard(
                server
                    .arg(data)
                    .stderr(std::fs::File::create(&log)?)
                    .spawn()?,
            );
            anyhow::Ok(server)
        };
        let kubectl_ok = |data: &Path, arguments: &[&str]| {
            let kubectl = Kubectl::new("1.37", &data.join("kubeconfig"), scratch.path())?;
            let succeeded = eventually("kubectl succeeds", TIMEOUT, || kubectl.ok(arguments));
            succeeded.with_context(|| std::fs::read_to_string(&log).unwrap_or_default())
        };

        // The restart moves the object from the WAL to an SST file.
        for verb in ["create", "get"] {
            let _server = start(&disk)?;
            kubectl_ok(&disk, &[verb, "configmap", "kept"])?;
        }

        let _server = start(&data)?;
        kubectl_ok(&data, &["create", "configmap", "temporary"])?;
        succeed(Command::new("mount").arg("--bind").args([&disk, &data]))?;
        kubectl_ok(&data, &["get", "configmap", "kept"])?;
        Ok(())
    })
}
