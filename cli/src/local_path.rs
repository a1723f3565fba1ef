//! Rejects URLs in every argument that names a local path.
//!
//! To the kernel, `s3://bucket/x` is a relative path, so a write to it succeeds and creates the directory `s3:`. The
//! check is attached to every `PathBuf` argument in the command tree, so it automatically covers new flags and their
//! environment variables.

use std::ffi::OsStr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser};
use clap::{Arg, Command};

/// Prefixes of remote locations in restic and rclone syntax, which has no slash after the colon, as in `s3:bucket/x`.
const REMOTE_PREFIXES: [&str; 7] = ["s3", "gs", "azure", "b2", "swift", "sftp", "rclone"];

/// Returns an error if `path` is a URL (`s3://bucket/x`, `file:/x`) or a remote location (`user@host:/x`).
pub fn check(path: &OsStr) -> Result<()> {
    let text = path.to_string_lossy().to_ascii_lowercase();
    let has_scheme = text
        .split_once('/')
        .is_some_and(|(first, _)| first.ends_with(':') && first != ":");
    let is_remote = text
        .split_once(':')
        .is_some_and(|(prefix, _)| REMOTE_PREFIXES.contains(&prefix));
    ensure!(
        !has_scheme && !is_remote,
        "URLs are not supported; give a local path (mount remote storage first, or begin the path with ./ if it is local)"
    );
    Ok(())
}

fn is_path(argument: &Arg) -> bool {
    argument.get_value_parser().type_id() == ValueParser::path_buf().type_id()
}

/// Adds [`check`] to every path argument of `command` and its subcommands.
pub fn reject_urls(command: Command) -> Command {
    let local = |path: PathBuf| check(path.as_os_str()).map(|()| path);
    command
        .mut_args(|argument| match is_path(&argument) {
            true => argument.value_parser(PathBufValueParser::new().try_map(local)),
            false => argument,
        })
        .mut_subcommands(reject_urls)
}

/// Applies [`check`] to the environment variables that set the path arguments of `command`. Call this before starting a
/// child process that inherits those variables.
pub fn check_environment(command: &Command) -> Result<()> {
    let paths = command.get_arguments().filter(|argument| is_path(argument));
    for name in paths.filter_map(Arg::get_env) {
        if let Some(value) = std::env::var_os(name) {
            check(&value).with_context(|| format!("invalid {} {value:?}", name.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_urls_from_paths() {
        for url in [
            "s3://bucket/x",
            "S3://bucket",
            "s3:/bucket",
            "s3:bucket/x",
            " gs://bucket",
            "https://host/x",
            "git+ssh://host/x",
            "file:///var/x",
            "me@host:/x",
        ] {
            assert!(check(url.as_ref()).is_err(), "{url}");
        }
        for path in [
            "-",
            "s3",
            "/var/x",
            "./s3://bucket",
            "/mnt/s3:/x",
            "web:1.tar",
            "12:30/x",
            ":/first:/second",
        ] {
            assert!(check(path.as_ref()).is_ok(), "{path}");
        }
    }

    #[test]
    fn every_kind_of_path_argument_rejects_a_url() {
        crate::command().debug_assert();
        for line in [
            "server --backup-directory PATH",
            "server --data PATH",
            "server --audit-log-path PATH",
            "node --manifests PATH",
            "up --data PATH",
            "backup save PATH",
            "backup verify PATH",
            "backup restore PATH --address ::1",
            "backup restore file --address ::1 --data PATH",
            "image export web --output PATH",
            "member list --kubeconfig PATH",
            "manual PATH",
        ] {
            let parse = |path| {
                let line = format!("trireme {}", line.replace("PATH", path));
                crate::command().try_get_matches_from(line.split(' '))
            };
            assert!(parse("/var/x").is_ok(), "{line}");
            let message = parse("s3://bucket/x").unwrap_err().to_string();
            assert!(message.contains("URLs are not supported"), "{message}");
        }
    }
}
