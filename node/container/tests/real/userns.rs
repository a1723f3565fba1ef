//! Pods whose users are not the host's.

use std::os::unix::fs::{MetadataExt, chown};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use trireme_container::{ContainerError, ExecSpec, Mount, MountSource, PodSandbox, can_have_users};

use crate::cases;
use crate::lifecycle::bind;
use crate::stand::Stand;

cases![
    root_is_nobody_outside,
    files_keep_their_owners,
    more_processes_join,
    users_beyond_the_pods_are_refused,
    a_process_namespace_is_shared_below,
];

/// Far from what anybody else may use here.
const FIRST: u32 = 65_536 * 900;

async fn sandbox(stand: &Stand, first: u32) -> PodSandbox {
    let made = stand.sandbox_with(|spec| {
        spec.pod_uid = format!("users-{first}");
        spec.first_user = Some(first);
        spec.sysctls = [("kernel.msgmax".to_string(), "9000".to_string())].into();
    });
    made.await
}

async fn root_is_nobody_outside() {
    if !can_have_users() {
        return trireme_skip::skip("this host does not support user namespaces for pods");
    }
    let stand = Stand::new().await;
    let sandbox = sandbox(&stand, FIRST).await;
    let script = "id -u; tr -s ' ' < /proc/self/uid_map; hostname; cat /proc/sys/kernel/msgmax; \
        echo named > /dev/stdout; ip link set lo up && echo network; mknod /tmp/sda b 8 0 || echo no device; \
        echo > /dev/null && echo null; ls /sys/class/net | grep -x lo; sleep 1000";
    let mut spec = stand.spec_in(&sandbox, "own", &["/bin/sh", "-c", script]);
    spec.capabilities.add.push("NET_ADMIN".to_string());
    let started = stand.runtime.create_and_start(&spec).await.expect("start");
    crate::lifecycle::wait_for_log(&stand, "own", "stdout F lo").await;
    let texts = stand.log("own");
    let texts: Vec<&str> = texts
        .iter()
        .filter_map(|it| it.strip_prefix("stdout F "))
        .collect();
    let map = format!(" 0 {FIRST} 65536");
    assert_eq!(
        texts,
        [
            "0",
            &map,
            "web-0",
            "9000",
            "named",
            "network",
            "no device",
            "null",
            "lo"
        ]
    );
    let status = std::fs::read_to_string(format!("/proc/{}/status", started.pid));
    let status = status.expect("status");
    assert!(
        status.contains(&format!("Uid:\t{FIRST}\t{FIRST}")),
        "{status}"
    );
    // Another pod's are others.
    let other = self::sandbox(&stand, FIRST + 65_536).await;
    let (_, text) = stand
        .run(&stand.spec_in(&other, "other", &["/bin/cat", "/proc/self/gid_map"]))
        .await;
    assert!(text[0].contains(&(FIRST + 65_536).to_string()), "{text:?}");
    stand.finish().await;
}

/// What a volume and an image hold belongs to the same users inside and outside.
async fn files_keep_their_owners() {
    if !can_have_users() {
        return;
    }
    let stand = Stand::new().await;
    let sandbox = sandbox(&stand, FIRST).await;
    let volume = stand.directory.join("volume");
    std::fs::create_dir(&volume).expect("volume");
    let own = volume.join("own");
    std::fs::write(&own, "of user 1000\n").expect("file");
    chown(&own, Some(1000), Some(1000)).expect("chown");
    let script = "stat -c %u:%g /volume/own /bin/busybox /volume/below /image /work; \
        echo x > /volume/new; echo x > /root/new; cat /volume/own";
    let mut spec = stand.spec_in(&sandbox, "files", &["/bin/sh", "-c", script]);
    spec.cwd = "/work".into();
    let path = volume.display().to_string();
    spec.mounts.push(bind(&path, "/volume", false));
    spec.mounts.push(Mount {
        destination: "/below".into(),
        source: MountSource::Bind {
            path: volume.clone(),
            sub_path: Some("below".into()),
        },
        ..bind("", "", false)
    });
    spec.mounts.push(Mount {
        destination: "/image".into(),
        source: MountSource::Image,
        ..bind("", "", false)
    });
    let (code, text) = stand.run(&spec).await;
    assert_eq!(code, 0, "{text:?}");
    assert_eq!(
        text,
        ["1000:1000", "0:0", "0:0", "0:0", "0:0", "of user 1000"]
    );
    let owner = |path: std::path::PathBuf| std::fs::metadata(path).expect("file").uid();
    assert_eq!(owner(volume.join("new")), 0);
    // What changed of the image lies there as the host knows the pod's users.
    assert_eq!(
        owner(stand.runtime.changes("files").join("root/new")),
        FIRST
    );
    stand.finish().await;
}

async fn more_processes_join() {
    if !can_have_users() {
        return;
    }
    let stand = Stand::new().await;
    let sandbox = sandbox(&stand, FIRST).await;
    let spec = stand.spec_in(&sandbox, "main", &["/bin/sleep", "1000"]);
    let started = stand.runtime.create_and_start(&spec).await.expect("start");
    let script = "for n in user net ipc uts pid mnt; do readlink /proc/self/ns/$n; done; id -u; hostname; \
        echo $GREETING > /dev/stdout; exit 7";
    let arguments = ["/bin/sh", "-c", script].map(str::to_string);
    let limit = Duration::from_secs(20);
    let output = stand
        .runtime
        .exec_collect("main", &arguments, limit, 4096)
        .await;
    let output = output.expect("exec");
    let text = String::from_utf8_lossy(&output.output).into_owned();
    let mut expected: Vec<String> = ["user", "net", "ipc", "uts", "pid", "mnt"]
        .iter()
        .map(|kind| {
            let link = std::fs::read_link(format!("/proc/{}/ns/{kind}", started.pid));
            link.expect("namespace").display().to_string()
        })
        .collect();
    expected.extend(["0", "web-0", "hello"].map(str::to_string));
    assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    assert_eq!(output.status.exit_code, 7);

    let missing = stand
        .runtime
        .exec_collect("main", &["nothing".to_string()], limit, 4096)
        .await;
    assert_eq!(
        missing.expect_err("no such program").to_string(),
        "unable to start container process: exec: \"nothing\": executable file not found in $PATH"
    );
    let order = ExecSpec {
        args: ["/bin/sh", "-c", "tty"].map(str::to_string).to_vec(),
        tty: true,
        ..ExecSpec::default()
    };
    let mut exec = stand.runtime.exec("main", &order).await.expect("exec");
    let mut seen = Vec::new();
    let mut stdout = exec.stdout.take().expect("stdout");
    stdout.read_to_end(&mut seen).await.expect("read");
    let seen = String::from_utf8_lossy(&seen).into_owned();
    assert!(seen.contains("/dev/pts/"), "{seen:?}");
    assert_eq!(exec.wait().await.expect("status").exit_code, 0);
    stand.finish().await;
}

async fn users_beyond_the_pods_are_refused() {
    let stand = Stand::new().await;
    let mut spec = stand.spec("beyond", "true");
    spec.user.uid = 65_536;
    spec.namespaces.users = Some(trireme_container::Users {
        namespace: "/proc/self/ns/user".into(),
        first: FIRST,
    });
    let refused = stand.runtime.create_and_start(&spec).await;
    let error = refused.expect_err("it has no such user");
    assert!(
        matches!(error, ContainerError::InvalidSpec { .. }),
        "{error}"
    );
    assert!(error.to_string().contains("65536 is not among"), "{error}");
    stand.finish().await;
}

async fn a_process_namespace_is_shared_below() {
    if !can_have_users() {
        return;
    }
    let stand = Stand::new().await;
    let sandbox = stand.sandbox_with(|spec| {
        spec.pod_uid = "shared-users".to_string();
        spec.first_user = Some(FIRST);
        spec.share_process_namespace = true;
    });
    let sandbox = sandbox.await;
    let first = stand.spec_in(&sandbox, "first", &["/bin/sleep", "5152"]);
    stand.runtime.create_and_start(&first).await.expect("start");
    let second = stand.spec_in(&sandbox, "second", &["/bin/ps"]);
    let (_, text) = stand.run(&second).await;
    assert!(text.iter().any(|line| line.contains("5152")), "{text:#?}");
    stand.finish().await;
}
