//! Key rotations that meet crashes, witnesses and reverted servers, and the removal of members.

use anyhow::{Result, ensure};
use e2e::eventually;

use super::probe::{Port, Probe, Secret};
use super::rig::{Rig, with_rig};
use super::{TIMEOUT, expect_error, shell};

const START: [&str; 3] = ["certificates", "rotate", "--all"];
const FINISH: [&str; 4] = ["certificates", "rotate", "--finish", "--now"];

/// Starts two servers and a witness, and creates a Secret.
fn two_sites(rig: &mut Rig) -> Result<()> {
    rig.start(1, &["--bootstrap"])?;
    rig.join(2, "server")?;
    rig.join(3, "witness")?;
    let kubectl = rig.kubectl(1)?;
    kubectl.ok(&["create", "secret", "generic", "kept", "--from-literal=a=b"])?;
    Ok(())
}

fn check_secret(rig: &Rig, server: u16) -> Result<()> {
    let (value, _) = eventually("the Secret is readable", TIMEOUT, || {
        let kubectl = rig.kubectl(server)?;
        kubectl.ok(&["get", "secret", "kept", "-o=jsonpath={.data.a}"])
    })?;
    ensure!(value == "Yg==", "{value}");
    Ok(())
}

fn opens_raft_port(secret: &Secret, server: u16) -> Result<bool> {
    is_accepted(secret, Port::Raft, Rig::peer_port(server))
}

fn is_accepted(secret: &Secret, port: Port, number: u16) -> Result<bool> {
    let probe = Probe {
        secret: secret.clone(),
        port,
        address: ([127, 0, 0, 1], number).into(),
    };
    let mut builder = tokio::runtime::Builder::new_current_thread();
    Ok(builder
        .enable_all()
        .build()?
        .block_on(probe.try_once())
        .is_ok())
}

fn wait_for_status(rig: &Rig, text: &str) -> Result<()> {
    eventually(text, TIMEOUT, || {
        let status = rig.run(1, &["certificates", "rotate", "--status"])?;
        ensure!(status.contains(text), "{status}");
        Ok(())
    })?;
    Ok(())
}

/// Runs a command that waits for a rotation, and kills it together with all servers once the rotation shows `status`.
fn crash_during(rig: &mut Rig, arguments: &[&str], status: &str) -> Result<()> {
    let mut command = std::process::Command::new(e2e::cluster::trireme()?);
    let _command = e2e::process::ChildGuard(
        command
            .args(arguments)
            .arg("--data")
            .arg(rig.data(1))
            .spawn()?,
    );
    wait_for_status(rig, status)?;
    rig.kill(1);
    rig.kill(2);
    Ok(())
}

#[test]
fn rotation_continues_after_crashes_and_old_backups_stay_restorable() -> Result<()> {
    with_rig(|rig| {
        two_sites(rig)?;
        let backup = rig.scratch().join("old.backup").display().to_string();
        rig.run(1, &["backup", "save", "--without-key", &backup])?;
        let old_root = rig.run(1, &["secrets", "key"])?;
        let old_witness = Secret::of_files(&rig.data(3).join("tls"), "peer")?;

        // Each phase waits for the witness, so the servers crash in the middle of it.
        for (arguments, phase) in [(&START[..], "phase accept"), (&FINISH[..], "phase drop")] {
            rig.kill(3);
            crash_during(rig, arguments, phase)?;
            for server in 1..=3 {
                rig.spawn(server, &[])?;
            }
            eventually("the command succeeds", TIMEOUT, || rig.run(2, arguments))?;
        }
        wait_for_status(rig, "no rotation is in progress")?;
        ensure!(!opens_raft_port(&old_witness, 1)? && !opens_raft_port(&old_witness, 3)?);

        // The witness is needed for a quorum, and a new server gets the next keys.
        rig.kill(2);
        check_secret(rig, 1)?;
        rig.start(2, &[])?;
        rig.join(4, "server")?;
        check_secret(rig, 4)?;

        let roots = rig.run(4, &["secrets", "key"])?;
        ensure!(
            roots.lines().count() == 2 && roots.ends_with(&old_root),
            "{roots}"
        );
        let new_backup = rig.scratch().join("new.backup").display().to_string();
        rig.run(4, &["backup", "save", "--without-key", &new_backup])?;
        for server in 1..=4 {
            rig.kill(server);
        }

        let key_file = rig.scratch().join("keys").display().to_string();
        let restore = |rig: &Rig, file: &str, keys: &str| {
            shell(rig.scratch(), "rm -rf s1")?;
            std::fs::write(&key_file, keys)?;
            let flags = [
                "--name=s1",
                "--address=127.0.0.1",
                "--secrets-key",
                &key_file,
            ];
            rig.run(1, &[&["backup", "restore", file][..], &flags].concat())
        };
        expect_error(restore(rig, &new_backup, &old_root), "need the key named")?;
        for file in [&backup, &new_backup] {
            restore(rig, file, &roots)?;
            rig.start(1, &[])?;
            check_secret(rig, 1)?;
            rig.kill(1);
        }
        Ok(())
    })
}

#[test]
fn nothing_from_before_a_rotation_obtains_the_next_keys() -> Result<()> {
    with_rig(|rig| {
        two_sites(rig)?;
        shell(rig.scratch(), "cp -a s2/tls old-keys")?;
        let create_token = |rig: &Rig| rig.run(1, &["token", "create", "--for", "server"]);
        let earlier = create_token(rig)?;

        rig.run(
            1,
            &["certificates", "rotate", "--key", "service-account-key"],
        )?;
        rig.spawn_with_token(4, "server", earlier.trim())?;
        rig.wait_for_exit(4, "was revoked")?;
        let during = create_token(rig)?;
        rig.spawn_with_token(4, "server", during.trim())?;
        rig.wait_for_exit(4, "during a key rotation")?;

        rig.run(1, &FINISH)?;
        let tokens = rig.run(1, &["token", "list"])?;
        ensure!(!tokens.contains("join-token"), "{tokens}");
        ensure!(!rig.data(4).join("tls/ca-key.pem").exists());

        // Raft still accepts a server that is reverted, which would accept the previous key again.
        rig.kill(2);
        shell(rig.scratch(), "cp old-keys/* s2/tls")?;
        rig.spawn(2, &[])?;
        rig.wait_for_exit(2, "from before the last key rotation")
    })
}

#[test]
fn server_that_is_removed_during_a_rotation_loses_its_next_keys_too() -> Result<()> {
    with_rig(|rig| {
        two_sites(rig)?;
        rig.run(1, &START)?;
        let stolen = Secret::of_files(&rig.data(2).join("tls"), "admin")?;
        rig.kill(2);
        eventually("the server is removed", TIMEOUT, || {
            rig.run(1, &["member", "remove", "s2"])
        })?;
        wait_for_status(rig, "after they had received the new keys: s2")?;
        ensure!(is_accepted(&stolen, Port::Rest, Rig::api_port(1))?);

        rig.run(1, &START)?;
        rig.run(1, &FINISH)?;
        ensure!(!is_accepted(&stolen, Port::Rest, Rig::api_port(1))?);
        check_secret(rig, 1)
    })
}

#[test]
fn rotation_that_a_recovery_abandons_is_reported_and_its_successor_still_fences() -> Result<()> {
    with_rig(|rig| {
        two_sites(rig)?;
        let token = Secret::Bearer(
            rig.kubectl(1)?
                .ok(&["create", "token", "default"])?
                .trim()
                .to_owned(),
        );
        rig.kubectl(1)?.ok(&[
            "create",
            "clusterrolebinding",
            "view",
            "--clusterrole=view",
            "--serviceaccount=default:default",
        ])?;
        rig.run(
            1,
            &["certificates", "rotate", "--key", "service-account-key"],
        )?;
        for server in 1..=3 {
            rig.kill(server);
        }
        rig.run(1, &["recover", "--force-new-cluster"])?;
        rig.start(1, &[])?;
        wait_for_status(rig, "has abandoned a rotation")?;
        ensure!(is_accepted(&token, Port::Rest, Rig::api_port(1))?);

        rig.run(1, &["certificates", "rotate"])?;
        rig.run(1, &FINISH)?;
        ensure!(!is_accepted(&token, Port::Rest, Rig::api_port(1))?);
        rig.spawn(3, &[])?;
        rig.spawn(2, &[])?;
        rig.wait_for_exit(2, "has replaced its cluster")
    })
}

#[test]
fn removed_member_loses_the_raft_port_for_good() -> Result<()> {
    with_rig(|rig| {
        two_sites(rig)?;
        for (number, role) in [(3, "witness"), (2, "server")] {
            let peer = Secret::of_files(&rig.data(number).join("tls"), "peer")?;
            ensure!(opens_raft_port(&peer, 1)?);

            let output = rig.run(
                1,
                &["credentials", "revoke", "--server", &format!("s{number}")],
            )?;
            ensure!(output.contains("revoked join token"), "{output}");
            ensure!(!opens_raft_port(&peer, 1)?, "the {role} has access");
            rig.wait_for_exit(number, "was removed from the cluster")?;

            // A new machine takes the name, and then issues its own certificate.
            shell(rig.scratch(), &format!("rm -r s{number}"))?;
            rig.join(number, role)?;
            ensure!(!opens_raft_port(&peer, 1)?, "the {role} has access again");
        }

        rig.kill(2);
        rig.kill(3);
        shell(rig.scratch(), "rm s2/tls/peer.pem")?;
        rig.start(2, &[])
    })
}
