//! Passes `trireme simulate` and `trireme chaos run` on to the simulator's binary.

use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result};

/// The binary's name in the package, and in a build directory.
const BINARY_NAMES: [&str; 2] = ["trireme-simulate", "simulation"];

/// Replaces this process with the simulator, which parses the same command line.
pub fn exec() -> Result<()> {
    let executable =
        std::env::current_exe().context("failed to get the path of the current executable")?;
    let program = BINARY_NAMES
        .iter()
        .map(|name| executable.with_file_name(name))
        .find(|path| path.is_file())
        .context(
            "the simulator is not installed next to this binary; install the Debian package, or run `make simulator` in \
             a checkout and use release/trireme in the target directory",
        )?;

    let error = Command::new(&program)
        .args(std::env::args_os().skip(1))
        .exec();
    Err(error).with_context(|| format!("failed to run {}", program.display()))
}
