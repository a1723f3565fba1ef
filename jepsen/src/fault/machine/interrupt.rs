//! Kills a `trireme` command halfway, with strace.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::server::Server;
use crate::cluster::Machines;

/// The outcome of an attempt to kill a command during a rename.
pub struct Outcome {
    rename: u32,
    /// The exit code, if the command ended before that rename.
    exit_code: Option<i32>,
}

impl Outcome {
    pub fn was_killed(&self) -> bool {
        self.exit_code.is_none()
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let rename = self.rename;
        match self.exit_code {
            None => write!(formatter, "killed at rename {rename}"),
            Some(code) => write!(formatter, "exited with {code} before rename {rename}"),
        }
    }
}

/// Returns true if strace is installed. Otherwise, prints that `fault` is skipped.
pub fn is_available(fault: &str) -> bool {
    let is_installed = Command::new("strace").arg("--version").output().is_ok();
    if !is_installed {
        println!("{fault}: skipped: strace is missing (install the strace package)");
    }
    is_installed
}

/// Runs `trireme` with `arguments` on a server's data directory, and kills it at one of its first `renames` renames.
pub fn at_rename(
    machines: &Machines,
    random: &mut ChaCha8Rng,
    server: &Server,
    arguments: &[&str],
    renames: u32,
) -> Result<Outcome> {
    let rename = random.random_range(1..=renames);
    let injection = format!("--inject=/^rename:signal=KILL:when={rename}");
    let program = machines.program.to_string_lossy();
    let strace = ["--follow-forks", "--trace=/^rename", &injection, &program];
    let arguments = [&strace, arguments].concat();

    // strace ends with the signal that killed the command, and then has no exit code.
    let output = server.run(machines, Path::new("strace"), &arguments)?;
    Ok(Outcome {
        rename,
        exit_code: output.status.code(),
    })
}
