//! The examples of `examples/`, one in each language, do the same and say the same.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::Cluster;
use e2e::cluster::trireme;
use e2e::kubectl::peers;

const KUBECTL: &str = "1.37";
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// What each of them prints.
const SAID: &str = r#"tried: {"sky":"blue"}
applied: {"sky":"blue"}
refused: AlreadyExists: configmaps "colours" already exists
watched: ADDED "colours"
shown: "colours"
deleted: true
"#;
const GENERATED: &str = "--go_opt=Mtrireme/v1/resources.proto=trireme/v1";

/// A cluster, and the file that the examples read.
fn begin() -> Result<(Cluster, PathBuf)> {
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
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {said}");
    Ok(String::from_utf8(output.stdout)?)
}

fn says(command: &mut Command, config: &Path) -> Result<()> {
    let said = run(command.arg(config))?;
    ensure!(said == SAID, "{command:?}: {said}");
    Ok(())
}

#[test]
fn rust_and_python_speak_it() -> Result<()> {
    let (_cluster, config) = begin()?;
    says(
        &mut Command::new(trireme()?.with_file_name("configmaps")),
        &config,
    )?;
    let mut python = Command::new(peers().join("grpc/bin/python"));
    python.arg("docs/examples/python/configmaps.py");
    says(python.env("PYTHONPATH", "proto"), &config)
}

#[test]
#[ignore = "needs Go and compiles gRPC for it; scripts/test.sh long runs it"]
fn go_speaks_it() -> Result<()> {
    let (cluster, config) = begin()?;
    let own = cluster.scratch().join("go");
    let source = own.join("src");
    std::fs::create_dir_all(&source)?;
    let mut protoc = Command::new("protoc");
    for plugin in ["go", "go-grpc"] {
        let out = format!("--{plugin}_out={}", source.display());
        protoc.args([out, GENERATED.replace("--go_", &format!("--{plugin}_"))]);
    }
    run(protoc.args(["--proto_path=proto", "trireme/v1/resources.proto"]))?;
    let path = format!("{}:/usr/share/gocode", own.display());
    let mut go = Command::new("go");
    go.args(["run", "docs/examples/go/main.go"]);
    says(go.env("GO111MODULE", "off").env("GOPATH", path), &config)
}
