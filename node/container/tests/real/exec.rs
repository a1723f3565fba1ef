//! Tests of container exec and attach.

use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use trireme_container::{ContainerError, ExecSpec, TerminalSize, User};

use crate::cases;
use crate::fixture::Fixture;
use crate::lifecycle::wait_for_log;

cases![
    exec_returns_streams_and_exit_code,
    exec_has_a_terminal,
    exec_probe_times_out_and_kills,
    exec_outlives_its_client,
    exec_errors_are_descriptive,
    exec_joins_the_container,
    attach_reaches_stdin_and_output,
    attach_reaches_a_terminal,
    slow_clients_do_not_stop_the_container,
];

fn command(args: &[&str]) -> ExecSpec {
    ExecSpec {
        args: args.iter().map(|a| a.to_string()).collect(),
        ..ExecSpec::default()
    }
}

async fn fixture_with_sleeper() -> Fixture {
    let fixture = Fixture::new().await;
    fixture
        .runtime
        .create_and_start(&fixture.spec("main", "sleep 1000"))
        .await
        .expect("start");
    fixture
}

async fn exec_returns_streams_and_exit_code() {
    let fixture = fixture_with_sleeper().await;
    let mut spec = command(&["/bin/sh", "-c", "cat; echo $GREETING$EXTRA >&2; exit 9"]);
    spec.stdin = true;
    spec.env = vec![("EXTRA".to_string(), "!".to_string())];
    let mut exec = fixture.runtime.exec("main", &spec).await.expect("exec");
    let mut stdin = exec.stdin.take().expect("stdin");
    let mut stdout = exec.stdout.take().expect("stdout");
    let mut stderr = exec.stderr.take().expect("stderr");

    // Send more data to the exec'd process's stdin than a pipe can buffer.
    let sent = "0123456789abcdef".repeat(20_000);
    let copy = sent.clone();
    let writer = tokio::spawn(async move {
        stdin.write_all(copy.as_bytes()).await.expect("write");
        drop(stdin);
    });
    let mut out = String::new();
    let mut err = String::new();
    let (a, b, status) = tokio::join!(
        stdout.read_to_string(&mut out),
        stderr.read_to_string(&mut err),
        exec.wait()
    );
    a.expect("stdout");
    b.expect("stderr");
    writer.await.expect("writer");
    assert_eq!(status.expect("status").exit_code, 9);
    assert_eq!(out.len(), sent.len());
    assert_eq!(err, "hello!\n");
    fixture.finish().await;
}

async fn exec_has_a_terminal() {
    let fixture = fixture_with_sleeper().await;
    let mut spec = command(&[
        "/bin/sh",
        "-c",
        "tty; stty size; read line; stty size; exit 6",
    ]);
    spec.stdin = true;
    spec.tty = true;
    spec.size = Some(TerminalSize {
        columns: 101,
        rows: 33,
    });

    let mut exec = fixture.runtime.exec("main", &spec).await.expect("exec");
    let mut stdin = exec.stdin.take().expect("stdin");
    let mut stdout = exec.stdout.take().expect("stdout");
    assert!(exec.stderr.is_none());
    let mut received = String::new();
    let mut buffer = [0u8; 1024];
    while !received.contains("33 101") {
        let count = stdout.read(&mut buffer).await.expect("read");
        assert!(count > 0, "unexpected EOF after {received:?}");
        received.push_str(&String::from_utf8_lossy(&buffer[..count]));
    }

    assert!(received.contains("/dev/pts/"), "{received:?}");
    exec.terminal
        .as_ref()
        .expect("terminal")
        .resize(TerminalSize {
            columns: 80,
            rows: 24,
        })
        .await;
    stdin.write_all(b"go\n").await.expect("write");

    let mut rest = Vec::new();
    stdout.read_to_end(&mut rest).await.expect("read");
    let rest = String::from_utf8_lossy(&rest);
    assert!(rest.contains("24 80"), "{rest:?}");
    assert_eq!(exec.wait().await.expect("status").exit_code, 6);
    fixture.finish().await;
}

async fn exec_probe_times_out_and_kills() {
    let fixture = fixture_with_sleeper().await;
    let args = |list: &[&str]| list.iter().map(|a| a.to_string()).collect::<Vec<_>>();
    let output = fixture
        .runtime
        .exec_collect(
            "main",
            &args(&["/bin/sh", "-c", "echo well; seq 1 100000; exit 2"]),
            Duration::from_secs(20),
            10,
        )
        .await
        .expect("probe");
    assert_eq!(output.status.exit_code, 2);
    assert_eq!(output.output, b"well\n1\n2\n3");

    let started = Instant::now();
    let error = fixture
        .runtime
        .exec_collect(
            "main",
            &args(&["/bin/sleep", "4242"]),
            Duration::from_millis(500),
            10,
        )
        .await
        .expect_err("the command should time out");
    assert!(matches!(error, ContainerError::Timeout { .. }), "{error}");
    assert_eq!(error.to_string(), "command timed out after 500 ms");
    assert!(started.elapsed() < Duration::from_secs(5));

    // The timed-out process is killed asynchronously, so poll until it disappears.
    loop {
        let output = fixture
            .runtime
            .exec_collect("main", &args(&["/bin/ps"]), Duration::from_secs(20), 10_000)
            .await
            .expect("ps");
        if !String::from_utf8_lossy(&output.output).contains("4242") {
            break;
        }
    }
    fixture.finish().await;
}

async fn exec_outlives_its_client() {
    let fixture = fixture_with_sleeper().await;
    for tty in [false, true] {
        // The command writes more than a pipe holds.
        let script = format!("sleep 1; seq 1 100000 && : > /dev/shm/{tty}");
        let spec = ExecSpec {
            tty,
            outlives_client: true,
            ..command(&["/bin/sh", "-c", &script])
        };
        drop(fixture.runtime.exec("main", &spec).await.expect("exec"));
        while !fixture.sandbox().shm.join(tty.to_string()).exists() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    fixture.finish().await;
}

async fn exec_errors_are_descriptive() {
    let fixture = fixture_with_sleeper().await;
    let error = |result: Result<_, ContainerError>| match result {
        Ok(_) => panic!("exec unexpectedly succeeded"),
        Err(error) => error,
    };
    let e = error(fixture.runtime.exec("main", &command(&["nosuch"])).await);
    assert_eq!(
        e.to_string(),
        "unable to start container process: exec: \"nosuch\": executable file not found in $PATH"
    );
    let e = error(fixture.runtime.exec("main", &command(&[])).await);
    assert!(matches!(e, ContainerError::InvalidSpec { .. }), "{e}");
    let e = error(fixture.runtime.exec("other", &command(&["true"])).await);
    assert!(matches!(e, ContainerError::NotFound { .. }), "{e}");
    fixture.runtime.kill("main").await.expect("kill");
    let e = error(fixture.runtime.exec("main", &command(&["true"])).await);
    assert!(matches!(e, ContainerError::NotRunning { .. }), "{e}");
    fixture.finish().await;
}

/// An exec'd process has the container's namespaces, cgroups, rootfs and user.
async fn exec_joins_the_container() {
    let fixture = Fixture::new().await;
    let script = "for n in mnt pid ipc uts net; do readlink /proc/self/ns/$n; done; \
                  cat /proc/self/cgroup; id -u; pwd; ls /srv";
    let mut spec = fixture.spec("main", &format!("touch /srv/mark; {script}; sleep 1000"));
    spec.cwd = "/srv".into();
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    wait_for_log(&fixture, "main", "stdout F mark").await;

    let output = fixture
        .runtime
        .exec_collect(
            "main",
            &["/bin/sh".into(), "-c".into(), script.into()],
            Duration::from_secs(20),
            100_000,
        )
        .await
        .expect("exec");
    let inside: Vec<String> = fixture
        .log("main")
        .iter()
        .map(|l| l.trim_start_matches("stdout F ").to_string())
        .collect();
    let text = String::from_utf8_lossy(&output.output).into_owned();
    let outside: Vec<&str> = text.lines().collect();
    assert_eq!(outside, inside);

    let mut other = command(&["/bin/id", "-u"]);
    other.user = Some(User {
        uid: 1234,
        gid: 5,
        supplemental_gids: vec![],
    });

    let mut exec = fixture.runtime.exec("main", &other).await.expect("exec");
    let mut out = String::new();
    exec.stdout
        .take()
        .expect("stdout")
        .read_to_string(&mut out)
        .await
        .expect("read");
    exec.wait().await.expect("status");
    assert_eq!(out, "1234\n");
    fixture.finish().await;
}

async fn attach_reaches_stdin_and_output() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec(
        "cat",
        "while read l; do echo got $l; done; echo end; exit 8",
    );
    spec.stdin = true;
    spec.stdin_once = true;
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");

    let mut attached = fixture.runtime.attach("cat").await.expect("attach");
    let mut stdin = attached.stdin.take().expect("stdin");
    let mut stdout = attached.stdout.take().expect("stdout");
    stdin.write_all(b"one\ntwo\n").await.expect("write");
    stdin.shutdown().await.expect("close");
    drop(stdin);

    let mut text = String::new();
    stdout.read_to_string(&mut text).await.expect("read");
    assert_eq!(text, "got one\ngot two\nend\n");
    assert_eq!(
        fixture.runtime.wait("cat").await.expect("wait").exit_code,
        8
    );
    assert_eq!(
        fixture.log("cat"),
        ["stdout F got one", "stdout F got two", "stdout F end"]
    );
    fixture.finish().await;
}

async fn attach_reaches_a_terminal() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec("tty", "while read l; do stty size; done");
    spec.stdin = true;
    spec.tty = true;
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");

    let mut attached = fixture.runtime.attach("tty").await.expect("attach");
    assert!(attached.stderr.is_none());
    let mut stdin = attached.stdin.take().expect("stdin");
    let mut stdout = attached.stdout.take().expect("stdout");
    attached
        .terminal
        .as_ref()
        .expect("terminal")
        .resize(TerminalSize {
            columns: 77,
            rows: 11,
        })
        .await;

    let mut received = String::new();
    let mut buffer = [0u8; 1024];
    // Resize events are not ordered with the input, so poll until the new size appears.
    while !received.contains("11 77") {
        stdin.write_all(b"x\n").await.expect("write");
        let count = stdout.read(&mut buffer).await.expect("read");
        assert!(count > 0, "unexpected EOF after {received:?}");
        received.push_str(&String::from_utf8_lossy(&buffer[..count]));
    }
    fixture.finish().await;
}

async fn slow_clients_do_not_stop_the_container() {
    let fixture = Fixture::new().await;
    let mut spec = fixture.spec(
        "flood",
        "read l; yes 0123456789abcdef | head -n 500000; echo end",
    );
    spec.stdin = true;
    fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    // Attach a client that never reads the container's output. The container must still run to completion.
    let mut attached = fixture.runtime.attach("flood").await.expect("attach");
    let mut stdin = attached.stdin.take().expect("stdin");
    stdin.write_all(b"go\n").await.expect("write");
    let exit = fixture.runtime.wait("flood").await.expect("wait");
    assert_eq!(exit.exit_code, 0);
    assert_eq!(
        fixture.log("flood").last().map(String::as_str),
        Some("stdout F end")
    );
    fixture.finish().await;
}
