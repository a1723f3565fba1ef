//! Access that was revoked stays revoked: revocation, key rotation, node names, and the hardening guide.

mod hardening;
mod matrix;
mod node_names;
mod own_ca;
mod probe;
mod rig;
mod rotation;
mod tokens;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::trireme;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a `trireme` command for a data directory. Returns its standard output, or fails with its error output.
fn command(data: &Path, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(trireme()?);
    let output = command.args(arguments).arg("--data").arg(data).output()?;
    let stdout = String::from_utf8(output.stdout)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{arguments:?}: {stdout}{stderr}");
    Ok(stdout)
}

/// Checks that `result` is an error whose message contains `text`.
fn expect_error<T>(result: Result<T>, text: &str) -> Result<()> {
    let message = result.err().map(|error| format!("{error:#}"));
    ensure!(
        message.as_ref().is_some_and(|found| found.contains(text)),
        "expected an error with {text:?}, but got {message:?}"
    );
    Ok(())
}

/// Runs a shell script in a directory, and returns its output.
fn shell(directory: &Path, script: &str) -> Result<String> {
    let mut command = Command::new("bash");
    let output = command
        .args(["-ec", script])
        .current_dir(directory)
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{script}: {stderr}");
    Ok(String::from_utf8(output.stdout)?)
}
