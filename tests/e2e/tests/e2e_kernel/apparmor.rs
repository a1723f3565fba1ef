//! Profiles of AppArmor: the node's own, the administrator's, none.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::stand::Stand;

const DENIED: &str = "Permission denied";
const DEFAULT: &str = "trireme-default (enforce)";

pub fn all(stand: &Stand) -> Result<()> {
    by_default(stand)?;
    of_the_administrator(stand)?;
    // As a reload of the machine's own profiles may do.
    stand.delete(&["--all"])?;
    stand
        .machine
        .run("echo -n trireme-default > /sys/kernel/security/apparmor/.remove")?;
    stand.start("again", json!({}))?;
    stand.is_confined("again", DEFAULT)?;
    stand.gateway_runs(DEFAULT)
}

fn by_default(stand: &Stand) -> Result<()> {
    let mounter = |name: &str, profile: Value| {
        let context = json!({"capabilities": {"add": ["SYS_ADMIN"]}, "appArmorProfile": profile});
        json!({"name": name, "securityContext": context})
    };
    let containers = [
        mounter("silent", Value::Null),
        mounter("default", json!({"type": "RuntimeDefault"})),
        mounter("unconfined", json!({"type": "Unconfined"})),
        json!({"name": "privileged", "securityContext": {"privileged": true}}),
    ];
    stand.start("kinds", json!({"containers": containers}))?;
    let mount = "busybox mount -t tmpfs none /tmp";
    for target in ["kinds/silent", "kinds/default"] {
        stand.is_confined(target, DEFAULT)?;
        stand.refuses(target, mount, "mount: ")?;
    }
    stand.exec(
        "kinds/silent",
        "echo x > /tmp/x; sleep 99 & kill $!; busybox ping -c 1 127.0.0.1",
    )?;
    for target in ["kinds/unconfined", "kinds/privileged"] {
        stand.is_confined(target, "unconfined")?;
        stand.exec(target, mount)?;
    }
    Ok(())
}

fn of_the_administrator(stand: &Stand) -> Result<()> {
    let script = "echo x > /tmp/closed; exec sleep 9999";
    stand.create("named", json!({
        "securityContext": {"runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"},
            "appArmorProfile": {"type": "Localhost", "localhostProfile": "no-closed"}},
        "volumes": [{"name": "tmp", "emptyDir": {}}],
        "containers": [{"command": ["sh", "-c", script], "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}],
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}]}))?;
    stand.is_held_back(
        "named",
        "AppArmor profile \"no-closed\" is not loaded on this node",
    )?;
    stand.machine.run(
        "echo 'profile no-closed flags=(attach_disconnected) { file, signal, deny /tmp/closed w, }' | apparmor_parser -K",
    )?;
    stand.runs("named")?;
    stand.is_confined("named", "no-closed (enforce)")?;
    stand.refuses("named", "echo x > /tmp/closed", DENIED)?;
    // Nor could its first process.
    stand.prints("named", "echo x > /tmp/open; ls /tmp", "open")?;
    let log = stand.kubectl.ok(&["logs", "named"])?;
    ensure!(log.contains(DENIED), "{log}");
    Ok(())
}
