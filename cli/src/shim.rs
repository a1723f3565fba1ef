//! Locates the container shim binary.

use std::fs::File;
use std::os::fd::IntoRawFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

/// File name of the standalone shim, which is installed next to this binary.
const SHIM_BINARY: &str = "trireme-shim";

/// Fails if the shim next to `executable` crashes or cannot be executed, as an incomplete copy would.
pub fn check(executable: &Path) -> anyhow::Result<()> {
    let shim = executable.with_file_name(SHIM_BINARY);
    if !shim.exists() {
        return Ok(());
    }
    // Without arguments, an intact shim prints its usage and exits.
    let output = std::process::Command::new(&shim).output();
    let status = output.with_context(|| shim.display().to_string())?.status;
    ensure!(
        status.code().is_some(),
        "{} ended with {status}",
        shim.display()
    );
    Ok(())
}

/// Returns the program path and the initial arguments for starting a container shim. The program is `trireme-shim` in
/// the directory of `executable`. If that file is missing, it is this binary with the argument `shim`.
///
/// The shim file stays open for the life of the process and is executed through its file descriptor. A running node
/// agent therefore keeps using the shim of its own release after an upgrade replaces the file.
pub fn program(executable: &Path) -> (PathBuf, Vec<String>) {
    match File::open(executable.with_file_name(SHIM_BINARY)) {
        Ok(file) => {
            let path = format!("/proc/self/fd/{}", file.into_raw_fd());
            (path.into(), Vec::new())
        }
        Err(_) => ("/proc/self/exe".into(), vec!["shim".to_owned()]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shim_still_runs_after_its_file_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let executable = directory.path().join("trireme");
        assert_eq!(program(&executable).1, ["shim"]);
        let file = directory.path().join(SHIM_BINARY);
        std::os::unix::fs::symlink("/bin/true", &file).unwrap();
        let (shim, arguments) = program(&executable);
        std::fs::remove_file(file).unwrap();
        assert!(arguments.is_empty());
        let status = std::process::Command::new(shim).status().unwrap();
        assert!(status.success());
    }
}
