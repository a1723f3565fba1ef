//! Integration tests of the whole agent with real containers, run as root against a mock API server.
//!
//! The test binary also acts as the shim and the agent. It runs in its own namespaces, so that it leaves nothing on the
//! host.

mod mock_api;
#[macro_use]
mod cases;
mod faults;
mod fixture;
mod local_volumes;
mod node_local;
mod probes;
mod storage;

use std::process::ExitCode;
use std::time::{Duration, Instant};

/// A test that takes longer than this is considered hung.
const CASE_TIMEOUT: Duration = Duration::from_secs(120);

/// Enters private network and mount namespaces, because the agent configures IP addresses, installs packet rules and
/// binds port 53.
fn enter_namespaces() {
    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).expect("unshare");
    let none: Option<&str> = None;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).expect("private mounts");
    let address = format!("{}/32", fixture::NODE_IP);
    for args in [
        vec!["link", "set", "lo", "up"],
        vec!["address", "add", &address, "dev", "lo"],
    ] {
        let status = std::process::Command::new("ip")
            .args(&args)
            .status()
            .expect("ip");
        assert!(status.success(), "ip {args:?}");
    }
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    match args.get(1).map(String::as_str) {
        Some("shim") => return ExitCode::from(trireme_container::shim_main(&args[2..]) as u8),
        Some("agent") => {
            fixture::agent(std::path::Path::new(&args[2]));
            return ExitCode::SUCCESS;
        }
        _ => {}
    }

    if !trireme_skip::require_root() {
        return ExitCode::SUCCESS;
    }
    enter_namespaces();
    let filter = args.iter().skip(1).find(|a| !a.starts_with('-'));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("runtime");
    let mut failed = Vec::new();
    let cases = [
        cases::cases(),
        faults::cases(),
        probes::cases(),
        node_local::cases(),
        storage::cases(),
        local_volumes::cases(),
    ];
    for (name, case) in cases.into_iter().flatten() {
        if filter.is_some_and(|f| !name.contains(f.as_str())) {
            continue;
        }
        let started = Instant::now();
        let outcome = runtime.block_on(async {
            match tokio::spawn(tokio::time::timeout(CASE_TIMEOUT, case())).await {
                Ok(Ok(())) => Ok(()),
                Ok(Err(_)) => Err("timed out".to_string()),
                Err(error) => Err(error.to_string()),
            }
        });
        let took_ms = started.elapsed().as_millis();
        match outcome {
            Ok(()) => println!("test {name} ... ok ({took_ms} ms)"),
            Err(error) => {
                println!("test {name} ... FAILED ({took_ms} ms): {error}");
                failed.push(name);
            }
        }
    }

    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("failed: {failed:?}");
    ExitCode::FAILURE
}
