//! Tests of NFS volumes. The NFS server runs in the kernel of the same QEMU virtual machine that acts as the node.

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use serde_json::{Value, json};

use crate::kernel::fixture::Fixture;
use crate::kernel::machine::{ADDRESS, GATEWAY, TIMEOUT, output};

const MOUNTS: &str = "grep -c kubernetes.io~nfs /proc/mounts || true";

pub fn check_all(fixture: &Fixture) -> Result<()> {
    fixture.machine.run(&format!(
        "mkdir -p /srv/shared /var/lib/nfs/sm /var/lib/nfs/sm.bak /run/rpcbind; touch /var/lib/nfs/etab /etc/exports
        modprobe nfsd; mount -t nfsd nfsd /proc/fs/nfsd
        rpcbind; exportfs -o rw,no_root_squash,no_subtree_check {ADDRESS}:/srv/shared; rpc.mountd
        rpc.nfsd --grace-time 10 --lease-time 10 2"
    ))?;
    shared(fixture)?;
    unreachable(fixture)?;
    server_failure(fixture)
}

pub fn mounting(mut volume: Value) -> Value {
    volume["name"] = "data".into();
    json!({"volumes": [volume], "containers": [{"volumeMounts": [{"name": "data", "mountPath": "/data"}]}]})
}

fn export(server: impl ToString, path: &str) -> Value {
    json!({"nfs": {"server": server.to_string(), "path": path}})
}

fn expect_mount_count(fixture: &Fixture, count: usize) -> Result<()> {
    let found = fixture.machine.run(MOUNTS)?;
    ensure!(
        found == count.to_string(),
        "{found} volumes are mounted, expected {count}"
    );
    Ok(())
}

fn shared(fixture: &Fixture) -> Result<()> {
    let mut volume = export(ADDRESS, "/srv/shared");
    fixture.start("inline", mounting(volume.clone()))?;
    volume["mountOptions"] = json!(["nfsvers=3", "rsize=8192", "noexec"]);
    fixture.claim("shared", volume)?;
    fixture.start(
        "claimed",
        mounting(json!({"persistentVolumeClaim": {"claimName": "shared"}})),
    )?;

    let mut volume = export(ADDRESS, "/srv/shared");
    volume["nfs"]["readOnly"] = true.into();
    fixture.start("reader", mounting(volume))?;
    fixture.exec("inline", "echo one > /data/one")?;
    fixture.expect_output("claimed", "echo two > /data/two; cat /data/one", "one")?;
    fixture.expect_output("reader", "cat /data/one /data/two", "one\ntwo")?;
    fixture.expect_failure("reader", "echo x > /data/three", "Read-only")?;
    for (pod, options) in [
        ("inline", &["rw", "vers=4.2"][..]),
        ("claimed", &["rw", "vers=3", "rsize=8192", "noexec"]),
    ] {
        let line = fixture.exec(pod, "busybox grep ' /data ' /proc/mounts")?;
        println!("{pod}: {line}");
        let has = |option: &&str| line.split([' ', ',']).any(|it| it == *option);
        ensure!(options.iter().all(has), "{line}");
    }

    expect_mount_count(fixture, 3)?;
    fixture.delete(&["claimed", "reader"])?;
    expect_mount_count(fixture, 1)?;
    fixture.machine.time_repair(
        "umount -l $(grep kubernetes.io~nfs /proc/mounts | cut -d ' ' -f 2)",
        "grep -q kubernetes.io~nfs /proc/mounts",
    )?;
    let content = fixture.machine.run("cat /srv/shared/*")?;
    ensure!(content == "one\ntwo", "{content}");
    Ok(())
}

pub fn wait_for_mount_failure(fixture: &Fixture, pod: &str, expected: &str) -> Result<()> {
    let selector = format!("--field-selector=reason=FailedMount,involvedObject.name={pod}");
    let (events, _) = eventually(&format!("{pod} reports why it is waiting"), TIMEOUT, || {
        // Wait for the pod's events with `kubectl get --watch`, which runs until its request timeout expires. Unlike
        // polling, a watch uses no CPU while it waits.
        let watch = [
            "get",
            "events",
            &selector,
            "--watch",
            "--request-timeout=3s",
            "-o=custom-columns=:message",
        ];
        let events = String::from_utf8(fixture.kubectl.run(&watch)?.stdout)?;
        let line = events.lines().find(|line| line.contains(expected));
        line.map(str::to_owned).with_context(|| events.clone())
    })?;
    println!("{pod}: {events}");
    Ok(())
}

/// Checks that pods report why an NFS mount fails. There are three cases: the directory is not exported, the NFS host
/// refuses connections, and the NFS host drops packets.
fn unreachable(fixture: &Fixture) -> Result<()> {
    fixture.create("unknown", mounting(export(ADDRESS, "/srv/other")))?;
    fixture.create("refused", mounting(export(GATEWAY, "/srv")))?;
    wait_for_mount_failure(fixture, "unknown", "access denied by server")?;
    wait_for_mount_failure(fixture, "refused", "Connection refused")?;
    fixture.delete(&["unknown", "refused"])?;
    let silence = "add table ip silence; add chain ip silence in { type filter hook input priority 0; }; \
        add rule ip silence in tcp dport 2049 drop";
    output(std::process::Command::new("nft").arg(silence))?;
    fixture.create("silent", mounting(export(GATEWAY, "/srv")))?;
    fixture.start("meanwhile", json!({}))?;
    wait_for_mount_failure(fixture, "silent", "the server did not respond")?;
    fixture.delete(&["silent", "meanwhile"])?;
    expect_mount_count(fixture, 1)
}

/// Stops the NFS server while a pod uses it. Other pods must still start, node statistics must work, and the pod must
/// be deletable.
fn server_failure(fixture: &Fixture) -> Result<()> {
    fixture.machine.run("rpc.nfsd 0")?;
    fixture.exec("inline", "ls /data/three >/dev/null 2>&1 &")?;
    fixture.start("after", json!({}))?;
    fixture
        .kubectl
        .ok(&["get", "--raw", "/api/v1/nodes/guest/proxy/stats/summary"])?;
    fixture.delete(&["inline"])?;
    expect_mount_count(fixture, 0)
}
