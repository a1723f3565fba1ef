//! Build script. It records the git commit. It also links the binary of the built-in `hello` container image
//! statically, so that the binary runs in an empty root filesystem.

use std::path::Path;
use std::process::Command;

/// Number of hexadecimal digits of the commit hash that are shown. `scripts/checkout.sh` compares the same number of
/// digits.
const COMMIT_DIGITS: usize = 12;

/// Runs git on the workspace's own repository. If the workspace is an unpacked source tree inside another repository,
/// the outer repository is not used.
fn git(arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("git");
    command.arg("--git-dir=../.git").args(arguments);
    let output = command.output().ok().filter(|it| it.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

/// Returns the commit of `HEAD`, and makes cargo run this script again when `HEAD` moves.
fn commit() -> Option<String> {
    let watch = |name: &str, or_directory: bool| {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Watch only paths that exist. If a watched path is missing, Cargo reruns this script on every build.
        let mut candidates = Path::new(&path).ancestors();
        let existing = match or_directory {
            true => candidates.find(|it| it.exists()),
            false => candidates.next().filter(|it| it.exists()),
        };
        println!("cargo:rerun-if-changed={}", existing?.display());
        Some(())
    };
    watch("HEAD", false);
    // A branch that is stored in `packed-refs` has no ref file until its next commit, so watch the nearest existing
    // directory in that case.
    if watch("reftable", false).is_none()
        && let Some(branch) = git(&["symbolic-ref", "--quiet", "HEAD"])
    {
        watch(&branch, true);
    }
    let hash = git(&["rev-parse", "--verify", "--quiet", "HEAD"])?;
    hash.get(..COMMIT_DIGITS).map(str::to_owned)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let commit = commit().unwrap_or_default();
    println!("cargo:rustc-env=TRIREME_COMMIT={commit}");
    println!("cargo:rerun-if-changed=hello");
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?).join("hello");
    let status = Command::new(std::env::var("RUSTC")?)
        .args([
            "--edition",
            "2024",
            "--crate-type",
            "bin",
            "-C",
            "opt-level=s",
        ])
        .args([
            "-C",
            "target-feature=+crt-static",
            "-C",
            "strip=symbols",
            "-C",
            "panic=abort",
        ])
        .args(["--target", &std::env::var("TARGET")?])
        .args(std::env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .arg("-o")
        .arg(&out)
        .arg("hello/hello.rs")
        .env_remove("RUSTFLAGS")
        .status()?;
    if !status.success() {
        return Err("failed to build the binary of the hello image".into());
    }
    Ok(())
}
