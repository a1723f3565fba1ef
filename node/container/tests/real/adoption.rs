//! Tests that containers survive an agent restart and are adopted again.

use std::path::PathBuf;
use std::process::ExitCode;

use futures_util::FutureExt as _;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use trireme_container::{ContainerSpec, ContainerState, Runtime};

use crate::cases;
use crate::fixture::{Fixture, config};

cases![
    container_survives_agent_kill,
    lost_shim_kills_container,
    containers_of_an_earlier_boot_are_never_listed_as_running,
    interrupted_creations_are_cleared,
    adoption_waits_for_starting_shim,
];

/// Implements the test binary's `agent DIRECTORY CGROUP_ROOT SPEC` subcommand, which simulates a node agent. It starts
/// the container in `SPEC`, prints the container's PID, and waits to be killed.
pub fn agent(args: &[String]) -> ExitCode {
    let spec: ContainerSpec =
        serde_json::from_slice(&std::fs::read(&args[2]).expect("spec")).expect("spec");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("runtime");
    runtime.block_on(async {
        let containers = Runtime::open(config(&PathBuf::from(&args[0]), &args[1]))
            .await
            .expect("open");
        let started = containers.create_and_start(&spec).await.expect("start");
        println!("{}", started.pid);
        std::future::pending::<()>().await;
    });
    ExitCode::SUCCESS
}

async fn container_survives_agent_kill() {
    use std::io::BufRead;
    let fixture = Fixture::new().await;
    let go = fixture.directory.join("go");
    std::fs::create_dir_all(&go).expect("directory");
    let mut spec = fixture.spec(
        "survivor",
        "while ! test -e /go/now; do usleep 1000; done; echo lived on; exit 42",
    );
    spec.mounts.push(crate::lifecycle::bind(
        &go.display().to_string(),
        "/go",
        false,
    ));
    let file = fixture.directory.join("spec.json");
    std::fs::write(&file, serde_json::to_vec(&spec).expect("spec")).expect("spec");
    let mut agent =
        std::process::Command::new(std::env::current_exe().expect("path of the test binary"))
            .arg("agent")
            .args([
                &fixture.directory,
                &PathBuf::from(&fixture.cgroup_root),
                &file,
            ])
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("agent");
    let mut line = String::new();
    std::io::BufReader::new(agent.stdout.take().expect("stdout"))
        .read_line(&mut line)
        .expect("line");
    let pid: u32 = line.trim().parse().expect("pid");
    agent.kill().expect("kill the agent");
    agent.wait().expect("reap the agent");

    let runtime = Runtime::open(config(&fixture.directory, &fixture.cgroup_root))
        .await
        .expect("open again");
    let list = runtime.list().expect("list");
    assert_eq!(list.len(), 1);
    assert_eq!(list[0].spec, spec);
    let ContainerState::Running { pid: adopted, .. } = list[0].state else {
        panic!("not running: {:?}", list[0].state);
    };
    assert_eq!(adopted, pid);
    let output = runtime
        .exec_collect(
            "survivor",
            &["/bin/echo".to_string(), "still here".to_string()],
            std::time::Duration::from_secs(20),
            100,
        )
        .await
        .expect("exec after adoption");
    assert_eq!(output.output, b"still here\n");
    std::fs::write(go.join("now"), "").expect("go");
    let exit = runtime.wait("survivor").await.expect("wait");
    assert_eq!(exit.exit_code, 42);
    assert_eq!(fixture.log("survivor"), ["stdout F lived on"]);

    // After a second simulated agent restart, the runtime can still read the container's exit status.
    let third = Runtime::open(config(&fixture.directory, &fixture.cgroup_root))
        .await
        .expect("open a third time");
    assert_eq!(third.wait("survivor").await.expect("wait").exit_code, 42);
    fixture.finish().await;
}

async fn lost_shim_kills_container() {
    let fixture = Fixture::new().await;
    let spec = fixture.spec("orphan", "sleep 1000");
    let started = fixture
        .runtime
        .create_and_start(&spec)
        .await
        .expect("start");
    let shim = std::fs::read(fixture.directory.join("state/containers/orphan/shim.json"))
        .expect("shim.json");
    let shim: serde_json::Value = serde_json::from_slice(&shim).expect("shim.json");
    let shim = shim["pid"].as_i64().expect("pid") as i32;
    kill(Pid::from_raw(shim), Signal::SIGKILL).expect("kill the shim");
    let exit = fixture.runtime.wait("orphan").await.expect("wait");
    assert_eq!(exit.exit_code, 255);
    assert!(exit.error.expect("error").to_string().contains("shim"));
    while std::fs::read_to_string(format!("/proc/{}/stat", started.pid))
        .is_ok_and(|s| !s.contains(") Z "))
    {
        tokio::task::yield_now().await;
    }
    fixture.finish().await;
}

/// The agent recognizes a reboot, and sets up a pod's volumes again, only if none of its containers is running.
async fn containers_of_an_earlier_boot_are_never_listed_as_running() {
    const CONTAINER_COUNT: usize = 20;
    let fixture = Fixture::new().await;
    let process = json!({"pid": 1, "start_ticks": 1, "boot": 1});
    let state = json!({"shim": process, "init": process, "started_at": "2026-01-01T00:00:00Z"});
    for number in 0..CONTAINER_COUNT {
        let spec = fixture.spec(&format!("lost-{number}"), "sleep 1000");
        let directory = fixture.directory.join("state/containers").join(&spec.id);
        std::fs::create_dir_all(&directory).expect("directory");
        for (name, content) in [
            ("spec.json", &json!(spec)),
            ("shim.json", &process),
            ("state.json", &state),
        ] {
            std::fs::write(directory.join(name), content.to_string()).expect(name);
        }
    }

    let runtime = Runtime::open(config(&fixture.directory, &fixture.cgroup_root))
        .await
        .expect("open");
    let containers = runtime.list().expect("list");
    assert_eq!(containers.len(), CONTAINER_COUNT);
    for container in containers {
        assert!(
            matches!(container.state, ContainerState::Exited(_)),
            "{:?}",
            container.state
        );
    }
    fixture.finish().await;
}

async fn interrupted_creations_are_cleared() {
    let fixture = Fixture::new().await;
    let containers = fixture.directory.join("state/containers");
    std::fs::create_dir_all(containers.join("empty")).expect("directory");
    std::fs::create_dir_all(containers.join("begun")).expect("directory");
    let spec = fixture.spec("begun", "true");
    std::fs::write(
        containers.join("begun/spec.json"),
        serde_json::to_vec(&spec).expect("spec"),
    )
    .expect("spec");
    let runtime = Runtime::open(config(&fixture.directory, &fixture.cgroup_root))
        .await
        .expect("open");
    assert!(!containers.join("empty").exists() && !containers.join("begun").exists());
    assert_eq!(runtime.list().expect("list"), []);
    fixture.finish().await;
}

async fn adoption_waits_for_starting_shim() {
    let fixture = Fixture::new().await;
    // Delay the shim with a wrapper script. The script writes its PID to a file and stops itself with SIGSTOP before it
    // executes the shim.
    let script = r#"echo $$ > "$0"; kill -STOP $$; exec "$@""#;
    let pid_file = fixture.directory.join("stopped");
    let mut slow = config(&fixture.directory, &fixture.cgroup_root);
    let shim = std::mem::replace(&mut slow.shim_binary, "/bin/sh".into());
    let [pid_file_text, shim] = [&pid_file, &shim].map(|path| path.display().to_string());
    slow.shim_args
        .splice(..0, ["-c".into(), script.into(), pid_file_text, shim]);

    let earlier = Runtime::open(slow).await.expect("open");
    let spec = fixture.spec("late", "exit 7");
    let succeeding = async {
        let pid = loop {
            let pid = std::fs::read_to_string(&pid_file).unwrap_or_default();
            let state = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim()));
            if state.is_ok_and(|stat| stat.contains(") T ")) {
                break pid.trim().parse().expect("pid");
            }
            tokio::task::yield_now().await;
        };
        let mut opening = Runtime::open(config(&fixture.directory, &fixture.cgroup_root));
        let immediate = (&mut opening).now_or_never();
        kill(Pid::from_raw(pid), Signal::SIGCONT).expect("resume the shim");
        assert!(
            immediate.is_none(),
            "the runtime did not wait for the starting shim"
        );
        opening.await.expect("open again")
    };

    let (started, runtime) = tokio::join!(earlier.create_and_start(&spec), succeeding);
    started.expect("start");
    assert_eq!(runtime.wait("late").await.expect("wait").exit_code, 7);
    fixture.finish().await;
}
