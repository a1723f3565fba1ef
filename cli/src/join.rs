//! The `--join`, `--token` and `--token-file` flags, with which a server or a node joins a cluster.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use trireme_client::JoinToken;
use trireme_identity::{certificates, fingerprint};
use trireme_secret::Secret;

/// The reason that a value of `--join` is not the address of a server.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The value has a path, user information, a space, or a scheme other than `https`.
    #[error("expected HOST:PORT or https://HOST:PORT")]
    UnsupportedUrl,
    #[error("expected HOST:PORT")]
    InvalidHostOrPort,
}

/// Parses `HOST:PORT`, `HOST` or an IP address, optionally after `https://`. The port defaults to 6443.
pub fn server_address(text: &str) -> Result<String, AddressError> {
    const DEFAULT_PORT: u16 = 6443;

    let text = text
        .trim()
        .trim_start_matches("https://")
        .trim_end_matches('/');
    if text.contains(['/', '@', ' ']) {
        return Err(AddressError::UnsupportedUrl);
    }
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, DEFAULT_PORT).to_string());
    }

    match text.rsplit_once(':') {
        None if !text.is_empty() => Ok(format!("{text}:{DEFAULT_PORT}")),
        Some((host, port)) if !host.is_empty() && port.parse::<NonZeroU16>().is_ok() => {
            Ok(text.to_owned())
        }
        _ => Err(AddressError::InvalidHostOrPort),
    }
}

/// Reads the join token from its flag or file. Returns `None` if this machine has already joined: the token is then no
/// longer needed, and the token file may have been removed.
pub fn read_token(
    text: Option<Secret>,
    file: Option<PathBuf>,
    has_joined: bool,
) -> Result<Option<JoinToken>> {
    if has_joined {
        return Ok(None);
    }
    let text = match (text, file) {
        (Some(text), _) => text,
        (None, Some(file)) => std::fs::read_to_string(&file)
            .with_context(|| format!("failed to read the join token from {}", file.display()))?
            .into(),
        (None, None) => {
            bail!(
                "joining requires --token or --token-file; `trireme token create` on a server prints one"
            )
        }
    };
    Ok(Some(text.expose().parse().context("invalid join token")?))
}

/// Warns if the machine has joined another cluster than that of its token. This is not an error, because the cluster's
/// CA may have been rotated since the token was created.
pub fn warn_about_foreign_token(text: Option<Secret>, file: Option<PathBuf>, data: &Path) {
    if let Ok(ca_bundle) = std::fs::read_to_string(data.join("tls/ca.pem"))
        && let Ok(Some(token)) = read_token(text, file, false)
        && is_foreign(&token, &ca_bundle)
    {
        tracing::warn!(
            data = %data.display(),
            "ignoring the join token, because this machine belongs to a cluster with another CA. To join the token's \
             cluster, leave the current one first. A node that has missed a CA rotation uses the token to return"
        );
    }
}

pub fn is_foreign(token: &JoinToken, ca_bundle: &str) -> bool {
    let hash = token.ca_sha256().map(|byte| format!("{byte:02x}")).concat();
    certificates(ca_bundle).is_ok_and(|cas| cas.iter().all(|ca| fingerprint(ca) != hash))
}

#[cfg(test)]
mod tests {
    use super::server_address;

    #[test]
    fn server_address_defaults_to_api_port() {
        for (text, address) in [
            ("10.0.0.1:7000", "10.0.0.1:7000"),
            ("10.0.0.1", "10.0.0.1:6443"),
            ("s1.example", "s1.example:6443"),
            ("https://s1:6443/", "s1:6443"),
            ("fd00::1", "[fd00::1]:6443"),
            ("[fd00::1]:7000", "[fd00::1]:7000"),
        ] {
            assert_eq!(server_address(text), Ok(address.to_owned()));
        }
        for invalid in ["", ":6443", "s1:", "s1:x", "s1:0", "http://s1:6443"] {
            assert!(server_address(invalid).is_err(), "{invalid}");
        }
    }
}
