//! Labels of SELinux, under `guest/policy.cil`, which is enforced.

use anyhow::{Context, Result, ensure};
use e2e::eventually;
use serde_json::{Value, json};

use crate::machine::PATIENCE;
use crate::stand::{DATA, Stand};

pub const ENFORCE: &str = "mount -t selinuxfs selinux /sys/fs/selinux
dd if=/etc/selinux/test/policy of=/sys/fs/selinux/load bs=1M
echo 1 > /sys/fs/selinux/enforce
echo SELINUXTYPE=test > /etc/selinux/config";
const DENIED: &str = "Permission denied";
const HOST: &str = "system_u:system_r:host_t:s0";
const CONTAINER: &str = "system_u:system_r:container_t";
/// Writes to all that a container has of its own, and reads what the node gives it.
const USE_ALL: &str = "for it in /x /dev/x /dev/shm/x /dev/termination-log /disk/x /memory/x /part/x /dev/null /dev/ptmx /dev/stderr
    do echo x > $it; done; : > /dev/mqueue/x
    cat /etc/hosts /etc/resolv.conf /var/run/secrets/kubernetes.io/serviceaccount/token >/dev/null
    cat /settings/word";

pub fn all(stand: &Stand) -> Result<()> {
    without_types_for_containers(stand)?;
    let level = apart(stand)?;
    named(stand, &level)?;
    claimed(stand)?;
    stand.gateway_runs(CONTAINER)
}

fn name_types(stand: &Stand, process: &str) -> Result<()> {
    let script = format!(
        "cat > /etc/selinux/test/contexts/lxc_contexts <<END
process = \"system_u:system_r:{process}:s0\"
file = \"system_u:object_r:container_file_t:s0\"
ro_file = \"system_u:object_r:container_ro_file_t:s0\"
END"
    );
    stand.machine.run(&script).map(drop)
}

/// As Debian 12's policy is: pods run as the node does, unless they ask for more.
fn without_types_for_containers(stand: &Stand) -> Result<()> {
    name_types(stand, "absent_t")?;
    stand.start("plain", json!({}))?;
    stand.is_confined("plain", HOST)?;
    stand.create(
        "asks",
        json!({"securityContext": {"seLinuxOptions": {"level": "s0:c1"}}}),
    )?;
    stand.is_held_back("asks", "the node's policy has nothing for containers")?;
    name_types(stand, "container_t")?;
    stand.runs("asks")?;
    stand.is_confined("asks", &format!("{CONTAINER}:s0:c1"))
}

/// A pod with volumes of all sorts, one of them the host's.
fn with_volumes(options: Value, containers: &[(&str, Value)]) -> Value {
    let mut mounts = ["disk", "memory", "settings", "host"]
        .map(|name| json!({"name": name, "mountPath": format!("/{name}")}))
        .to_vec();
    mounts.push(json!({"name": "disk", "mountPath": "/part", "subPath": "part"}));
    let container = |(name, context): &(&str, Value)| json!({"name": name, "tty": *name == "restricted", "securityContext": context, "volumeMounts": mounts});
    json!({"securityContext": {"seLinuxOptions": options},
        "containers": containers.iter().map(container).collect::<Vec<_>>(),
        "volumes": [{"name": "disk", "emptyDir": {}}, {"name": "memory", "emptyDir": {"medium": "Memory"}},
            {"name": "settings", "configMap": {"name": "settings"}}, {"name": "host", "hostPath": {"path": "/host"}}]})
}

fn set_word(stand: &Stand, word: &str) -> Result<()> {
    stand.apply(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}, "data": {"word": word}}))
}

/// Pods that name nothing have a level each. Answers that of the first, whose `/disk` others find at `/theirs`.
fn apart(stand: &Stand) -> Result<String> {
    set_word(stand, "first")?;
    stand.machine.run("mkdir /host; echo host > /host/file")?;
    let restricted = json!({"runAsUser": 1000, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}});
    let containers = [
        ("main", json!({})),
        ("restricted", restricted),
        ("privileged", json!({"privileged": true})),
    ];
    stand.start("owner", with_volumes(Value::Null, &containers))?;
    let label = stand.exec("owner", "cat /proc/1/attr/current")?;
    let level = label
        .strip_prefix(&format!("{CONTAINER}:"))
        .filter(|it| it.contains(",c"));
    let level = level.with_context(|| label.clone())?;
    stand.is_confined("owner", &label)?;
    stand.is_confined("owner/restricted", &label)?;
    stand.is_confined("owner/privileged", HOST)?;
    stand.prints("owner", USE_ALL, "first")?;
    stand.prints("owner/restricted", "cat /disk/x", "x")?;
    stand.refuses("owner", "cat /host/file", DENIED)?;
    stand.prints("owner/privileged", "cat /host/file", "host")?;
    set_word(stand, "second")?;
    eventually("the new word can be read", PATIENCE, || {
        stand.prints("owner", "cat /settings/word", "second")
    })?;

    stand.start("stranger", looking(stand, Value::Null)?)?;
    let other = stand.exec("stranger", "cat /proc/1/attr/current")?;
    ensure!(other.starts_with(CONTAINER) && other != label, "{other}");
    stand.refuses("stranger", "cat /theirs/x", DENIED)?;
    println!("stranger: {other}, and is refused the files of owner");
    Ok(level.to_owned())
}

/// A pod that has the `/disk` of the pod `owner` at `/theirs`.
fn looking(stand: &Stand, options: Value) -> Result<Value> {
    let uid = stand.field("owner", ".metadata.uid")?;
    let path = format!("{DATA}/pods/{uid}/volumes/kubernetes.io~empty-dir/disk");
    Ok(json!({"securityContext": {"seLinuxOptions": options},
        "volumes": [{"name": "theirs", "hostPath": {"path": path, "type": "Directory"}}],
        "containers": [{"volumeMounts": [{"name": "theirs", "mountPath": "/theirs"}]}]}))
}

fn named(stand: &Stand, level_of_owner: &str) -> Result<()> {
    stand.start("friend", looking(stand, json!({"level": level_of_owner}))?)?;
    stand.prints("friend", "cat /theirs/x", "x")?;

    let all =
        json!({"user": "other_u", "role": "other_r", "type": "reader_t", "level": "s0:c8,c9"});
    let containers = [("main", json!({})), ("own", json!({"seLinuxOptions": all}))];
    stand.start(
        "named",
        with_volumes(json!({"level": "s0:c5,c6"}), &containers),
    )?;
    stand.is_confined("named", &format!("{CONTAINER}:s0:c5,c6"))?;
    stand.is_confined("named/own", "other_u:other_r:reader_t:s0:c8,c9")?;
    stand.prints("named", USE_ALL, "second")?;
    stand.prints(
        "named/own",
        "cat /host/file /settings/word; : < /etc/hosts; echo y > /disk/y; : > /dev/mqueue/y",
        "host\nsecond",
    )?;

    stand.create(
        "unknown",
        json!({"securityContext": {"seLinuxOptions": {"type": "absent_t", "level": "s0"}}}),
    )?;
    stand.is_held_back("unknown", "knows no label system_u:system_r:absent_t:s0")
}

/// What a volume holds goes to the pod that has it now; what a link in it leads to does not.
fn claimed(stand: &Stand) -> Result<()> {
    stand.machine.run(
        "mkdir -p /volume/below; echo old > /volume/below/file; ln -s /host/file /volume/link",
    )?;
    let here = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["guest"]});
    stand.claim(
        "local",
        json!({"local": {"path": "/volume"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}}}),
    )?;
    let spec = json!({
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "local"}}, {"name": "host", "hostPath": {"path": "/host/file"}}],
        "containers": [{"volumeMounts": [{"name": "data", "mountPath": "/data"}, {"name": "host", "mountPath": "/host/file"}]}]});
    for (pod, content) in [
        ("earlier", "old\nearlier"),
        ("later", "old\nearlier\nlater"),
    ] {
        stand.start(pod, spec.clone())?;
        stand.prints(
            pod,
            &format!("echo {pod} >> /data/below/file; cat /data/below/file"),
            content,
        )?;
        stand.refuses(pod, "cat /data/link", DENIED)?;
        stand.delete(&[pod])?;
    }
    Ok(())
}
