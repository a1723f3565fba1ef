//! The version and commit of this binary. Library crates receive these values at run time, so that a new commit
//! requires recompiling only this crate.

const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// Git commit hash of this build, set by `build.rs`. It is empty for a build outside a git checkout.
const COMMIT: &str = env!("TRIREME_COMMIT");

/// Returns the version with the commit as SemVer build metadata: `1.2.3+0123456789ab`.
pub fn semver() -> String {
    match COMMIT.is_empty() {
        true => RELEASE.to_owned(),
        false => format!("{RELEASE}+{COMMIT}"),
    }
}

/// Returns the text of `--version`: `1.2.3 (0123456789ab)`. Its first word is the version of the Debian package.
pub fn display() -> &'static str {
    match COMMIT.is_empty() {
        true => RELEASE,
        false => concat!(env!("CARGO_PKG_VERSION"), " (", env!("TRIREME_COMMIT"), ")"),
    }
}
