//! Finds the prerequisites of tests, reserves their ports, and reports skipped tests and retries.
//!
//! Rust's test harness has no way to skip a test at run time, and it hides the output of a test that passes. [`skip`]
//! and [`retry`] therefore append a line to the file that `TRIREME_TEST_REPORT` names, from which `scripts/test.sh`
//! builds its summary. Without that variable, they write to stderr.

#![forbid(unsafe_code)]

use std::fmt::Display;
use std::fs::File;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use socket2::{Domain, Socket, Type};

/// Reports the calling test, or the part of it that `reason` describes, as skipped. The caller must then return early.
pub fn skip(reason: impl Display) {
    report("SKIPPED", &reason.to_string());
}

/// Reports that the calling test repeats a check that has failed.
pub fn retry(check: impl Display) {
    report("RETRIED", &check.to_string());
}

fn report(event: &str, detail: &str) {
    let program = std::env::args().next().unwrap_or_default();
    let line = format_report(event, &program, std::thread::current().name(), detail);
    let written = match std::env::var_os("TRIREME_TEST_REPORT") {
        Some(path) => File::options()
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(line.as_bytes())),
        // The harness captures and hides the output of `eprintln!`, but not direct writes.
        None => std::io::stderr().write_all(line.as_bytes()),
    };
    written.expect("failed to write the test report");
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

/// Returns a program that Cargo has built in the same profile as the running executable.
pub fn built_program(name: &str) -> Option<PathBuf> {
    // A program is in `target/PROFILE`, and a test in `target/PROFILE/build/PACKAGE/HASH/out`.
    const MAX_DEPTH: usize = 5;

    let own = std::env::current_exe().ok()?;
    let directories = own.ancestors().skip(1).take(MAX_DEPTH);
    directories
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
}

/// Returns the directory for the data of test clusters and containers. Unlike `/tmp`, it is on a disk, which overlay
/// mounts require. `scripts/run-tests.sh` gives each run its own directory.
pub fn test_directory() -> PathBuf {
    std::env::var_os("TRIREME_TEST_DIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from)
}

/// Returns a loopback address without a listener, and reserves its TCP port until the process exits.
///
/// Tests run concurrently, so the kernel may assign a port that one test has closed to another. It does not assign a
/// reserved port. A server can bind it, any number of times, with `SO_REUSEADDR` or `SO_REUSEPORT`.
pub fn reserve_address() -> SocketAddr {
    let reservation = Socket::new(Domain::IPV4, Type::STREAM, None).expect("create a socket");
    reservation
        .set_reuse_address(true)
        .expect("set SO_REUSEADDR");
    reservation.set_reuse_port(true).expect("set SO_REUSEPORT");
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    reservation.bind(&any_port.into()).expect("bind a port");
    let address = reservation
        .local_addr()
        .expect("get the address")
        .as_socket();
    std::mem::forget(reservation);
    address.expect("an IPv4 address")
}

/// Formats one line of the report. The text starts with a newline, because the harness may already have printed `test NAME
/// ... ` on the current line.
fn format_report(event: &str, program: &str, thread: Option<&str>, detail: &str) -> String {
    let file = program.rsplit('/').next().unwrap_or(program);
    // Strip the `-<hash>` suffix that Cargo appends to the file name of a test binary.
    let binary = file.rsplit_once('-').map_or(file, |(name, _)| name);
    let detail = detail.replace('\n', " ");
    // Use the thread name as the test name, because Rust's test harness names each thread after the test that it runs.
    match thread.filter(|name| *name != "main") {
        Some(test) => format!("\n{event} {binary}::{test}: {detail}\n"),
        None => format!("\n{event} {binary}: {detail}\n"),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::{format_report, reserve_address};

    #[test]
    fn a_reserved_port_can_be_bound_again_and_is_not_assigned_to_others() {
        let address = reserve_address();
        for _ in 0..2 {
            assert!(TcpStream::connect(address).is_err());
            drop(TcpListener::bind(address).unwrap());
        }
        // There are more listeners than ephemeral ports, so one would get the port if it were not reserved.
        for _ in 0..50_000 {
            let other = TcpListener::bind("127.0.0.1:0").unwrap();
            assert_ne!(other.local_addr().unwrap(), address);
        }
    }

    #[test]
    fn report_is_one_line_with_the_binary_the_test_and_the_reason() {
        assert_eq!(
            format_report(
                "SKIPPED",
                "/target/debug/build/e2e/0a1b/out/e2e-0a1b",
                Some("hostpath::mounts"),
                "no\ndriver"
            ),
            "\nSKIPPED e2e::hostpath::mounts: no driver\n"
        );
        assert_eq!(
            format_report("SKIPPED", "real-0a1b", Some("main"), "requires root"),
            "\nSKIPPED real: requires root\n"
        );
    }
}
