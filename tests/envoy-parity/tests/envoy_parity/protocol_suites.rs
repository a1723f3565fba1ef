//! Runs h2spec and the Autobahn test suite against the proxy's HTTP codec. Both programs come from `PATH`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use envoy_parity::config::{Resources, any_host, cluster, http, route_to};
use envoy_parity::loopback::CaseScope;
use envoy_parity::proxy::{self, Proxy};
use envoy_parity::upstream::Upstreams;
use serde_json::{Value, json};
use tokio::process::Command;

/// The cases of h2spec in which the proxy deliberately does not report an error.
const TOLERATED_BY_PROXY: [&str; 5] = [
    // A listener that detects the protocol responds as to a malformed HTTP/1 request.
    "Sends invalid connection preface",
    // RFC 9113, 5.1, lets an endpoint discard frames on closed streams.
    "closed: Sends a DATA frame after sending RST_STREAM frame",
    "closed: Sends a HEADERS frame after sending RST_STREAM frame",
    // RFC 9113, 5.3.2, drops the priorities of RFC 7540.
    "Sends HEADERS frame that depends on itself",
    "Sends PRIORITY frame that depend on itself",
];

fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).any(|directory| directory.join(program).exists());
    if !found {
        trireme_testing::skip(format!("{program} is not in PATH; see CONTRIBUTING.md"));
    }
    found
}

async fn start(scratch: &Path) -> Result<(Proxy, CaseScope)> {
    let log = proxy::access_log("trireme", scratch).display().to_string();
    let scope = CaseScope::new("suite", 0, 1, "trireme", log);
    // Autobahn's server accepts only its own port in the `host` header.
    let action = json!({ "timeout": "0s", "host_rewrite_literal": scope.hosts[0].to_string() });
    let routes = any_host(json!([route_to(&scope, "a", action)]));
    let manager = json!({ "upgrade_configs": [{ "upgrade_type": "websocket" }] });
    let resources = Resources {
        listeners: vec![http(&scope, routes, vec![], manager)],
        clusters: vec![cluster(&scope, "a", &scope.hosts, json!({}))],
        ..Resources::default()
    };
    let proxy = Proxy::start("trireme", &resources, scratch).await?;
    proxy.ready(&[scope.listener], scratch).await?;
    Ok((proxy, scope))
}

#[tokio::test]
#[ignore = "needs h2spec"]
async fn h2spec_passes() -> Result<()> {
    if !is_installed("h2spec") {
        return Ok(());
    }
    let scratch = tempfile::tempdir()?;
    let (_proxy, scope) = start(scratch.path()).await?;
    let _upstreams = Upstreams::start(&scope.hosts).await?;

    let (host, port) = (
        scope.listener.ip().to_string(),
        scope.listener.port().to_string(),
    );
    let output = Command::new("h2spec")
        .args(["--strict", "--host", &host, "--port", &port])
        .output()
        .await?;
    let output = String::from_utf8_lossy(&output.stdout);
    println!("{}", output.lines().last().unwrap_or_default());
    ensure!(output.matches('✔').count() > 100, "{output}");
    let failed = output
        .lines()
        .filter_map(|line| Some(line.split_once("× ")?.1.split_once(": ")?.1));
    let failed: BTreeSet<&str> = failed.collect();
    ensure!(
        failed == TOLERATED_BY_PROXY.into(),
        "{}",
        output.split("Failures:").last().unwrap_or_default()
    );
    Ok(())
}

/// Runs the Autobahn client against `to`, and returns the verdicts of each case.
async fn autobahn(to: SocketAddr, directory: &Path) -> Result<Vec<(String, Value, Value)>> {
    std::fs::create_dir(directory)?;
    // Sections 12 and 13 repeat the exchange of messages with compression, which only the endpoints see.
    let settings = json!({
        "outdir": ".", "servers": [{ "agent": "peer", "url": format!("ws://{to}") }], "cases": ["*"], "exclude-cases": ["12.*", "13.*"],
    });
    std::fs::write(directory.join("fuzzingclient.json"), settings.to_string())?;
    let output = Command::new("wstest")
        .args(["--mode", "fuzzingclient"])
        .current_dir(directory)
        .output()
        .await?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let report: Value = serde_json::from_slice(&std::fs::read(directory.join("index.json"))?)?;
    let cases = report["peer"].as_object().into_iter().flatten();
    Ok(cases
        .map(|(name, case)| {
            (
                name.clone(),
                case["behavior"].clone(),
                case["behaviorClose"].clone(),
            )
        })
        .collect())
}

#[tokio::test]
#[ignore = "needs Autobahn"]
async fn autobahn_gives_the_same_verdicts_through_the_proxy() -> Result<()> {
    if !is_installed("wstest") {
        return Ok(());
    }
    let scratch = tempfile::tempdir()?;
    let (_proxy, scope) = start(scratch.path()).await?;
    let server = scope.hosts[0];
    let _echo = Command::new("wstest")
        .args([
            "--mode",
            "testeeserver",
            "--wsuri",
            &format!("ws://{server}"),
        ])
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    for _ in 0..100 {
        if tokio::net::TcpStream::connect(server).await.is_ok() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    let direct = autobahn(server, &scratch.path().join("direct")).await?;
    let proxied = autobahn(scope.listener, &scratch.path().join("proxied")).await?;
    let passed = proxied
        .iter()
        .filter(|(_, verdict, _)| verdict != "FAILED")
        .count();
    println!("{passed} of {} cases pass", proxied.len());
    ensure!(passed > 250, "only {passed} cases pass");
    let different: Vec<_> = direct
        .iter()
        .zip(&proxied)
        .filter(|(one, other)| one != other)
        .collect();
    ensure!(different.is_empty(), "{different:?}");
    Ok(())
}
