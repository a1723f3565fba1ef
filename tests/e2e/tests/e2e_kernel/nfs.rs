//! Volumes of an NFS server, which is the machine's own kernel.

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use serde_json::{Value, json};

use crate::machine::{ADDRESS, GATEWAY, PATIENCE, output};
use crate::stand::Stand;

const MOUNTS: &str = "grep -c kubernetes.io~nfs /proc/mounts || true";

pub fn all(stand: &Stand) -> Result<()> {
    stand.machine.run(&format!(
        "mkdir -p /srv/shared /var/lib/nfs/sm /var/lib/nfs/sm.bak /run/rpcbind; touch /var/lib/nfs/etab /etc/exports
        modprobe nfsd; mount -t nfsd nfsd /proc/fs/nfsd
        rpcbind; exportfs -o rw,no_root_squash,no_subtree_check {ADDRESS}:/srv/shared; rpc.mountd
        rpc.nfsd --grace-time 10 --lease-time 10 2"
    ))?;
    shared(stand)?;
    unreachable(stand)?;
    lost(stand)
}

fn mounting(mut volume: Value) -> Value {
    volume["name"] = "data".into();
    json!({"volumes": [volume], "containers": [{"volumeMounts": [{"name": "data", "mountPath": "/data"}]}]})
}

fn export(server: impl ToString, path: &str) -> Value {
    json!({"nfs": {"server": server.to_string(), "path": path}})
}

fn are_mounted(stand: &Stand, count: usize) -> Result<()> {
    let found = stand.machine.run(MOUNTS)?;
    ensure!(
        found == count.to_string(),
        "{found} volumes are mounted, and not {count}"
    );
    Ok(())
}

fn shared(stand: &Stand) -> Result<()> {
    let mut volume = export(ADDRESS, "/srv/shared");
    stand.start("inline", mounting(volume.clone()))?;
    volume["mountOptions"] = json!(["nfsvers=3", "rsize=8192", "noexec"]);
    stand.claim("shared", volume)?;
    stand.start(
        "claimed",
        mounting(json!({"persistentVolumeClaim": {"claimName": "shared"}})),
    )?;
    let mut volume = export(ADDRESS, "/srv/shared");
    volume["nfs"]["readOnly"] = true.into();
    stand.start("reader", mounting(volume))?;
    stand.exec("inline", "echo one > /data/one")?;
    stand.prints("claimed", "echo two > /data/two; cat /data/one", "one")?;
    stand.prints("reader", "cat /data/one /data/two", "one\ntwo")?;
    stand.refuses("reader", "echo x > /data/three", "Read-only")?;
    for (pod, options) in [
        ("inline", &["rw", "vers=4.2"][..]),
        ("claimed", &["rw", "vers=3", "rsize=8192", "noexec"]),
    ] {
        let line = stand.exec(pod, "busybox grep ' /data ' /proc/mounts")?;
        println!("{pod}: {line}");
        let has = |option: &&str| line.split([' ', ',']).any(|it| it == *option);
        ensure!(options.iter().all(has), "{line}");
    }
    are_mounted(stand, 3)?;
    stand.delete(&["claimed", "reader"])?;
    are_mounted(stand, 1)?;
    let kept = stand.machine.run("cat /srv/shared/*")?;
    ensure!(kept == "one\ntwo", "{kept}");
    Ok(())
}

fn is_told(stand: &Stand, pod: &str, words: &str) -> Result<()> {
    let selector = format!("--field-selector=reason=FailedMount,involvedObject.name={pod}");
    let (told, _) = eventually(&format!("{pod} tells why it waits"), PATIENCE, || {
        // The watch ends by its limit; until then it costs nothing.
        let watch = [
            "get",
            "events",
            &selector,
            "--watch",
            "--request-timeout=3s",
            "-o=custom-columns=:message",
        ];
        let told = String::from_utf8(stand.kubectl.run(&watch)?.stdout)?;
        let line = told.lines().find(|line| line.contains(words));
        line.map(str::to_owned).with_context(|| told.clone())
    })?;
    println!("{pod}: {told}");
    Ok(())
}

/// A directory that is not exported, a machine that serves nothing, and one that says nothing at all.
fn unreachable(stand: &Stand) -> Result<()> {
    stand.create("unknown", mounting(export(ADDRESS, "/srv/other")))?;
    stand.create("refused", mounting(export(GATEWAY, "/srv")))?;
    is_told(stand, "unknown", "access denied by server")?;
    is_told(stand, "refused", "Connection refused")?;
    stand.delete(&["unknown", "refused"])?;
    let silence = "add table ip silence; add chain ip silence in { type filter hook input priority 0; }; \
        add rule ip silence in tcp dport 2049 drop";
    output(std::process::Command::new("nft").arg(silence))?;
    stand.create("silent", mounting(export(GATEWAY, "/srv")))?;
    stand.start("meanwhile", json!({}))?;
    is_told(stand, "silent", "the server has not answered")?;
    stand.delete(&["silent", "meanwhile"])?;
    are_mounted(stand, 1)
}

/// The server goes away under a pod: others start, the node is measured, and the pod can be deleted.
fn lost(stand: &Stand) -> Result<()> {
    stand.machine.run("rpc.nfsd 0")?;
    stand.exec("inline", "ls /data/three >/dev/null 2>&1 &")?;
    stand.start("after", json!({}))?;
    stand
        .kubectl
        .ok(&["get", "--raw", "/api/v1/nodes/guest/proxy/stats/summary"])?;
    stand.delete(&["inline"])?;
    are_mounted(stand, 0)
}
