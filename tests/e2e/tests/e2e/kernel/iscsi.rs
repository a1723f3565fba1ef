//! Tests of iSCSI volumes. The target is Debian's tgt, which runs outside the virtual machine.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::eventually;
use serde_json::{Value, json};

use crate::kernel::fixture::Fixture;
use crate::kernel::machine::{self, GATEWAY, Process, TIMEOUT, output};
use crate::kernel::nfs::{mounting, wait_for_mount_failure};

pub const START_INITIATOR: &str = "modprobe -a crc32c_generic iscsi_tcp sd_mod
    mkdir -p /run/lock /etc/iscsi/ifaces /etc/iscsi/nodes
    echo InitiatorName=iqn.2026-01.dev.trireme:guest > /etc/iscsi/initiatorname.iscsi
    iscsid";

const OPEN: &str = "iqn.2026-01.dev.trireme:open";
/// A target that requires mutual CHAP, and admits only [`INITIATOR`].
const PROTECTED: &str = "iqn.2026-01.dev.trireme:protected";
const INITIATOR: &str = "iqn.2026-01.dev.trireme:chosen";
const PASSWORD: &str = "initiator-password";
const LUN_BYTES: u64 = 32 << 20;

fn tgt(program: &str) -> Result<Command> {
    let root = machine::fetch()?.join("guest");
    let mut command = Command::new(root.join("usr/sbin").join(program));
    let libraries =
        ["usr/lib/x86_64-linux-gnu", "lib/x86_64-linux-gnu"].map(|path| root.join(path));
    command.env("LD_LIBRARY_PATH", std::env::join_paths(libraries)?);
    Ok(command)
}

fn tgtadm(arguments: &str) -> Result<String> {
    output(
        tgt("tgtadm")?
            .args(["--lld", "iscsi"])
            .args(arguments.split(' ')),
    )
}

fn backing_file(directory: &Path, target: u8, lun: u8) -> PathBuf {
    directory.join(format!("lun-{target}-{lun}"))
}

/// Starts two targets with three blank LUNs each.
fn start_targets(directory: &Path) -> Result<Process> {
    let daemon = Process::start(tgt("tgtd")?.arg("-f"), &directory.join("tgtd.log"))?;
    eventually("tgtd runs", TIMEOUT, || tgtadm("-m target -o show"))?;
    for (id, name) in [(1, OPEN), (2, PROTECTED)] {
        tgtadm(&format!("-m target -o new -t {id} -T {name}"))?;
        for lun in 1..=3 {
            let path = backing_file(directory, id, lun);
            File::create(&path)?.set_len(LUN_BYTES)?;
            tgtadm(&format!(
                "-m logicalunit -o new -t {id} -l {lun} -b {}",
                path.display()
            ))?;
        }
    }

    tgtadm("-m target -o bind -t 1 -I ALL")?;
    tgtadm(&format!("-m target -o bind -t 2 -Q {INITIATOR}"))?;
    tgtadm(&format!("-m account -o new -u node -p {PASSWORD}"))?;
    tgtadm("-m account -o bind -t 2 -u node")?;
    tgtadm("-m account -o new -u nas -p target-password")?;
    tgtadm("-m account -o bind -t 2 -u nas --outgoing")?;
    Ok(daemon)
}

fn lun(iqn: &str, number: u8) -> Value {
    json!({"iscsi": {"targetPortal": GATEWAY, "iqn": iqn, "lun": number}})
}

fn protected_lun(secret: Value) -> Value {
    let mut volume = lun(PROTECTED, 1);
    volume["iscsi"]["initiatorName"] = INITIATOR.into();
    volume["iscsi"]["chapAuthSession"] = true.into();
    volume["iscsi"]["secretRef"] = secret;
    volume
}

fn create_secret(fixture: &Fixture, name: &str, password: &str) -> Result<()> {
    fixture.apply(
        &json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {
            "node.session.auth.username": "node",
            "node.session.auth.password": password,
            "node.session.auth.username_in": "nas",
            "node.session.auth.password_in": "target-password",
        }}),
    )
}

fn claimed(name: &str, read_only: bool) -> Value {
    mounting(json!({"persistentVolumeClaim": {"claimName": name, "readOnly": read_only}}))
}

/// Checks the number of sessions at the target, and of SCSI disks on the node.
fn expect_connections(fixture: &Fixture, sessions: usize, disks: usize) -> Result<()> {
    let targets = tgtadm("-m target -o show")?;
    ensure!(
        targets.matches("I_T nexus:").count() == sessions,
        "{targets}"
    );
    let devices = fixture.machine.run("ls /sys/block")?;
    ensure!(devices.matches("sd").count() == disks, "{devices}");
    Ok(())
}

pub fn check_all(fixture: &Fixture) -> Result<()> {
    let _targets = start_targets(fixture.scratch.path())?;
    create_secret(fixture, "chap", PASSWORD)?;
    shared_session(fixture)?;
    raw_block(fixture)?;
    failures(fixture)?;
    reboot(fixture)?;
    host_session(fixture)?;

    let records = fixture
        .machine
        .run("find /etc/iscsi -name '*,65084' -o -name 'trireme-*'")?;
    ensure!(records.is_empty(), "{records}");
    Ok(())
}

/// The LUNs of a target share a session, and the pods of a LUN share its file system.
fn shared_session(fixture: &Fixture) -> Result<()> {
    let mut volume = lun(OPEN, 1);
    volume["mountOptions"] = json!(["noexec"]);
    fixture.claim("files", volume)?;
    let mut writer = claimed("files", false);
    writer["securityContext"] = json!({"runAsUser": 1000, "fsGroup": 2000});
    fixture.start("writer", writer)?;
    fixture.start("reader", claimed("files", true))?;
    let mut inline = lun(OPEN, 2);
    inline["iscsi"]["targetPortal"] = format!("{GATEWAY}:3260").into();
    fixture.start("inline", mounting(inline))?;
    expect_connections(fixture, 1, 2)?;

    fixture.exec(
        "writer",
        "echo one > /data/file; busybox grep ' /data ext4 .*noexec' /proc/mounts",
    )?;
    fixture.expect_output("reader", "cat /data/file", "one")?;
    fixture.expect_failure("reader", "echo two > /data/file", "Read-only")?;
    fixture.delete(&["writer", "reader"])?;
    expect_connections(fixture, 1, 1)?;
    fixture.exec("inline", "echo two > /data/file; busybox sync")?;
    fixture.delete(&["inline"])?;
    expect_connections(fixture, 0, 0)?;

    // A read-only mount leaves the LUN unchanged, and keeps writers out.
    let path = backing_file(fixture.scratch.path(), 1, 1);
    let before = std::fs::read(&path)?;
    fixture.start("reader", claimed("files", true))?;
    fixture.expect_output("reader", "cat /data/file", "one")?;
    fixture.create("late", claimed("files", false))?;
    wait_for_mount_failure(fixture, "late", "mounted the volume read-only")?;
    ensure!(std::fs::read(&path)? == before);
    fixture.delete(&["reader"])?;
    fixture.wait_until_ready("late")?;
    fixture.delete(&["late"])
}

fn raw_block(fixture: &Fixture) -> Result<()> {
    let mut volume = lun(OPEN, 3);
    // Nothing listens at the first portal.
    volume["iscsi"]["targetPortal"] = format!("{GATEWAY}:3261").into();
    volume["iscsi"]["portals"] = json!([GATEWAY]);
    volume["volumeMode"] = "Block".into();
    fixture.claim("raw", volume)?;
    let mut pod = claimed("raw", false);
    pod["containers"] = json!([{"volumeDevices": [{"name": "data", "devicePath": "/dev/raw"}]}]);
    fixture.start("raw", pod)?;
    fixture.exec("raw", "echo raw > /dev/raw")?;
    fixture.delete(&["raw"])?;

    let content = std::fs::read(backing_file(fixture.scratch.path(), 1, 3))?;
    ensure!(content.starts_with(b"raw\n") && content[4..].iter().all(|byte| *byte == 0));
    expect_connections(fixture, 0, 0)
}

fn failures(fixture: &Fixture) -> Result<()> {
    create_secret(fixture, "wrong", "a-wrong-password")?;
    for (pod, volume, cause) in [
        (
            "password",
            protected_lun(json!({"name": "wrong"})),
            "authorization failure",
        ),
        (
            "target",
            lun("iqn.2026-01.dev.trireme:absent", 1),
            "failed to log in",
        ),
        ("lun", lun(OPEN, 9), "has no LUN 9"),
    ] {
        fixture.create(pod, mounting(volume))?;
        wait_for_mount_failure(fixture, pod, cause)?;
    }
    ensure!(
        !fixture
            .kubectl
            .ok(&["get", "events"])?
            .contains("a-wrong-password")
    );
    fixture.delete(&["password", "target", "lun"])?;
    expect_connections(fixture, 0, 0)
}

fn reboot(fixture: &Fixture) -> Result<()> {
    fixture.claim(
        "protected",
        protected_lun(json!({"namespace": "default", "name": "chap"})),
    )?;
    let mut spec = claimed("protected", false);
    spec["restartPolicy"] = "Always".into();
    spec["containers"][0]["command"] =
        json!(["sh", "-c", "echo boot >> /data/log; exec sleep 9999"]);
    fixture.start("survivor", spec)?;
    fixture.expect_output("survivor", "cat /data/log", "boot")?;

    fixture.reboot()?;
    fixture.wait(&[
        "--for=jsonpath={.status.containerStatuses[0].restartCount}=1",
        "pod/survivor",
    ])?;
    fixture.wait_until_ready("survivor")?;
    fixture.expect_output("survivor", "cat /data/log", "boot\nboot")?;
    fixture.delete(&["survivor"])
}

/// A session that the host has opened to the same target outlives the pods.
fn host_session(fixture: &Fixture) -> Result<()> {
    let record = format!("iscsiadm -m node -T {OPEN} -p {GATEWAY}");
    fixture.machine.run(&format!("{record} -o new"))?;
    fixture.create("guest", mounting(lun(OPEN, 2)))?;
    wait_for_mount_failure(fixture, "guest", "without a portal group tag")?;
    fixture.delete(&["guest"])?;

    fixture.machine.run(&format!(
        "{record} -o delete; iscsiadm -m discovery -t sendtargets -p {GATEWAY}; {record} --login"
    ))?;
    fixture.start("guest", mounting(lun(OPEN, 2)))?;
    fixture.expect_output("guest", "cat /data/file", "two")?;
    fixture.delete(&["guest"])?;

    let sessions = fixture
        .machine
        .run(&format!("{record} > /dev/null; iscsiadm -m session"))?;
    ensure!(sessions.lines().count() == 1, "{sessions}");
    let devices = fixture.machine.run("ls /sys/block")?;
    ensure!(devices.matches("sd").count() == 3, "{devices}");
    Ok(())
}
