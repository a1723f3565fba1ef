//! Git URLs as build sources. The host's `git` checks them out.

use std::ffi::OsString;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::Url;

use super::BuildOptions;
use super::error::GitError;
use crate::dockerfile::error::PatternError;
use crate::dockerfile::pattern::IgnoreRules;

/// Timeout of one Git command. It allows for a shallow clone of a large repository over a slow link.
const GIT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The environment of Git. It hides the caller's configuration and keys, and the host's repositories, from the Dockerfile.
const GIT_ENVIRONMENT: [(&str, &str); 5] = [
    ("HOME", "/nonexistent"),
    ("GIT_CONFIG_NOSYSTEM", "1"),
    ("GIT_TERMINAL_PROMPT", "0"),
    ("GIT_ALLOW_PROTOCOL", "http:https:ssh:git"),
    (
        "GIT_SSH_COMMAND",
        "ssh -F /dev/null -o BatchMode=yes -o IdentityFile=/dev/null",
    ),
];

#[derive(Default)]
pub(super) struct Repository {
    url: String,
    /// A branch, tag or commit.
    reference: String,
    /// The subdirectory to use.
    pub directory: String,
    checksum: Option<String>,
    keeps_git_dir: bool,
    skips_submodules: bool,
}

impl Repository {
    /// Parses `URL[?QUERY][#REFERENCE[:DIRECTORY]]`.
    pub fn parse(source: &str) -> Result<Repository, GitError> {
        let (url, fragment) = source.split_once('#').unwrap_or((source, ""));
        let (url, query) = url.split_once('?').unwrap_or((url, ""));
        let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));
        let mut repository = Repository {
            url: url.to_owned(),
            reference: if reference.is_empty() {
                "HEAD"
            } else {
                reference
            }
            .to_owned(),
            directory: directory.to_owned(),
            ..Repository::default()
        };
        for field in query.split_terminator('&') {
            let (name, value) = field.split_once('=').unwrap_or((field, ""));
            let value = percent_encoding::percent_decode_str(value)
                .decode_utf8_lossy()
                .into_owned();
            match name {
                "keep-git-dir" => {
                    repository.keeps_git_dir = crate::dockerfile::boolean(name, &value)?
                }
                "submodules" => {
                    repository.skips_submodules = !crate::dockerfile::boolean(name, &value)?
                }
                _ if value.is_empty() => {
                    return Err(GitError::MissingParameterValue(name.to_owned()));
                }
                "ref" => repository.reference = value,
                "branch" => repository.reference = format!("refs/heads/{value}"),
                "tag" => repository.reference = format!("refs/tags/{value}"),
                "subdir" => repository.directory = value,
                "checksum" | "commit" => repository.checksum = Some(value),
                _ => return Err(GitError::UnknownParameter(name.to_owned())),
            }
        }
        Ok(repository)
    }

    /// Returns the rules that hide `.git`, unless the URL or `keep_git_dir` asks for it.
    pub fn ignore_rules(&self, keep_git_dir: bool) -> Result<IgnoreRules, PatternError> {
        match keep_git_dir || self.keeps_git_dir {
            true => Ok(IgnoreRules::default()),
            false => IgnoreRules::from_patterns(["**/.git"]),
        }
    }

    /// Returns the environment that makes Git send a `GIT_AUTH_*` secret, only to the repository's own host.
    fn http_credentials(&self, options: &BuildOptions) -> Option<Vec<(&'static str, OsString)>> {
        let url = Url::parse(&self.url)
            .ok()
            .filter(|url| url.scheme().starts_with("http"))?;
        let value = [format!(".{}", url.host_str()?), String::new()]
            .iter()
            .find_map(|suffix| {
                let secret = |kind| {
                    Some(
                        String::from_utf8_lossy(
                            options
                                .secrets
                                .get(&format!("GIT_AUTH_{kind}{suffix}"))?
                                .trim_ascii(),
                        )
                        .into_owned(),
                    )
                };
                secret("HEADER").or_else(|| {
                    Some(format!(
                        "Basic {}",
                        STANDARD.encode(format!("x-access-token:{}", secret("TOKEN")?))
                    ))
                })
            })?;
        Some(vec![
            ("GIT_CONFIG_COUNT", "2".into()),
            (
                "GIT_CONFIG_KEY_0",
                format!("http.{}/.extraHeader", url.origin().ascii_serialization()).into(),
            ),
            (
                "GIT_CONFIG_VALUE_0",
                format!("Authorization: {value}").into(),
            ),
            // Git would send the header to the target of a redirect.
            ("GIT_CONFIG_KEY_1", "http.followRedirects".into()),
            ("GIT_CONFIG_VALUE_1", "false".into()),
        ])
    }

    /// Checks out the commit and its submodules into the empty directory `path`. `checksum` is a prefix of the commit ID.
    pub async fn check_out(
        &self,
        path: &Path,
        checksum: Option<&str>,
        options: &BuildOptions,
    ) -> Result<(), GitError> {
        let mut credentials = self.http_credentials(options).unwrap_or_default();
        credentials.extend(
            options
                .ssh_agents
                .get("default")
                .map(|socket| ("SSH_AUTH_SOCK", socket.into())),
        );
        for arguments in [
            &["init", "--quiet", "--template="][..],
            &["remote", "add", "--", "origin", &self.url],
            &[
                "fetch",
                "--quiet",
                "--depth=1",
                "--",
                "origin",
                &self.reference,
            ],
            &["checkout", "--quiet", "FETCH_HEAD"],
        ] {
            git(path, &credentials, arguments).await?;
        }

        let commit = git(path, &[], &["rev-parse", "HEAD"]).await?;
        if checksum
            .into_iter()
            .chain(self.checksum.as_deref())
            .any(|prefix| !commit.starts_with(&prefix.to_lowercase()))
        {
            return Err(GitError::ChecksumMismatch { commit });
        }

        if !self.skips_submodules {
            git(
                path,
                &credentials,
                &[
                    "submodule",
                    "update",
                    "--quiet",
                    "--init",
                    "--recursive",
                    "--depth=1",
                ],
            )
            .await?;
        }

        // With `--keep-git-dir`, the configuration becomes part of the image, so it must not contain credentials.
        if let Ok(mut url) = Url::parse(&self.url)
            && url.scheme().starts_with("http")
            && url.set_username("").and(url.set_password(None)).is_ok()
        {
            git(path, &[], &["remote", "set-url", "origin", url.as_str()]).await?;
            git(path, &[], &["submodule", "sync", "--quiet", "--recursive"]).await?;
        }
        Ok(())
    }
}

/// Runs Git and returns its output.
async fn git(
    directory: &Path,
    credentials: &[(&str, OsString)],
    arguments: &[&str],
) -> Result<String, GitError> {
    let inherited = std::env::vars_os().filter(|(name, _)| {
        name == "PATH" || name.to_string_lossy().to_lowercase().ends_with("_proxy")
    });
    // The caller's umask must not determine the modes of the files.
    let running = tokio::process::Command::new("sh")
        .args(["-c", r#"umask 022 && exec git "$@""#, "sh"])
        .args(arguments)
        .current_dir(directory)
        .env_clear()
        .envs(inherited)
        .envs(GIT_ENVIRONMENT)
        .envs(credentials.iter().cloned())
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();

    let subcommand = arguments[0].to_owned();
    let text = |output: &[u8]| String::from_utf8_lossy(output.trim_ascii()).into_owned();
    match tokio::time::timeout(GIT_TIMEOUT, running).await {
        Ok(Ok(output)) if output.status.success() => Ok(text(&output.stdout)),
        Ok(Ok(output)) => Err(GitError::Failed {
            subcommand,
            stderr: text(&output.stderr),
        }),
        Ok(Err(cause)) => Err(GitError::Start { subcommand, cause }),
        Err(_) => Err(GitError::Timeout {
            subcommand,
            minutes: GIT_TIMEOUT.as_secs() / 60,
        }),
    }
}
