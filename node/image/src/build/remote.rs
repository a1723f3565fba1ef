//! Remote sources of `ADD`: files at HTTP URLs, and Git repositories.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use reqwest::Url;
use reqwest::header::{AUTHORIZATION, LAST_MODIFIED};

use super::copying::DEFAULT_MTIME;
use crate::digest::Hashing;
use crate::registry::{chain, client_builder};
use crate::unpack::MAX_LAYER_BYTES;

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

pub(super) enum Remote<'a> {
    File(&'a str),
    Git(Repository<'a>),
}

/// The parts of `URL#REFERENCE:DIRECTORY`.
pub(super) struct Repository<'a> {
    url: &'a str,
    reference: &'a str,
    pub directory: &'a str,
}

impl Remote<'_> {
    /// Returns `None` if `source` is a local path.
    pub fn parse(source: &str) -> Option<Remote<'_>> {
        let starts_with = |prefixes: &[&str]| prefixes.iter().any(|it| source.starts_with(it));
        let (url, fragment) = source.split_once('#').unwrap_or((source, ""));
        let is_http = starts_with(&["http://", "https://"]);
        if starts_with(&["git@", "git://", "ssh://"])
            || (is_http && url.split('?').next()?.ends_with(".git"))
        {
            let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));
            let reference = if reference.is_empty() {
                "HEAD"
            } else {
                reference
            };
            return Some(Remote::Git(Repository {
                url,
                reference,
                directory,
            }));
        }
        is_http.then_some(Remote::File(source))
    }
}

/// Downloads a file to `path`, and returns the file name in its URL, which may be empty.
pub(super) async fn download(
    url: &str,
    path: &Path,
    checksum: Option<&str>,
    secrets: &BTreeMap<String, Vec<u8>>,
) -> Result<String, String> {
    let url = Url::parse(url).map_err(|error| format!("invalid URL: {error}"))?;
    if checksum.is_some_and(|it| !it.starts_with("sha256:")) {
        return Err("--checksum: expected sha256: and a hexadecimal digest".to_owned());
    }
    // An expanded URL may contain credentials.
    let failed = |error: reqwest::Error| {
        format!(
            "failed to download the file: {}",
            chain(&error.without_url())
        )
    };
    let unwritable = |error| format!("failed to store the download: {error}");
    let mut response = request(&url, secrets).await.map_err(failed)?;
    let mut file = Hashing::new(File::create(path).map_err(unwritable)?);
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        file.write_all(&chunk).map_err(unwritable)?;
        if file
            .bytes
            .saturating_add(response.content_length().unwrap_or(0))
            > MAX_LAYER_BYTES
        {
            return Err(format!(
                "the download exceeds the limit of {} GiB",
                MAX_LAYER_BYTES >> 30
            ));
        }
    }
    let (file, digest) = file.finish();
    if checksum.is_some_and(|expected| !expected.eq_ignore_ascii_case(&digest)) {
        return Err(format!(
            "--checksum does not match the download, which has {digest}"
        ));
    }
    let modified = response.headers().get(LAST_MODIFIED);
    let modified = modified.and_then(|it| jiff::fmt::rfc2822::parse(it.to_str().ok()?).ok());
    let default_time = SystemTime::UNIX_EPOCH + Duration::from_secs(DEFAULT_MTIME);
    file.set_modified(modified.map_or(default_time, SystemTime::from))
        .and_then(|()| file.set_permissions(Permissions::from_mode(0o600)))
        .map_err(unwritable)?;
    let decoded = percent_encoding::percent_decode_str(url.path()).decode_utf8_lossy();
    Ok(Path::new(&*decoded)
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned())
}

async fn request(
    url: &Url,
    secrets: &BTreeMap<String, Vec<u8>>,
) -> reqwest::Result<reqwest::Response> {
    let client = match client_builder().build() {
        // Plain HTTP also works on a host without a CA bundle.
        Err(_) if url.scheme() == "http" => client_builder().tls_certs_only([]).build(),
        built => built,
    };
    let secret = |kind| secrets.get(&format!("HTTP_AUTH_{kind}_{}", url.host_str()?));
    let mut request = client?.get(url.clone());
    if let Some(header) = secret("HEADER") {
        request = request.header(AUTHORIZATION, header.trim_ascii());
    } else if let Some(token) = secret("TOKEN") {
        request = request.bearer_auth(String::from_utf8_lossy(token.trim_ascii()));
    }
    request.send().await?.error_for_status()
}

impl Repository<'_> {
    /// Checks out the commit and its submodules into the empty directory `path`. `checksum` is a prefix of the commit ID.
    pub async fn check_out(
        &self,
        path: &Path,
        checksum: Option<&str>,
        ssh_agent: Option<&PathBuf>,
    ) -> Result<(), String> {
        if self.url.contains('?') {
            return Err("a Git URL cannot have a query; use URL#REFERENCE:DIRECTORY".to_owned());
        }
        for arguments in [
            &["init", "--quiet", "--template="][..],
            &["remote", "add", "--", "origin", self.url],
            &[
                "fetch",
                "--quiet",
                "--depth=1",
                "--",
                "origin",
                self.reference,
            ],
            &["checkout", "--quiet", "FETCH_HEAD"],
        ] {
            git(path, ssh_agent, arguments).await?;
        }
        let commit = git(path, None, &["rev-parse", "HEAD"]).await?;
        if checksum.is_some_and(|prefix| !commit.starts_with(&prefix.to_lowercase())) {
            return Err(format!(
                "--checksum does not match the commit, which is {commit}"
            ));
        }
        git(
            path,
            ssh_agent,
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
        // With `--keep-git-dir`, the configuration becomes part of the image, so it must not contain credentials.
        if let Ok(mut url) = Url::parse(self.url)
            && url.scheme().starts_with("http")
            && url.set_username("").and(url.set_password(None)).is_ok()
        {
            git(path, None, &["remote", "set-url", "origin", url.as_str()]).await?;
            git(path, None, &["submodule", "sync", "--quiet", "--recursive"]).await?;
        }
        Ok(())
    }
}

/// Runs Git and returns its output.
async fn git(
    directory: &Path,
    ssh_agent: Option<&PathBuf>,
    arguments: &[&str],
) -> Result<String, String> {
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
        .envs(ssh_agent.map(|socket| ("SSH_AUTH_SOCK", socket)))
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let cause = match tokio::time::timeout(GIT_TIMEOUT, running).await {
        Ok(Ok(output)) if output.status.success() => {
            return Ok(String::from_utf8_lossy(output.stdout.trim_ascii()).into_owned());
        }
        Ok(Ok(output)) => String::from_utf8_lossy(output.stderr.trim_ascii()).into_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("timed out after {} minutes", GIT_TIMEOUT.as_secs() / 60),
    };
    Err(format!("git {} failed: {cause}", arguments[0]))
}
