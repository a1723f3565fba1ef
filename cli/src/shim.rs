//! Which program holds containers.

use std::fs::File;
use std::os::fd::IntoRawFd as _;
use std::path::{Path, PathBuf};

/// The shim as a program of its own, beside this one.
const SHIM_BINARY: &str = "trireme-shim";

/// What starts a shim, and the arguments before its own: the small program that lies beside `executable`, or this one where
/// that is missing.
///
/// It stays open for good, so that an upgrade does not put another release's shim under an agent that still runs.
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
