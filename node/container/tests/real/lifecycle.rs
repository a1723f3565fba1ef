//! Tests of the container lifecycle: start, exit, signals, OOM kills, logs and errors.

use trireme_container::{ContainerError, ContainerState};

use crate::cases;
use crate::fixture::Fixture;

cases![
    exit_code_and_log,
    cancelled_start_is_still_tracked,
    signals_reach_init_process,
    kill_stops_all_processes,
    oom_kill_is_reported,
    start_errors_are_descriptive,
    a_failed_hook_is_quoted,
    create_errors_are_descriptive,
    mounts_follow_dangling_symlinks,
    working_directory_is_created_in_a_volume,
    logs_rotate,
    orphans_do_not_delay_exit,
];

async fn exit_code_and_log() {
    let fixture = Fixture::new().await;
    let spec = fixture.spec("one", "echo $GREETING; echo oops >&2; printf part; exit 7");
    let started = fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    assert!(started.pid > 0);

    let exit = fixture.runtime.wait("one").await.expect("wait");
    assert_eq!(
        (exit.exit_code, exit.signal, exit.oom_killed),
        (7, None, false)
    );
    assert_eq!(exit.started_at, Some(started.started_at));
    assert!(exit.finished_at >= started.started_at);

    let mut log = fixture.log("one");
    log.sort();
    assert_eq!(log, ["stderr F oops", "stdout F hello", "stdout P part"]);
    let raw = std::fs::read_to_string(fixture.log_path("one")).expect("log");
    let time = raw.split(' ').next().expect("time");
    assert_eq!(
        (time.len(), &time[10..11], &time[29..]),
        (30, "T", "Z"),
        "{time}"
    );

    let status = fixture
        .runtime
        .status("one")
        .expect("status")
        .expect("exists");
    assert_eq!(status.state, ContainerState::Exited(exit));
    assert_eq!(status.spec, spec);

    let again = fixture.runtime.create_and_start(&spec).await;
    assert!(
        matches!(again, Err(ContainerError::Exists { .. })),
        "{again:?}"
    );
    fixture.runtime.delete("one").await.expect("delete");
    assert!(fixture.runtime.status("one").expect("status").is_none());
    assert!(
        fixture.log_path("one").exists(),
        "the log must outlive the container"
    );
    fixture.runtime.delete("one").await.expect("delete again");
    fixture.finish().await;
}

/// A container is still tracked if the caller cancels `create_and_start`.
async fn cancelled_start_is_still_tracked() {
    let fixture = Fixture::new().await;
    let spec = fixture.spec("cancelled", "sleep 1000");
    let start = fixture.runtime.create_and_start(&spec);
    let soon = std::time::Duration::from_micros(100);
    let _ = tokio::time::timeout(soon, start).await;
    loop {
        let status = fixture.runtime.status("cancelled").expect("status");
        if status.is_some_and(|s| matches!(s.state, ContainerState::Running { .. })) {
            break;
        }
        tokio::task::yield_now().await;
    }
    let exit = fixture.runtime.kill("cancelled").await.expect("kill");
    assert_eq!(exit.exit_code, 137);
    fixture.finish().await;
}

async fn signals_reach_init_process() {
    let fixture = Fixture::new().await;
    let spec = fixture.spec(
        "term",
        "trap 'echo bye; exit 3' TERM; echo ready; while :; do sleep 0.05; done",
    );
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    wait_for_log(&fixture, "term", "stdout F ready").await;
    fixture
        .runtime
        .signal("term", libc::SIGTERM)
        .expect("signal");

    let exit = fixture.runtime.wait("term").await.expect("wait");
    assert_eq!((exit.exit_code, exit.signal), (3, None));
    assert_eq!(
        fixture.log("term").last().map(String::as_str),
        Some("stdout F bye")
    );

    let late = fixture.runtime.signal("term", libc::SIGTERM);
    assert!(
        matches!(late, Err(ContainerError::NotRunning { .. })),
        "{late:?}"
    );

    // The Rust runtime sets SIGPIPE to ignored. The container's processes must not inherit that disposition.
    let (_, text) = fixture
        .run(&fixture.spec(
            "pipe",
            "grep -E 'SigIgn|SigBlk' /proc/self/status | tr -d '\\t'",
        ))
        .await;
    assert_eq!(text, ["SigBlk:0000000000000000", "SigIgn:0000000000000000"]);
    fixture.finish().await;
}

async fn kill_stops_all_processes() {
    let fixture = Fixture::new().await;
    let spec = fixture.spec("stubborn", "trap '' TERM; sleep 1000 & sleep 1000 & wait");
    let started = fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    let exit = fixture.runtime.kill("stubborn").await.expect("kill");
    assert_eq!((exit.exit_code, exit.signal), (137, Some(9)));
    assert!(!std::path::Path::new(&format!("/proc/{}", started.pid)).exists());
    fixture.finish().await;
}

async fn oom_kill_is_reported() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec("greedy", "exec tail /dev/zero");
    spec.limits.memory_bytes = Some(16 * 1024 * 1024);
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    let exit = fixture.runtime.wait("greedy").await.expect("wait");
    assert!(exit.oom_killed, "{exit:?}");
    assert_eq!(exit.exit_code, 137);
    let mut modest = fixture.spec("modest", "kill -9 $$; exit 1");
    modest.limits.memory_bytes = Some(16 * 1024 * 1024);
    fixture
        .runtime
        .create_and_start(&modest)
        .await
        .expect("start");
    let exit = fixture.runtime.wait("modest").await.expect("wait");
    assert!(!exit.oom_killed, "{exit:?}");
    fixture.finish().await;
}

async fn start_errors_are_descriptive() {
    let fixture = Fixture::new().await;
    for (id, args, message) in [
        (
            "a",
            &["foo"][..],
            "exec: \"foo\": executable file not found in $PATH",
        ),
        (
            "b",
            &["/bin/foo"],
            "exec: \"/bin/foo\": stat /bin/foo: no such file or directory",
        ),
        ("c", &["data"], "exec: \"data\": permission denied"),
        ("d", &["/etc"], "exec: \"/etc\": is a directory"),
        (
            "e",
            &["/bin/broken"],
            "exec: \"/bin/broken\": no such file or directory",
        ),
    ] {
        let spec = fixture.spec_in(fixture.sandbox(), id, args);
        let error = fixture
            .runtime
            .create_and_start(&spec)
            .await
            .expect_err("started");
        assert_eq!(
            error.to_string(),
            format!("unable to start container process: {message}")
        );
        assert_eq!(error.reason(), "StartError");
        assert!(fixture.runtime.status(id).expect("status").is_none());
    }
    fixture.finish().await;
}

async fn a_failed_hook_is_quoted() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec("hooked", "true");
    spec.hooks.push(trireme_container::Hook {
        hook_name: "createContainer".into(),
        path: "/bin/sh".into(),
        args: Some(
            ["sh", "-c", "echo no driver >&2; exit 1"]
                .map(String::from)
                .into(),
        ),
        env: None,
        timeout: None,
    });

    let error = fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect_err("started");
    assert!(error.to_string().ends_with(": no driver"), "{error}");
    fixture.finish().await;
}

async fn mounts_follow_dangling_symlinks() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec("links", "test -s /srv/file && test -s /srv/link/etc/passwd");
    std::os::unix::fs::symlink("/absent", spec.layers[0].join("srv/link")).expect("link");
    std::os::unix::fs::symlink("../other/file", spec.layers[0].join("srv/file")).expect("link");
    spec.mounts.push(bind("/etc", "/srv/link/etc", true));
    spec.mounts.push(bind("/etc/passwd", "/srv/file", true));
    assert_eq!(fixture.run(&spec).await.0, 0);
    fixture.finish().await;
}

async fn working_directory_is_created_in_a_volume() {
    let fixture = Fixture::new().await;
    let volume = tempfile::tempdir().expect("directory");
    let mut spec = fixture.spec("working", "touch file");
    spec.mounts
        .push(bind(volume.path().to_str().expect("path"), "/data", false));
    spec.cwd = "/data/new".into();
    assert_eq!(fixture.run(&spec).await.0, 0);
    assert!(volume.path().join("new/file").exists());
    fixture.finish().await;
}

async fn create_errors_are_descriptive() {
    let fixture = Fixture::new().await;
    let start_error = |spec: trireme_container::ContainerSpec| {
        let runtime = fixture.runtime.clone();
        async move {
            runtime
                .create_and_start(&spec)
                .await
                .expect_err("started")
                .to_string()
        }
    };
    let mut spec = fixture.spec("volume", "true");
    spec.mounts.push(bind("/nowhere", "/data", false));
    assert_eq!(
        start_error(spec).await,
        "failed to mount \"/nowhere\" at \"/data\": no such file or directory"
    );

    let mut spec = fixture.spec("target", "true");
    // Mount a directory on a destination that is a regular file. The container start must fail.
    spec.mounts.push(bind("/tmp", "/etc/passwd", false));
    let message = start_error(spec).await;
    assert!(
        message.contains("/etc/passwd") || message.contains("director"),
        "{message}"
    );

    let mut spec = fixture.spec("cwd", "true");
    spec.cwd = "/etc/passwd".into();
    let message = start_error(spec).await;
    assert!(
        message.contains("/etc/passwd") || message.contains("chdir"),
        "{message}"
    );

    let mut spec = fixture.spec("layer", "true");
    spec.layers = vec!["/no/layer".into()];
    let message = start_error(spec).await;
    assert!(message.contains("/no/layer"), "{message}");
    let mut spec = fixture.spec("capability", "true");
    spec.capabilities.add = vec!["FLY".to_string()];

    let message = start_error(spec).await;
    assert!(message.contains("unknown capability \"FLY\""), "{message}");
    let mut spec = fixture.spec("network", "true");
    spec.namespaces.network = Some("/no/netns".into());
    let message = start_error(spec).await;
    assert!(message.contains("no such file"), "{message}");
    fixture.finish().await;
}

async fn logs_rotate() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec("chatty", "seq 1 20000");
    spec.log.max_bytes = 256 * 1024;
    spec.log.max_files = 3;
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    fixture.runtime.wait("chatty").await.expect("wait");

    let path = fixture.log_path("chatty").display().to_string();
    let mut numbers = Vec::new();
    for name in [format!("{path}.2"), format!("{path}.1"), path.clone()] {
        let text = std::fs::read_to_string(&name).expect("log file");
        assert!(text.len() <= 256 * 1024);
        numbers.extend(text.lines().map(|l| {
            l.rsplit(' ')
                .next()
                .expect("number")
                .parse::<u32>()
                .expect("number")
        }));
    }

    assert!(!std::path::Path::new(&format!("{path}.3")).exists());
    assert_eq!(numbers.last(), Some(&20000));
    let first = numbers[0];
    assert!(
        numbers.iter().copied().eq(first..=20000),
        "lines lost or out of order"
    );
    fixture.finish().await;
}

/// A background child process that holds stdout open is killed when the container exits.
async fn orphans_do_not_delay_exit() {
    let fixture = Fixture::new().await;
    let sandbox = fixture
        .sandbox_with(|s| {
            s.pod_uid = "shared-pid".to_string();
            s.share_process_namespace = true;
        })
        .await;
    let spec = fixture.spec_in(
        &sandbox,
        "parent",
        &["/bin/sh", "-c", "sleep 1000 & echo started; exit 5"],
    );
    let (code, text) = fixture.run(&spec).await;
    assert_eq!((code, text), (5, vec!["started".to_string()]));
    fixture.finish().await;
}

pub fn bind(path: &str, destination: &str, read_only: bool) -> trireme_container::Mount {
    trireme_container::Mount {
        destination: destination.into(),
        source: trireme_container::MountSource::Bind {
            path: path.into(),
            sub_path: None,
        },
        read_only,
        recursive_read_only: false,
        propagation: Default::default(),
    }
}

/// Waits until the log of container `id` contains `line`. This function has no timeout of its own and relies on the
/// test case's timeout.
pub async fn wait_for_log(fixture: &Fixture, id: &str, line: &str) {
    while !fixture.log(id).iter().any(|l| l == line) {
        tokio::task::yield_now().await;
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
}
