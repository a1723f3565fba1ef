//! Runs the manual's gRPC client examples, one for each programming language, and checks that they all print the same
//! output.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::Cluster;
use e2e::cluster::trireme;
use e2e::kubectl::peers;

const KUBECTL: &str = "1.37";
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// Expected output of every example.
const EXPECTED_OUTPUT: &str = r#"tried: {"sky":"blue"}
applied: {"sky":"blue"}
refused: AlreadyExists: configmaps "colours" already exists
watched: ADDED "colours"
shown: "colours"
deleted: true
"#;
const GENERATED: &str = "--go_opt=Mtrireme/v1/resources.proto=trireme/v1";

/// Starts a cluster and writes the kubeconfig that the examples read.
fn start_cluster() -> Result<(Cluster, PathBuf)> {
    let cluster = Cluster::up(&["--servers", "1", "--nodes", "0", "--no-sample"])?;
    let view = [
        "config",
        "view",
        "--raw",
        "--minify",
        "--flatten",
        "-o",
        "json",
    ];
    let config = cluster.scratch().join("config.json");
    std::fs::write(&config, cluster.kubectl(KUBECTL)?.ok(&view)?)?;
    Ok((cluster, config))
}

fn run(command: &mut Command) -> Result<String> {
    command.current_dir(ROOT).stdin(Stdio::null());
    let output = command.output();
    let output = output.with_context(|| format!("{command:?}"))?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {text}");
    Ok(String::from_utf8(output.stdout)?)
}

fn check_output(command: &mut Command, config: &Path) -> Result<()> {
    let text = run(command.arg(config))?;
    ensure!(
        text == EXPECTED_OUTPUT,
        "unexpected output from {command:?}: {text}"
    );
    Ok(())
}

#[test]
fn rust_and_python_examples_work() -> Result<()> {
    let (_cluster, config) = start_cluster()?;
    check_output(
        &mut Command::new(trireme()?.with_file_name("configmaps")),
        &config,
    )?;
    let mut python = Command::new(peers().join("grpc/bin/python"));
    python.arg("docs/examples/python/configmaps.py");
    check_output(python.env("PYTHONPATH", "proto"), &config)
}

#[test]
#[ignore = "needs Go and compiles gRPC for it; scripts/test.sh long runs it"]
fn go_example_works() -> Result<()> {
    let (cluster, config) = start_cluster()?;
    let go_path = cluster.scratch().join("go");
    let source = go_path.join("src");
    std::fs::create_dir_all(&source)?;
    let mut protoc = Command::new("protoc");
    for plugin in ["go", "go-grpc"] {
        let out = format!("--{plugin}_out={}", source.display());
        protoc.args([out, GENERATED.replace("--go_", &format!("--{plugin}_"))]);
    }
    run(protoc.args(["--proto_path=proto", "trireme/v1/resources.proto"]))?;
    let path = format!("{}:/usr/share/gocode", go_path.display());
    let mut go = Command::new("go");
    go.args(["run", "docs/examples/go/main.go"]);
    check_output(go.env("GO111MODULE", "off").env("GOPATH", path), &config)
}
