//! Repository checks: `cargo xtask tidy` and `cargo xtask licences`.
//!
//! `tidy` fails in these cases:
//!
//! - A pure crate uses I/O or nondeterminism (sockets, clocks, randomness, unordered maps).
//! - A crate depends on a crate of the same or a higher dependency rank.
//! - A file is too long.
//! - A crate or test binary is compiled twice or needlessly.
//! - A library of the product embeds the path of the checkout.
//! - The API accepts a field that no code reads.
//! - A module refers to a higher layer of its crate.
//! - More than four sibling modules depend on each other in a cycle.
//! - A crate has unit tests that never run.

#![forbid(unsafe_code)]

mod cycles;
mod features;
mod fields;
mod layers;
mod licences;
mod manifests;
mod mesh_fields;
mod modules;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail};

/// Directories of the pure crates, which must be deterministic and free of I/O. `cargo xtask tidy` rejects any use of
/// sockets, clocks or system randomness in them.
const PURE: &[&str] = &[
    "lib/patches/rust-criu",
    "lib/patches/base2histogram",
    "lib/re2",
    "lib/secret",
    "lib/sync",
    "lib/backoff",
    "lib/yaml",
    "lib/cel",
    "lib/cidr",
    "lib/formats",
    "lib/http/types",
    "proto/telemetry",
    "lib/json-scanner",
    "lib/jwt",
    "lib/metrics",
    "lib/model",
    "lib/network-feed",
    "lib/rules",
    "lib/device-selector",
    "lib/chaos",
    "lib/import",
    "lib/reconcile",
    "simulation/scenario",
    "server/state",
    "server/controllers",
    "server/flowcontrol",
    "simulation/reference-model",
    "node/lifecycle",
    "tests/checkers",
    "proxy/core",
    "proxy/xds",
    "server/mesh",
];

/// Identifiers that a pure crate must not use, each with the reason.
const FORBIDDEN: &[(&str, &str)] = &[
    ("tokio", "an async runtime"),
    ("openraft", "consensus"),
    ("hyper", "HTTP"),
    ("std::net::Tcp", "sockets"),
    ("std::net::Udp", "sockets"),
    ("std::thread", "threads"),
    ("std::fs", "file I/O"),
    ("Instant::now", "a clock"),
    ("SystemTime", "a clock"),
    ("time::Instant", "a clock"),
    ("Timestamp::now", "a clock"),
    ("Zoned::now", "a clock"),
    ("OsRng", "system randomness"),
    ("thread_rng", "system randomness"),
    ("rand::rng", "system randomness"),
    ("from_entropy", "system randomness"),
    ("from_os_rng", "system randomness"),
    ("getrandom", "system randomness"),
    ("HashMap", "a map with nondeterministic iteration order"),
    ("HashSet", "a set with nondeterministic iteration order"),
];

/// Dependency rank of each crate. A crate may only depend on crates of a lower rank.
const RANK: &[(&str, u8)] = &[
    ("trireme-backoff", 0),
    ("trireme-cidr", 0),
    ("trireme-formats", 0),
    ("trireme-http-types", 0),
    ("trireme-json-scanner", 0),
    ("trireme-jwt", 0),
    ("trireme-re2", 0),
    ("trireme-secret", 0),
    ("trireme-sync", 0),
    ("trireme-testing", 0),
    ("trireme-yaml", 0),
    ("trireme-cel", 1),
    ("trireme-metrics", 1),
    ("base2histogram", 2),
    ("rust-criu", 2),
    ("trireme-atomic-file", 2),
    ("trireme-check", 2),
    ("trireme-device-selector", 2),
    ("trireme-envoy", 2),
    ("trireme-external-client", 2),
    ("trireme-rest-client", 2),
    ("trireme-http-codec", 2),
    ("trireme-identity", 2),
    ("trireme-model", 2),
    ("trireme-proto", 2),
    ("trireme-proto-cri", 2),
    ("trireme-proto-etcd", 2),
    ("csi-driver", 3),
    ("etcd-workloads", 3),
    ("trireme-chaos", 3),
    ("trireme-flowcontrol", 3),
    ("trireme-network-feed", 3),
    ("trireme-node-lifecycle", 3),
    ("trireme-proto-telemetry", 3),
    ("trireme-proxy-core", 3),
    ("trireme-reconcile", 3),
    ("trireme-rules", 3),
    ("trireme-simulation-flags", 3),
    ("trireme-state", 3),
    ("trireme-client", 4),
    ("trireme-container", 4),
    ("trireme-controllers", 4),
    ("trireme-image", 4),
    ("trireme-import", 4),
    ("trireme-network", 4),
    ("trireme-proxy-xds", 4),
    ("trireme-raft", 4),
    ("trireme-scenario", 4),
    ("trireme-stream", 4),
    ("configmaps", 5),
    ("trireme-api", 5),
    ("trireme-mesh", 5),
    ("trireme-proxy", 5),
    ("trireme-reference-model", 5),
    ("trireme-dashboard", 6),
    ("trireme-etcd", 6),
    ("trireme-server-xds", 6),
    ("trireme-agent", 7),
    ("trireme-daemon", 7),
    ("trireme", 8),
    ("bench", 9),
    ("e2e", 9),
    ("envoy-parity", 9),
    ("simulation", 9),
    ("trireme-fuzz-properties", 9),
    ("jepsen", 10),
];

/// Maximum number of lines in a source file. A focused module has about 500 lines. A file that exceeds the maximum
/// should be split.
const MAX_LINES: usize = 800;

/// File names that do not describe their contents.
const GENERIC_NAMES: &[&str] = &[
    "utils", "util", "common", "helpers", "helper", "misc", "manager",
];

fn main() -> Result<ExitCode> {
    // Read `CARGO_MANIFEST_DIR` at run time, not at compile time. The target directory may be shared with another
    // checkout, so this binary may have been compiled from that other checkout.
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR")
        .context("CARGO_MANIFEST_DIR is not set; run this with `cargo xtask`")?;
    let root = Path::new(&manifest)
        .ancestors()
        .nth(2)
        .context("failed to find the workspace root")?;
    let mut findings = Vec::new();
    let task = std::env::args().nth(1);
    match task.as_deref() {
        Some("tidy") => tidy(root, &mut findings)?,
        Some("licences") => licences::check(root, &mut findings)?,
        other => bail!("unknown task {other:?}; the tasks are: tidy licences"),
    }
    let task = task.unwrap_or_default();
    for finding in &findings {
        eprintln!("{task}: {finding}");
    }
    if findings.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    eprintln!("{task}: {} findings", findings.len());
    Ok(ExitCode::FAILURE)
}

fn tidy(root: &Path, findings: &mut Vec<String>) -> Result<()> {
    for directory in PURE {
        for file in sources(&root.join(directory).join("src"))? {
            check_purity(root, &file, findings)?;
        }
    }
    for file in sources(root)? {
        check_file_size(root, &file, findings)?;
    }
    check_dependency_ranks(root, findings)?;
    layers::check(root, findings)?;
    for manifest in manifests(root)? {
        manifests::check(root, &manifest, findings)?;
        cycles::check(root, &manifest, findings)?;
        check_checkout_paths(root, &manifest, findings)?;
    }
    features::check(findings)?;
    fields::check_unread_fields(root, findings)?;
    mesh_fields::check_states(root, findings)?;
    if findings.is_empty() {
        println!(
            "tidy: all checks passed (purity, dependency direction, module cycles, file sizes, duplicate builds, unread fields)"
        );
    }
    Ok(())
}

fn check_purity(root: &Path, file: &Path, findings: &mut Vec<String>) -> Result<()> {
    let text = std::fs::read_to_string(file)?;
    for (number, line) in text.lines().enumerate() {
        // Stop at `#[cfg(test)]`, because test code may use I/O and clocks. By convention, the test module is the last
        // item of a file.
        if line.trim_start().starts_with("#[cfg(test)]") {
            break;
        }
        let code = line.split("//").next().unwrap_or("");
        for (word, reason) in FORBIDDEN {
            if code.contains(word) {
                findings.push(format!(
                    "{}:{}: a pure crate uses {word} ({reason}); pass it in, or move this code to a crate that does I/O",
                    relative(root, file),
                    number + 1
                ));
            }
        }
    }
    Ok(())
}

fn check_file_size(root: &Path, file: &Path, findings: &mut Vec<String>) -> Result<()> {
    let lines = std::fs::read_to_string(file)?.lines().count();
    if lines > MAX_LINES {
        findings.push(format!(
            "{}: {lines} lines exceed the limit of {MAX_LINES}; split the file",
            relative(root, file)
        ));
    }
    let stem = file.file_stem().and_then(|stem| stem.to_str());
    if stem.is_some_and(|stem| GENERIC_NAMES.contains(&stem)) {
        findings.push(format!(
            "{}: the file name is too generic; name it after its contents",
            relative(root, file)
        ));
    }
    Ok(())
}

/// Rejects the path of the checkout in a library outside `tests/`. After each switch between checkouts,
/// `scripts/checkout.sh` has to rebuild such a library and every crate that depends on it.
fn check_checkout_paths(root: &Path, manifest: &Path, findings: &mut Vec<String>) -> Result<()> {
    let directory = manifest.with_file_name("src");
    if manifest.starts_with(root.join("tests")) || !directory.join("lib.rs").exists() {
        return Ok(());
    }
    for file in sources(&directory)? {
        let text = std::fs::read_to_string(&file)?;
        if !file.ends_with("main.rs") && text.contains("env!(\"CARGO_MANIFEST_DIR\")") {
            findings.push(format!(
                "{}: a library embeds the path of the checkout; use a relative path or OUT_DIR",
                relative(root, &file)
            ));
        }
    }
    Ok(())
}

fn check_dependency_ranks(root: &Path, findings: &mut Vec<String>) -> Result<()> {
    let rank = |name: &str| {
        RANK.iter()
            .find(|(known, _)| *known == name)
            .map(|(_, rank)| *rank)
    };
    for manifest in manifests(root)? {
        let text = std::fs::read_to_string(&manifest)?;
        let Some(package) = text
            .lines()
            .find_map(|line| line.strip_prefix("name = \""))
            .and_then(|rest| rest.split('"').next())
        else {
            continue;
        };

        // Separate workspaces, such as the workspace of the fuzz targets, have no dependency rank.
        if package == "xtask" || text.contains("\n[workspace]\n") {
            continue;
        }
        let Some(package_rank) = rank(package) else {
            findings.push(format!(
                "{}: {package} has no dependency rank (add it to RANK in xtask)",
                relative(root, &manifest)
            ));
            continue;
        };

        let dependencies = text.split("[dev-dependencies]").next().unwrap_or("");
        for (other, other_rank) in RANK {
            let is_dependency = dependencies.lines().any(|line| {
                line.strip_prefix(other)
                    .is_some_and(|rest| rest.starts_with([' ', '.', '=']))
            });
            if is_dependency && *other_rank >= package_rank {
                findings.push(format!(
                    "{}: {package} depends on {other}, which does not have a lower rank",
                    relative(root, &manifest)
                ));
            }
        }
    }
    Ok(())
}

fn manifests(root: &Path) -> Result<Vec<PathBuf>> {
    Ok(walk(root)?
        .into_iter()
        .filter(|path| path.file_name().is_some_and(|name| name == "Cargo.toml"))
        .filter(|path| path.parent() != Some(root))
        .collect())
}

fn sources(directory: &Path) -> Result<Vec<PathBuf>> {
    Ok(walk(directory)?
        .into_iter()
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .collect())
}

fn walk(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut pending = vec![directory.to_owned()];
    while let Some(folder) = pending.pop() {
        let entries = std::fs::read_dir(&folder).with_context(|| folder.display().to_string())?;
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            if name == "target" || name == ".git" {
                continue;
            }
            if entry.file_type()?.is_dir() {
                pending.push(entry.path());
            } else {
                found.push(entry.path());
            }
        }
    }
    found.sort();
    Ok(found)
}

fn relative(root: &Path, file: &Path) -> String {
    file.strip_prefix(root)
        .unwrap_or(file)
        .display()
        .to_string()
}
