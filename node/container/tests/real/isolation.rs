//! Tests of container isolation: namespaces, mounts, capabilities, seccomp, devices and cgroup limits.

use std::os::unix::fs::MetadataExt;

use trireme_container::{Device, Mount, MountSource, PodSandbox, Propagation, Qos, Seccomp};

use crate::cases;
use crate::fixture::Fixture;
use crate::lifecycle::bind;

cases![
    pods_share_hostname_ipc_and_shm,
    failed_sandbox_is_cleaned_up,
    unmounted_sandbox_is_recreated,
    identity_and_capabilities,
    mounts_match_spec,
    sub_paths_stay_inside,
    read_only_rootfs_rejects_writes,
    image_volumes_are_writable,
    proc_is_masked_unless_privileged,
    unmasked_proc_has_no_mounts_below_it,
    only_requested_devices_are_accessible,
    limits_are_set,
    qos_weights_follow_cpu_requests,
    pod_memory_limit_is_enforced,
    shared_pid_namespaces_show_neighbours,
    containers_can_use_host_namespaces,
    layers_are_stacked,
    default_seccomp_profile_denies_unshare,
    localhost_seccomp_profile_is_loaded,
    stats_report_usage,
];

async fn pods_share_hostname_ipc_and_shm() {
    let fixture = Fixture::new().await;
    let (code, text) = fixture
        .run(&fixture.spec(
            "a",
            "hostname; echo shared > /dev/shm/x; readlink /proc/self/ns/ipc",
        ))
        .await;
    assert_eq!((code, text[0].as_str()), (0, "web-0"));
    let (_, other) = fixture
        .run(&fixture.spec("b", "hostname; cat /dev/shm/x; readlink /proc/self/ns/ipc"))
        .await;
    assert_eq!(other[..2], ["web-0", "shared"]);
    assert_eq!(
        text[1], other[2],
        "containers of a pod must share the IPC namespace"
    );
    let host = std::fs::read_link("/proc/self/ns/ipc").expect("link");
    assert_ne!(text[1], host.display().to_string());
    fixture.finish().await;
}

async fn failed_sandbox_is_cleaned_up() {
    let fixture = Fixture::new().await;
    let mut sandbox_spec = fixture.sandbox().spec.clone();
    sandbox_spec.pod_uid = "unlucky".to_string();
    sandbox_spec.share_process_namespace = true;
    // Make writing `sandbox.json` fail, by creating a directory at the path of its temporary file.
    let pod = fixture.directory.join("state/pods/unlucky");
    std::fs::create_dir_all(pod.join("sandbox.json.new")).expect("directory");
    let rejected = fixture.runtime.create_sandbox(&sandbox_spec).await;
    rejected.expect_err("writing the sandbox state should fail");
    assert!(!pod.exists(), "the failed sandbox left files behind");
    let created = fixture.runtime.create_sandbox(&sandbox_spec).await;
    created.expect("a retry should succeed");
    fixture.finish().await;
}

/// A sandbox is recreated if its mounts were unmounted externally without a reboot.
async fn unmounted_sandbox_is_recreated() {
    let fixture = Fixture::new().await;
    let sandbox_spec = fixture.sandbox().spec.clone();
    let pod = fixture
        .directory
        .join("state/pods")
        .join(&sandbox_spec.pod_uid);
    for name in ["shm", "ipc", "uts"] {
        let all_intact = |all: &[PodSandbox]| all.iter().all(PodSandbox::is_intact);
        assert!(all_intact(&fixture.runtime.sandboxes().expect("list")));
        let lazily = nix::mount::MntFlags::MNT_DETACH;
        nix::mount::umount2(&pod.join(name), lazily).expect("unmount");
        assert!(
            !all_intact(&fixture.runtime.sandboxes().expect("list")),
            "{name}"
        );
        let created = fixture.runtime.create_sandbox(&sandbox_spec).await;
        assert!(created.expect("recreate the sandbox").is_intact(), "{name}");
    }
    let (code, text) = fixture.run(&fixture.spec("a", "hostname")).await;
    assert_eq!((code, text[0].as_str()), (0, "web-0"));
    fixture.finish().await;
}

async fn identity_and_capabilities() {
    let fixture = Fixture::new().await;
    let show =
        "id -u; id -g; id -G; grep -E 'CapEff|CapBnd|NoNewPrivs' /proc/self/status | tr -d '\\t'";
    let mut spec = fixture.spec("plain", show);
    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text[..3], ["0", "0", "0"]);
    assert_eq!(
        text[3..],
        [
            "CapEff:00000000a80425fb",
            "CapBnd:00000000a80425fb",
            "NoNewPrivs:0"
        ]
    );
    spec = fixture.spec("user", show);
    spec.user.uid = 1000;
    spec.user.gid = 2000;
    spec.user.supplemental_gids = vec![3000, 4000];
    spec.no_new_privileges = true;
    spec.capabilities.drop = vec!["all".to_string()];
    spec.capabilities.add = vec!["NET_BIND_SERVICE".to_string()];

    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text[..3], ["1000", "2000", "2000 3000 4000"]);
    assert_eq!(
        text[3..],
        [
            "CapEff:0000000000000000",
            "CapBnd:0000000000000400",
            "NoNewPrivs:1"
        ]
    );
    fixture.finish().await;
}

async fn mounts_match_spec() {
    let fixture = Fixture::new().await;
    let volume = fixture.directory.join("volume");
    std::fs::create_dir_all(&volume).expect("volume");
    std::fs::write(volume.join("file"), "content\n").expect("file");
    let path = volume.display().to_string();
    let mut spec = fixture.spec(
        "mounts",
        "cat /deep/er/ro/file; touch /deep/er/ro/x 2>/dev/null || echo refused; touch /rw/new; \
         cat /etc/hosts; touch /scratch/x; grep scratch /proc/self/mounts | grep -o size=.*k; pwd; \
         stat -c %a /scratch",
    );
    spec.mounts.push(bind(&path, "/deep/er/ro", true));
    spec.mounts.push(bind(&path, "/rw", false));
    spec.mounts
        .push(bind(&format!("{path}/file"), "/etc/hosts", false));
    spec.mounts.push(Mount {
        destination: "/scratch".into(),
        source: MountSource::Tmpfs {
            size_bytes: Some(1024 * 1024),
            mode: 0o1777,
        },
        read_only: false,
        recursive_read_only: false,
        propagation: Default::default(),
    });

    // Use a working directory that does not exist in the image. The runtime must create it.
    spec.cwd = "/made/here".into();
    let (code, text) = fixture.run(&spec).await;
    assert_eq!(code, 0, "{text:?}");
    assert_eq!(
        text[..],
        [
            "content",
            "refused",
            "content",
            "size=1024k",
            "/made/here",
            "1777"
        ]
    );
    assert!(volume.join("new").exists());
    fixture.finish().await;
}

async fn sub_paths_stay_inside() {
    let fixture = Fixture::new().await;
    let volume = fixture.directory.join("volume");
    std::fs::create_dir_all(volume.join("etc")).expect("volume");
    std::fs::write(volume.join("etc/name"), "inside\n").expect("file");
    std::os::unix::fs::symlink("etc", volume.join("link")).expect("link");
    let mut spec = fixture.spec("sub", "cat /data/name; ls -d /new");
    for (sub_path, destination) in [("link", "/data"), ("made/new", "/new")] {
        spec.mounts.push(Mount {
            destination: destination.into(),
            source: MountSource::Bind {
                path: volume.clone(),
                sub_path: Some(sub_path.into()),
            },
            read_only: false,
            recursive_read_only: false,
            propagation: Default::default(),
        });
    }
    let (code, text) = fixture.run(&spec).await;
    assert_eq!(
        (code, &text[..]),
        (0, &["inside".to_string(), "/new".to_string()][..])
    );
    assert!(volume.join("made/new").is_dir());

    std::fs::remove_file(volume.join("link")).expect("unlink");
    std::os::unix::fs::symlink("/etc", volume.join("link")).expect("link");
    let mut escaping = fixture.spec("escaping", "true");
    escaping.mounts = spec.mounts;
    let error = fixture
        .runtime
        .create_and_start(&escaping)
        .await
        .expect_err("the start must fail");
    assert!(error.to_string().contains("outside the volume"), "{error}");
    fixture.finish().await;
}

async fn read_only_rootfs_rejects_writes() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec(
        "ro",
        "touch /x 2>/dev/null || echo refused; touch /dev/shm/ok && echo ok",
    );
    spec.read_only_rootfs = true;
    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text, ["refused", "ok"]);
    fixture.finish().await;
}

async fn image_volumes_are_writable() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec(
        "volumes",
        "touch /x 2>/dev/null || echo root refuses; touch /scratch/deep/x && ls /scratch/deep; \
         touch /etc/x && ls /etc | grep -c .",
    );
    spec.read_only_rootfs = true;
    for destination in ["/scratch/deep", "/etc"] {
        spec.mounts.push(Mount {
            destination: destination.into(),
            source: MountSource::Image,
            read_only: false,
            recursive_read_only: false,
            propagation: trireme_container::Propagation::None,
        });
    }
    let (code, text) = fixture.run(&spec).await;
    assert_eq!(code, 0, "{text:?}");
    assert_eq!(text[..2], ["root refuses", "x"]);
    assert_ne!(
        text[2], "1",
        "the image's files in the volume must be preserved"
    );
    fixture.finish().await;
}

async fn default_seccomp_profile_denies_unshare() {
    let fixture = Fixture::new().await;
    let script = "grep Seccomp: /proc/self/status | tr -d '\\t'; \
                  unshare -U true 2>&1 | grep -c 'not permitted'; (true) && echo forks";
    let mut spec = fixture.spec("default", script);
    let (_, free) = fixture.run(&spec).await;
    assert_eq!(free, ["Seccomp:0", "0", "forks"]);
    spec.id = "confined".to_string();
    spec.log = trireme_container::LogSpec::at(fixture.log_path("confined"));
    spec.seccomp = Seccomp::RuntimeDefault;

    let (_, confined) = fixture.run(&spec).await;
    assert_eq!(confined, ["Seccomp:2", "1", "forks"]);
    spec.id = "user".to_string();
    spec.log = trireme_container::LogSpec::at(fixture.log_path("user"));
    spec.user.uid = 1000;

    let (_, user) = fixture.run(&spec).await;
    assert_eq!(user, confined);
    spec.id = "no-more".to_string();
    spec.log = trireme_container::LogSpec::at(fixture.log_path("no-more"));
    spec.no_new_privileges = true;

    let (_, no_more) = fixture.run(&spec).await;
    assert_eq!(no_more, confined);
    spec.user.uid = 0;
    spec.no_new_privileges = false;
    // With `CAP_SYS_ADMIN`, the seccomp profile allows the container to create namespaces.
    spec.id = "admin".to_string();
    spec.log = trireme_container::LogSpec::at(fixture.log_path("admin"));
    spec.capabilities.add = vec!["SYS_ADMIN".to_string()];

    let (_, admin) = fixture.run(&spec).await;
    assert_eq!(admin, ["Seccomp:2", "0", "forks"]);
    fixture.finish().await;
}

async fn localhost_seccomp_profile_is_loaded() {
    let fixture = Fixture::new().await;
    let profile = fixture.directory.join("profile.json");
    let text = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
        {"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28}]}"#;
    std::fs::write(&profile, text).expect("profile");
    let mut spec = fixture.spec("local", "mkdir /tmp/x 2>&1 | grep -c 'No space'");
    spec.seccomp = Seccomp::Localhost(profile.clone());
    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text, ["1"]);
    std::fs::remove_file(&profile).expect("removed");
    spec.id = "missing".to_string();
    let rejected = fixture.runtime.create_and_start(&spec).await;
    let message = rejected
        .expect_err("the profile file is missing")
        .to_string();
    assert!(message.contains("cannot load seccomp profile"), "{message}");
    fixture.finish().await;
}

async fn proc_is_masked_unless_privileged() {
    let fixture = Fixture::new().await;
    let script = "echo 1 2>/dev/null > /proc/sys/vm/drop_caches || echo refused; \
                  head -c 1 /proc/keys | wc -c; touch /sys/x 2>&1 | grep -o Read-only; \
                  ls /sys/fs/cgroup | wc -l";
    let (_, text) = fixture.run(&fixture.spec("masked", script)).await;
    assert_eq!(text[..3], ["refused", "0", "Read-only"]);
    let mut spec = fixture.spec(
        "privileged",
        "test -w /proc/sys/vm/drop_caches && echo open; \
        grep CapEff /proc/self/status | tr -d '\\t'",
    );
    spec.privileged = true;
    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text[0], "open");
    assert_ne!(text[1], "CapEff:00000000a80425fb");
    fixture.finish().await;
}

async fn unmasked_proc_has_no_mounts_below_it() {
    let fixture = Fixture::new().await;
    let script = "grep ' /proc/' /proc/mounts | wc -l";
    let (_, text) = fixture.run(&fixture.spec("default", script)).await;
    assert_ne!(text[0], "0");

    let mut spec = fixture.spec("unmasked", script);
    spec.unmasked_proc = true;
    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text[0], "0");
    fixture.finish().await;
}

async fn only_requested_devices_are_accessible() {
    let fixture = Fixture::new().await;
    let script = "mknod /dev/mem1 c 1 1; head -c 1 /dev/mem1 2>&1 | grep -o 'not permitted'; \
                  head -c 3 /dev/zero | wc -c; stat -c '%a %n' /dev/null /dev/tty; \
                  ls /dev/my 2>/dev/null";
    let (_, text) = fixture.run(&fixture.spec("none", script)).await;
    assert_eq!(
        text[..],
        ["not permitted", "3", "666 /dev/null", "666 /dev/tty"]
    );
    let mut spec = fixture.spec("one", "head -c 2 /dev/my | wc -c");
    spec.devices.push(Device {
        host_path: "/dev/zero".into(),
        container_path: "/dev/my".into(),
        permissions: "rw".to_string(),
    });
    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text, ["2"]);
    // A device can be exposed at a path outside `/dev`, as Kubernetes `volumeDevices` allows.
    let mut spec = fixture.spec("elsewhere", "head -c 2 /disks/one | wc -c");
    spec.devices.push(Device {
        host_path: "/dev/zero".into(),
        container_path: "/disks/one".into(),
        permissions: "r".to_string(),
    });
    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text, ["2"]);

    // CSI drivers mount the host's `/dev` into their containers. Check that such a mount leaves the host's `/dev`
    // unchanged, and that a second container can mount it again.
    let before = std::fs::symlink_metadata("/dev/ptmx").expect("ptmx").ino();
    for id in ["host", "host-again"] {
        let script = "test -c /dev/null && test ! -e /dev/my && echo there";
        let mut spec = fixture.spec(id, script);
        spec.privileged = true;
        let host = Mount {
            destination: "/dev".into(),
            source: MountSource::Bind {
                path: "/dev".into(),
                sub_path: None,
            },
            read_only: false,
            recursive_read_only: false,
            propagation: Propagation::None,
        };
        spec.mounts.insert(0, host);
        spec.devices.push(Device {
            host_path: "/dev/zero".into(),
            container_path: "/dev/my".into(),
            permissions: "rw".to_string(),
        });
        let (_, text) = fixture.run(&spec).await;
        assert_eq!(text, ["there"]);
    }
    let after = std::fs::symlink_metadata("/dev/ptmx").expect("ptmx").ino();
    assert_eq!(before, after);

    // An empty volume at `/dev` gets the standard devices and symlinks, also when the container restarts. A privileged
    // container also gets the host's other devices.
    let empty = fixture.directory.join("empty");
    std::fs::create_dir(&empty).expect("directory");
    let host_device = [
        "/dev/kmsg",
        "/dev/fuse",
        "/dev/net/tun",
        "/dev/loop-control",
    ]
    .into_iter()
    .find(|path| std::path::Path::new(path).exists())
    .expect("a device of the host other than the standard ones");
    let script = format!(
        "head -c 2 /dev/zero | wc -c; \
         for name in fd stdin stdout stderr ptmx; do readlink /dev/$name; done; \
         test -c /dev/ptmx && echo terminals; \
         test -c {host_device} && echo present || echo absent"
    );
    for (id, privileged) in [
        ("empty", false),
        ("empty-again", false),
        ("empty-privileged", true),
    ] {
        let mut spec = fixture.spec(id, &script);
        spec.privileged = privileged;
        let volume = Mount {
            destination: "/dev".into(),
            source: MountSource::Bind {
                path: empty.clone(),
                sub_path: None,
            },
            read_only: false,
            recursive_read_only: false,
            propagation: Propagation::None,
        };
        spec.mounts.insert(0, volume);
        let (_, text) = fixture.run(&spec).await;
        let expected = [
            "2",
            "/proc/self/fd",
            "/proc/self/fd/0",
            "/proc/self/fd/1",
            "/proc/self/fd/2",
            "pts/ptmx",
            "terminals",
            if privileged { "present" } else { "absent" },
        ];
        assert_eq!(text, expected);
    }

    // Specifying a directory as a device exposes all device nodes in that directory. A node whose path is listed more
    // than once is created only once, even in a privileged container.
    let nodes = fixture.directory.join("nodes");
    std::fs::create_dir_all(nodes.join("deep")).expect("directory");
    let created = std::process::Command::new("mknod")
        .arg(nodes.join("deep/zero"))
        .args(["c", "1", "5"])
        .status();
    assert!(created.expect("mknod").success());
    let mut spec = fixture.spec("all", "head -c 2 /dev/given/deep/zero | wc -c");
    spec.privileged = true;
    for path in ["/dev/given", "/dev/given"] {
        spec.devices.push(Device {
            host_path: nodes.clone(),
            container_path: path.into(),
            permissions: "rw".to_string(),
        });
    }
    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text, ["2"]);
    fixture.finish().await;
}

pub fn read_cgroup(controller: &str, path: &str, file: &str) -> String {
    let split = format!("/sys/fs/cgroup/{controller}{path}/{file}");
    std::fs::read_to_string(split)
        .unwrap_or_default()
        .trim()
        .to_string()
}

async fn limits_are_set() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec("limited", "sleep 1000");
    spec.limits.memory_bytes = Some(32 * 1024 * 1024);
    spec.limits.cpu_shares = Some(512);
    spec.limits.cpu_quota_us = Some(50_000);
    spec.limits.pids = Some(20);

    let started = fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    let path = spec.cgroup_path();
    assert_eq!(
        read_cgroup("memory", &path, "memory.limit_in_bytes"),
        "33554432"
    );
    assert_eq!(read_cgroup("cpu", &path, "cpu.shares"), "512");
    assert_eq!(read_cgroup("cpu", &path, "cpu.cfs_quota_us"), "50000");
    assert_eq!(read_cgroup("pids", &path, "pids.max"), "20");

    let score = std::fs::read_to_string(format!("/proc/{}/oom_score_adj", started.pid));
    assert_eq!(score.expect("score").trim(), "500");
    let shims = format!("{}/shims", fixture.cgroup_root);
    let shim = read_cgroup("memory", &shims, "cgroup.procs");
    let score = std::fs::read_to_string(format!("/proc/{shim}/oom_score_adj"));
    let score = score.expect("read the shim's oom_score_adj");

    // The shim's `oom_score_adj` is -998, or 0 if the test lacks the `CAP_SYS_RESOURCE` capability that is needed to
    // lower it.
    assert!(["-998", "0"].contains(&score.trim()), "{score}");
    // The process is in the container's cgroup in every hierarchy, including v2.
    let process_cgroups =
        std::fs::read_to_string(format!("/proc/{}/cgroup", started.pid)).expect("cgroup");
    for line in process_cgroups.lines() {
        assert!(line.ends_with(&path), "{line}");
    }
    fixture.finish().await;
}

async fn qos_weights_follow_cpu_requests() {
    let fixture = Fixture::new().await;
    let pod = async |uid: &str, qos: Qos, shares: u64| {
        let created = fixture.sandbox_with(|spec| {
            spec.pod_uid = uid.to_owned();
            spec.qos = qos;
            spec.limits.cpu_shares = Some(shares);
        });
        created.await
    };
    let weight = |class: &str| {
        let path = format!("{}/pods/{class}", fixture.cgroup_root);
        read_cgroup("cpu", &path, "cpu.shares")
    };
    // The Burstable QoS cgroup gets the sum of its pods' CPU shares. The sum includes the pod that the fixture creates,
    // which has the kernel default of 1024 shares.
    pod("one", Qos::Burstable, 512).await;
    pod("two", Qos::Burstable, 256).await;
    pod("idle", Qos::BestEffort, 2).await;
    assert_eq!(
        (weight("burstable"), weight("besteffort")),
        ("1792".into(), "2".into())
    );
    fixture.runtime.remove_sandbox("two").await.expect("remove");
    assert_eq!(weight("burstable"), "1536");
    fixture.finish().await;
}

async fn pod_memory_limit_is_enforced() {
    let fixture = Fixture::new().await;
    let sandbox = fixture
        .sandbox_with(|s| {
            s.pod_uid = "small".to_string();
            s.limits.memory_bytes = Some(24 * 1024 * 1024);
        })
        .await;
    let spec = fixture.spec_in(&sandbox, "greedy", &["/bin/tail", "/dev/zero"]);
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    let exit = fixture.runtime.wait("greedy").await.expect("wait");
    assert_eq!((exit.exit_code, exit.oom_killed), (137, true));
    fixture.finish().await;
}

async fn shared_pid_namespaces_show_neighbours() {
    let fixture = Fixture::new().await;
    let sandbox = fixture
        .sandbox_with(|s| {
            s.pod_uid = "shared".to_string();
            s.share_process_namespace = true;
        })
        .await;
    let first = fixture.spec_in(&sandbox, "first", &["/bin/sleep", "5151"]);
    fixture
        .runtime
        .create_and_start(&first)
        .await
        .expect("start");
    let second = fixture.spec_in(&sandbox, "second", &["/bin/ps"]);
    let (_, text) = fixture.run(&second).await;
    assert!(text.iter().any(|l| l.contains("5151")), "{text:#?}");
    // The first container keeps running after the second container, which shares its PID namespace, has exited.
    let status = fixture
        .runtime
        .status("first")
        .expect("status")
        .expect("exists");
    assert!(matches!(
        status.state,
        trireme_container::ContainerState::Running { .. }
    ));
    fixture.finish().await;
}

async fn containers_can_use_host_namespaces() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec(
        "host",
        "for n in net ipc uts pid; do readlink /proc/self/ns/$n; done; test -d /proc/$AGENT && echo sees",
    );
    spec.env
        .push(("AGENT".to_string(), std::process::id().to_string()));
    spec.namespaces = trireme_container::Namespaces {
        pid: trireme_container::PidNamespace::Host,
        ..Default::default()
    };

    let (_, mut text) = fixture.run(&spec).await;
    assert_eq!(text.pop().as_deref(), Some("sees"));
    let host: Vec<String> = ["net", "ipc", "uts", "pid"]
        .iter()
        .map(|n| {
            let link = std::fs::read_link(format!("/proc/self/ns/{n}")).expect("link");
            link.display().to_string()
        })
        .collect();
    assert_eq!(text, host);

    // The container has no private PID namespace, so the runtime must use the container's cgroup to find and kill the
    // background process.
    spec.id = "fork".to_string();
    spec.log = trireme_container::LogSpec::at(fixture.log_path("fork"));
    spec.args[2] = "sleep 1000 & echo begun; exit 3".to_string();

    let (code, text) = fixture.run(&spec).await;
    assert_eq!((code, text), (3, vec!["begun".to_string()]));
    fixture.finish().await;
}

async fn layers_are_stacked() {
    let fixture = Fixture::new().await;
    let mut layers = vec![fixture.directory.join("layer")];
    // Together, the paths of these 100 layers exceed the option length limit of `mount(2)`.
    for number in 0..100 {
        let layer = fixture
            .directory
            .join(format!("layer-{number}-{}", "x".repeat(80)));
        std::fs::create_dir_all(&layer).expect("layer");
        std::fs::write(layer.join("number"), format!("{number}\n")).expect("file");
        std::fs::write(layer.join(format!("file-{number}")), "").expect("file");
        layers.push(layer);
    }
    let mut spec = fixture.spec("stack", "cat /number; ls / | grep -c file-");
    spec.layers = layers;
    let (_, text) = fixture.run(&spec).await;
    assert_eq!(text, ["99", "100"]);
    fixture.finish().await;
}

async fn stats_report_usage() {
    let fixture = Fixture::new().await;
    let spec = fixture.spec("busy", "yes > /dev/null & sleep 1000");
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    let mut stats = fixture.runtime.stats("busy").expect("stats");
    while stats.cpu_usage_ns < 50_000_000 {
        tokio::task::yield_now().await;
        stats = fixture.runtime.stats("busy").expect("stats");
    }
    assert!(
        stats.memory_usage_bytes > 0 && stats.processes >= 2,
        "{stats:?}"
    );
    assert!(stats.memory_working_set_bytes <= stats.memory_usage_bytes);
    fixture.finish().await;
}
