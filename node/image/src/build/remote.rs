//! Remote sources of `ADD`: recognizes their URLs, and downloads files over HTTP.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use reqwest::Url;
use reqwest::header::{AUTHORIZATION, LAST_MODIFIED};
use trireme_external_client::Client;

use super::copying::DEFAULT_MTIME;
use super::error::{DownloadError, GitError};
use super::git::Repository;
use crate::digest::Hashing;
use crate::unpack::MAX_LAYER_BYTES;

pub(super) enum Remote<'a> {
    File(&'a str),
    Git(Repository),
}

impl Remote<'_> {
    /// Returns `None` if `source` is a local path.
    pub fn parse(source: &str) -> Result<Option<Remote<'_>>, GitError> {
        let starts_with =
            |prefixes: &[&str]| prefixes.iter().any(|prefix| source.starts_with(prefix));
        let url = source.split(['?', '#']).next().unwrap_or_default();
        let is_http = starts_with(&["http://", "https://"]);
        if starts_with(&["git@", "git://", "ssh://"]) || (is_http && url.ends_with(".git")) {
            return Ok(Some(Remote::Git(Repository::parse(source)?)));
        }
        Ok(is_http.then_some(Remote::File(source)))
    }
}

/// Downloads a file to `path`, and returns the file name in its URL, which may be empty.
pub(super) async fn download(
    url: &str,
    path: &Path,
    checksum: Option<&str>,
    secrets: &BTreeMap<String, Vec<u8>>,
) -> Result<String, DownloadError> {
    let url = Url::parse(url).map_err(|error| DownloadError::InvalidUrl(error.into()))?;
    if checksum.is_some_and(|digest| !digest.starts_with("sha256:")) {
        return Err(DownloadError::InvalidChecksum);
    }

    let client = Client::new(&Default::default()).map_err(DownloadError::CreateClient)?;
    let mut response = request(&client, &url, secrets).await?;
    let mut file = Hashing::new(File::create(path).map_err(DownloadError::Store)?);
    while let Some(chunk) = response.chunk().await? {
        file.write_all(&chunk).map_err(DownloadError::Store)?;
        if file
            .bytes
            .saturating_add(response.content_length().unwrap_or(0))
            > MAX_LAYER_BYTES
        {
            return Err(DownloadError::TooLarge {
                limit_gib: MAX_LAYER_BYTES >> 30,
            });
        }
    }

    let (file, digest) = file.finish();
    if checksum.is_some_and(|expected| !expected.eq_ignore_ascii_case(&digest)) {
        return Err(DownloadError::ChecksumMismatch { digest });
    }

    let modified = response.headers().get(LAST_MODIFIED);
    let modified =
        modified.and_then(|header| jiff::fmt::rfc2822::parse(header.to_str().ok()?).ok());
    let default_time = SystemTime::UNIX_EPOCH + Duration::from_secs(DEFAULT_MTIME);
    file.set_modified(modified.map_or(default_time, SystemTime::from))
        .and_then(|()| file.set_permissions(Permissions::from_mode(0o600)))
        .map_err(DownloadError::Store)?;

    let decoded = percent_encoding::percent_decode_str(url.path()).decode_utf8_lossy();
    Ok(Path::new(&*decoded)
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned())
}

async fn request(
    client: &Client,
    url: &Url,
    secrets: &BTreeMap<String, Vec<u8>>,
) -> reqwest::Result<reqwest::Response> {
    let secret = |kind| secrets.get(&format!("HTTP_AUTH_{kind}_{}", url.host_str()?));
    let mut request = client.downloads.get(url.clone());
    if let Some(header) = secret("HEADER") {
        request = request.header(AUTHORIZATION, header.trim_ascii());
    } else if let Some(token) = secret("TOKEN") {
        request = request.bearer_auth(String::from_utf8_lossy(token.trim_ascii()));
    }
    request.send().await?.error_for_status()
}
