//! Finds the prerequisites of tests, and reports tests that cannot run because a prerequisite is missing.
//!
//! Rust's test harness has no way to skip a test at run time, and it hides the output of a test that passes. [`skip`]
//! therefore writes a `SKIPPED` line directly to stderr, which bypasses the harness's output capture. `scripts/test.sh`
//! collects these lines, lists them in its summary and counts them as skipped.

#![forbid(unsafe_code)]

use std::fmt::Display;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Reports the calling test, or the part of it that `reason` describes, as skipped. The caller must then return early.
pub fn skip(reason: impl Display) {
    let program = std::env::args().next().unwrap_or_default();
    let line = report(&program, std::thread::current().name(), &reason.to_string());
    // Write to stderr directly, because Rust's test harness captures and hides the output of `eprintln!`.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Returns true if the process runs as root. Otherwise reports the calling test as skipped and returns false.
#[must_use]
pub fn require_root() -> bool {
    // A process's directory in `/proc` is owned by its effective user.
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    if !is_root {
        skip("requires root");
    }
    is_root
}

/// Returns the directory into which `scripts/peers.sh` downloads third-party tools.
pub fn peers() -> PathBuf {
    std::env::var_os("TRIREME_PEERS").map_or_else(
        || {
            let home = std::env::var_os("HOME").unwrap_or_else(|| "/root".into());
            PathBuf::from(home).join(".cache/trireme/peers")
        },
        PathBuf::from,
    )
}

/// Formats one `SKIPPED` line. The text starts with a newline, because the harness may already have printed `test NAME
/// ... ` on the current line.
fn report(program: &str, thread: Option<&str>, reason: &str) -> String {
    let file = program.rsplit('/').next().unwrap_or(program);
    // Strip the `-<hash>` suffix that Cargo appends to the file name of a test binary.
    let binary = file.rsplit_once('-').map_or(file, |(name, _)| name);
    let reason = reason.replace('\n', " ");
    // Use the thread name as the test name, because Rust's test harness names each thread after the test that it runs.
    match thread.filter(|name| *name != "main") {
        Some(test) => format!("\nSKIPPED {binary}::{test}: {reason}\n"),
        None => format!("\nSKIPPED {binary}: {reason}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::report;

    #[test]
    fn report_is_one_line_with_the_binary_the_test_and_the_reason() {
        assert_eq!(
            report(
                "/target/deps/e2e_csi-0a1b",
                Some("hostpath::mounts"),
                "no\ndriver"
            ),
            "\nSKIPPED e2e_csi::hostpath::mounts: no driver\n"
        );
        assert_eq!(
            report("real-0a1b", Some("main"), "requires root"),
            "\nSKIPPED real: requires root\n"
        );
    }
}
