//! An outside authority in the place of ours: made by openssl, which also judges what it has signed.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::eventually;

use crate::workshop::{PATIENCE, Workshop};

/// A root, and an intermediate under it in the files that Istio names.
const MAKE: &str = "
    new='openssl req -x509 -config /dev/null -newkey rsa:2048 -nodes -days 2
        -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign'
    $new -subj /CN=outside-root -keyout root-key.pem -out root-cert.pem
    $new -subj /CN=outside-intermediate -keyout ca-key.pem -out ca-cert.pem -CA root-cert.pem -CAkey root-key.pem
    cat ca-cert.pem root-cert.pem > cert-chain.pem";
const FILES: [&str; 4] = [
    "ca-cert.pem",
    "ca-key.pem",
    "root-cert.pem",
    "cert-chain.pem",
];
/// By the root alone: what lies between, the workload must bring.
const VERIFY: &str =
    "openssl verify -no-CApath -no-CAstore -CAfile root-cert.pem -untrusted shown.pem shown.pem";

fn shell(folder: &Path, script: &str) -> Result<()> {
    let mut command = Command::new("sh");
    let output = command.args(["-ec", script]).current_dir(folder).output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{script}: {said}");
    Ok(())
}

/// Workloads come to be certified under the root of the Secret `cacerts`, and go on speaking when ours is gone.
/// The mesh is strict, its certificates are short and every request has a handshake, as `security::rotation` leaves it.
pub fn brought(all: &Workshop) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let folder = scratch.path();
    shell(folder, MAKE)?;
    let caller = all.pod("app=service-a")?.name;
    let mut pods = vec![caller.clone()];
    pods.extend(
        all.pods("default", "app=hello")?
            .into_iter()
            .map(|it| it.name),
    );
    let shown_by = |pod: &str| -> Result<()> {
        let line = "cat /etc/certs/cert-chain.pem";
        let exec = [
            "exec",
            pod,
            "-c",
            "istio-proxy",
            "--",
            "/bin/sh",
            "-c",
            line,
        ];
        Ok(std::fs::write(
            folder.join("shown.pem"),
            all.kubectl.ok(&exec)?,
        )?)
    };
    shown_by(&caller)?;
    ensure!(shell(folder, VERIFY).is_err(), "it is of that root already");

    let in_mesh = |words: &[&str]| all.kubectl.ok(&[&["-n", "istio-system"], words].concat());
    let files = FILES.map(|name| format!("--from-file={}", folder.join(name).display()));
    let mut create = vec!["create", "secret", "generic", "cacerts"];
    create.extend(files.iter().map(String::as_str));
    in_mesh(&create)?;
    let mut lost = Vec::new();
    for pod in &pods {
        // It signs after a minute.
        eventually(
            &format!("{pod} is certified under that root"),
            5 * PATIENCE,
            || {
                lost.extend(all.versions(4).err());
                shown_by(pod)?;
                shell(folder, VERIFY)
            },
        )?;
    }

    let released = r#"{"metadata":{"finalizers":null}}"#;
    in_mesh(&[
        "patch",
        "secret",
        "istio-ca-secret",
        "--type=merge",
        "-p",
        released,
    ])?;
    in_mesh(&["delete", "secret", "istio-ca-secret"])?;
    for pod in &pods {
        eventually(&format!("{pod} believes one root"), PATIENCE, || {
            let told = all.trireme(&["mesh", "identity", pod, "-o", "json"])?;
            let told: serde_json::Value = serde_json::from_str(&told)?;
            ensure!(told["roots"].as_array().map(Vec::len) == Some(1), "{told}");
            Ok(())
        })?;
    }
    lost.extend(all.versions(40).err());
    ensure!(lost.is_empty(), "{lost:?}");
    Ok(())
}
