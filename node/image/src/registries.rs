//! Parser for `registries.yaml`, which configures the mirrors, credentials and TLS settings of image registries. The
//! file has the same format as in k3s.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;
use serde::Deserialize;
use trireme_external_client::TlsOptions;
use trireme_secret::{Secret, redact_parse_error};

use crate::credentials::{Credential, decode_basic};
use crate::error::ImageError;
use crate::{CredentialProviders, Reference};

/// Per-registry connection settings. By default, each registry is contacted directly over HTTPS.
#[derive(Debug, Clone, Default)]
pub struct Registries {
    mirrors: BTreeMap<String, Mirror>,
    configs: BTreeMap<String, HostConfig>,
    /// If true, a registry that has mirrors is never contacted itself.
    pub disable_default_endpoint: bool,
    pub providers: CredentialProviders,
}

#[derive(Debug, Clone, Default)]
struct Mirror {
    endpoints: Vec<String>,
    rewrites: Vec<(Regex, String)>,
}

/// Credentials and TLS settings for one registry host.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostConfig {
    pub credential: Option<Credential>,
    pub tls: TlsOptions,
}

/// A registry or mirror endpoint from which an image can be requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// Base URL of the registry API, without a trailing slash. It is `https://host:port/v2`, unless the configured
    /// endpoint has its own path, which then replaces `/v2`.
    pub url: String,
    /// The endpoint's host and port. This is the key for its credentials and TLS settings in the `configs` section of
    /// `registries.yaml`.
    pub host: String,
    pub repository: String,
    /// True if this endpoint is tried only when the previous endpoint in the list is unreachable.
    pub fallback: bool,
    /// For a mirror endpoint, the name of the upstream registry, which is sent to the mirror as the `ns` query
    /// parameter. `None` if the endpoint is not a mirror.
    pub namespace: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct File {
    #[serde(flatten, deserialize_with = "warn_about_keys")]
    _unknown: (),
    mirrors: Option<BTreeMap<String, Option<FileMirror>>>,
    configs: Option<BTreeMap<String, Option<FileConfig>>>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct FileMirror {
    #[serde(flatten, deserialize_with = "warn_about_keys")]
    _unknown: (),
    #[serde(deserialize_with = "nullable")]
    endpoint: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    rewrite: BTreeMap<String, String>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct FileConfig {
    #[serde(flatten, deserialize_with = "warn_about_keys")]
    _unknown: (),
    auth: Option<FileAuth>,
    tls: Option<FileTls>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct FileAuth {
    #[serde(flatten, deserialize_with = "warn_about_auth_keys")]
    _unknown: (),
    #[serde(deserialize_with = "nullable")]
    username: String,
    #[serde(deserialize_with = "nullable")]
    password: Secret,
    #[serde(deserialize_with = "nullable")]
    auth: Secret,
    #[serde(deserialize_with = "nullable")]
    identity_token: Secret,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct FileTls {
    #[serde(flatten, deserialize_with = "warn_about_keys")]
    _unknown: (),
    ca_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    insecure_skip_verify: Option<String>,
}

impl Registries {
    /// Loads `registries.yaml` and the certificates that it references. A missing file is an error, because the user
    /// configured its path explicitly.
    pub fn load(path: &Path) -> Result<Self, ImageError> {
        let text = fs::read_to_string(path).map_err(|e| ImageError::Registries {
            path: path.to_path_buf(),
            cause: e.to_string(),
        })?;
        Self::parse(&text, path)
    }

    /// Parses `text`, the content of a `registries.yaml` file. The file's `path` is used only in error messages.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ImageError> {
        let invalid = |cause: String| ImageError::Registries {
            path: path.to_path_buf(),
            cause,
        };
        let file: Option<File> = trireme_yaml::from_str_with_string_scalars(text)
            .map_err(|error| invalid(redact_parse_error(&error)))?;
        let file = file.unwrap_or_default();
        let mut registries = Registries::default();
        let mut url_credentials = Vec::new();
        for (name, mirror) in file.mirrors.unwrap_or_default() {
            let mirror = mirror.unwrap_or_default();
            let mut endpoints = Vec::new();
            for endpoint in &mirror.endpoint {
                let (endpoint, credential) = split_userinfo(endpoint);
                let endpoint = &with_scheme(&endpoint);
                let Some((_, host)) = split_endpoint(endpoint) else {
                    tracing::warn!(
                        registry = name,
                        endpoint,
                        "ignoring a mirror endpoint that is not http://HOST or https://HOST"
                    );
                    continue;
                };
                url_credentials.extend(credential.map(|credential| (host.to_owned(), credential)));
                endpoints.push(endpoint.trim_end_matches('/').to_string());
            }

            let mut rewrites = Vec::new();
            for (pattern, replacement) in mirror.rewrite {
                let regex = Regex::new(&pattern)
                    .map_err(|e| invalid(format!("mirrors.{name}.rewrite: {e}")))?;
                rewrites.push((regex, replacement));
            }

            registries.mirrors.insert(
                name,
                Mirror {
                    endpoints,
                    rewrites,
                },
            );
        }

        for (host, config) in file.configs.unwrap_or_default() {
            let config = config.unwrap_or_default();
            let parsed = host_config(&config)
                .map_err(|cause| invalid(format!("configs.{host:?}.{cause}")))?;
            registries.configs.insert(host, parsed);
        }
        for (host, credential) in url_credentials {
            let mut config = registries.host(&host);
            config.credential = Some(credential);
            registries.configs.insert(host, config);
        }
        Ok(registries)
    }

    /// Returns the endpoints from which to pull an image, in the order in which to try them. The mirrors of `registry`
    /// come first, and the registry itself is last. A registry without its own mirror entry uses the wildcard (`*`)
    /// entry.
    pub(crate) fn endpoints(&self, registry: &str, repository: &str) -> Vec<Endpoint> {
        let mut list = Vec::new();
        let mirror = self.mirrors.get(registry).or_else(|| self.mirrors.get("*"));
        if let Some(mirror) = mirror {
            let repository = mirror
                .rewrites
                .iter()
                .find(|(pattern, _)| pattern.is_match(repository))
                .map(|(pattern, replacement)| {
                    pattern
                        .replace_all(repository, replacement.as_str())
                        .into_owned()
                })
                .unwrap_or_else(|| repository.to_string());
            for endpoint in &mirror.endpoints {
                let Some((_, host)) = split_endpoint(endpoint) else {
                    continue;
                };
                let host = if host == "registry-1.docker.io" {
                    "docker.io"
                } else {
                    host
                };
                list.push(Endpoint {
                    url: with_path(endpoint).replacen(
                        "://docker.io/",
                        "://registry-1.docker.io/",
                        1,
                    ),
                    host: host.to_string(),
                    repository: repository.clone(),
                    fallback: false,
                    namespace: (host != registry).then(|| registry.to_string()),
                });
            }
        }

        let registry_host = match registry {
            "docker.io" => "registry-1.docker.io",
            other => other,
        };
        if !list.iter().any(|e| e.host == registry) {
            let mut push = |scheme: &str, fallback: bool| {
                list.push(Endpoint {
                    url: format!("{scheme}://{registry_host}/v2"),
                    host: registry.to_string(),
                    repository: repository.to_string(),
                    fallback,
                    namespace: None,
                });
            };
            push("https", false);
            // Like other runtimes, allow plain HTTP for loopback registries, because the traffic stays on the host.
            if is_loopback(registry) {
                push("http", true);
            }
        }
        list
    }

    /// Returns the endpoints from which an image may be pulled.
    pub(crate) fn pull_endpoints(&self, image: &Reference) -> Vec<Endpoint> {
        let mut list = self.endpoints(&image.registry, &image.repository);
        if self.disable_default_endpoint
            && let Some(mirror) = self
                .mirrors
                .get(&image.registry)
                .or_else(|| self.mirrors.get("*"))
        {
            list.truncate(mirror.endpoints.len());
        }
        list
    }

    /// Returns the credential that is configured for exactly this host.
    pub(crate) fn credential_of(&self, host: &str) -> Option<&Credential> {
        self.configs.get(host)?.credential.as_ref()
    }

    pub(crate) fn host(&self, host: &str) -> HostConfig {
        self.configs
            .get(host)
            .or_else(|| {
                self.configs
                    .get("registry-1.docker.io")
                    .filter(|_| host == "docker.io")
            })
            .or_else(|| self.configs.get("*"))
            .cloned()
            .unwrap_or_default()
    }
}

/// Appends `/v2` to an endpoint that has no path.
fn with_path(endpoint: &str) -> String {
    match split_endpoint(endpoint) {
        Some((scheme, host)) if endpoint.len() == scheme.len() + 3 + host.len() => {
            format!("{endpoint}/v2")
        }
        _ => endpoint.to_string(),
    }
}

fn is_loopback(registry: &str) -> bool {
    let host = match registry.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => registry,
    };
    host == "localhost"
        || host
            .trim_matches(['[', ']'])
            .parse::<std::net::IpAddr>()
            .is_ok_and(|a| a.is_loopback())
}

/// Removes `user:password@` from an endpoint, because errors and events quote the endpoint.
fn split_userinfo(endpoint: &str) -> (String, Option<Credential>) {
    let (scheme, rest) = endpoint.split_at(endpoint.find("://").map_or(0, |at| at + "://".len()));
    let Some((userinfo, location)) = rest.rsplit_once('@') else {
        return (endpoint.to_owned(), None);
    };
    let (username, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
    let decode = |text| {
        percent_encoding::percent_decode_str(text)
            .decode_utf8_lossy()
            .into_owned()
    };
    let credential = Credential::Basic {
        username: decode(username),
        password: decode(password).into(),
    };
    (format!("{scheme}{location}"), Some(credential))
}

/// Splits an endpoint into its scheme and its host with port.
fn split_endpoint(endpoint: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = endpoint.split_once("://")?;
    let host = rest.split('/').next()?;
    (matches!(scheme, "http" | "https") && !host.is_empty()).then_some((scheme, host))
}

/// The reason why an entry of `configs` is invalid. Each message starts with the field's path within the entry.
#[derive(Debug, thiserror::Error)]
enum HostConfigError {
    #[error("auth.auth: not a base64-encoded user:password pair")]
    InvalidAuth,
    #[error("tls.insecure_skip_verify: {0:?} is not a boolean")]
    InvalidSkipVerify(String),
    #[error("tls.{field}: {path}: {cause}")]
    UnreadableFile {
        field: &'static str,
        path: PathBuf,
        cause: std::io::Error,
    },
    #[error("tls: key_file requires cert_file")]
    KeyWithoutCertificate,
}

fn host_config(config: &FileConfig) -> Result<HostConfig, HostConfigError> {
    let mut parsed = HostConfig::default();
    if let Some(auth) = &config.auth {
        parsed.credential = if !auth.identity_token.is_empty() {
            Some(Credential::Identity(auth.identity_token.clone()))
        } else if !auth.username.is_empty() {
            Some(Credential::Basic {
                username: auth.username.clone(),
                password: auth.password.clone(),
            })
        } else if !auth.auth.is_empty() {
            Some(decode_basic(&auth.auth).ok_or(HostConfigError::InvalidAuth)?)
        } else {
            None
        };
    }

    if let Some(tls) = &config.tls {
        let read = |field: &'static str, path: &Path| {
            fs::read(path).map_err(|cause| HostConfigError::UnreadableFile {
                field,
                path: path.to_owned(),
                cause,
            })
        };
        parsed.tls.insecure_skip_verify = match tls
            .insecure_skip_verify
            .as_deref()
            .map(str::to_lowercase)
            .as_deref()
        {
            Some("true" | "yes" | "y" | "on") => true,
            None | Some("false" | "no" | "n" | "off") => false,
            Some(other) => {
                return Err(HostConfigError::InvalidSkipVerify(other.to_owned()));
            }
        };
        let [ca_file, cert_file, key_file] = [&tls.ca_file, &tls.cert_file, &tls.key_file]
            .map(|file| file.as_ref().filter(|path| !path.as_os_str().is_empty()));
        if let Some(path) = ca_file {
            parsed.tls.ca = Some(read("ca_file", path)?);
        }
        match (cert_file, key_file.or(cert_file)) {
            (Some(certificate), Some(key)) => {
                let mut identity = read("cert_file", certificate)?;
                identity.push(b'\n');
                identity.extend(read("key_file", key)?);
                parsed.tls.identity = Some(identity);
            }
            (None, None) => {}
            _ => return Err(HostConfigError::KeyWithoutCertificate),
        }
    }
    Ok(parsed)
}

fn nullable<'de, D: serde::Deserializer<'de>, T: Default + Deserialize<'de>>(
    input: D,
) -> Result<T, D::Error> {
    Option::deserialize(input).map(Option::unwrap_or_default)
}

/// Adds the scheme that k3s assumes: HTTPS, except for loopback addresses with a port other than 443.
fn with_scheme(endpoint: &str) -> String {
    let host = endpoint.split('/').next().unwrap_or_default();
    let port = host
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse::<u16>().ok());
    match port {
        _ if endpoint.contains("://") => endpoint.to_owned(),
        Some(port) if port != 443 && is_loopback(host) => format!("http://{endpoint}"),
        _ => format!("https://{endpoint}"),
    }
}

/// k3s ignores unknown keys, so they are not errors.
fn warn_about_keys<'de, D: serde::Deserializer<'de>>(input: D) -> Result<(), D::Error> {
    for key in BTreeMap::<String, serde::de::IgnoredAny>::deserialize(input)?.keys() {
        tracing::warn!(key, "ignoring an unknown key in the registries file");
    }
    Ok(())
}

/// The keys are not logged, because a typing mistake can turn a password into a key.
fn warn_about_auth_keys<'de, D: serde::Deserializer<'de>>(input: D) -> Result<(), D::Error> {
    if !BTreeMap::<String, serde::de::IgnoredAny>::deserialize(input)?.is_empty() {
        tracing::warn!(
            "ignoring an unknown key under `auth` in the registries file; the known keys are username, password, auth and \
             identity_token"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Registries, ImageError> {
        Registries::parse(text, Path::new("registries.yaml"))
    }

    #[test]
    fn mirrors_come_before_the_registry_and_rewrite_its_names() {
        let registries = parse(
            r#"
mirrors:
  docker.io:
    endpoint: ["http://10.0.0.1:5000/", "https://mirror.example/proxy/v2"]
    rewrite:
      "^library/(.*)": "mirrored/$1"
configs:
  "mirror.example":
    auth: {username: u, password: p}
    tls: {insecure_skip_verify: true}
"#,
        )
        .expect("parse");

        let endpoints = registries.endpoints("docker.io", "library/nginx");
        let shown: Vec<(&str, &str)> = endpoints
            .iter()
            .map(|e| (e.url.as_str(), e.repository.as_str()))
            .collect();
        assert_eq!(
            shown,
            [
                ("http://10.0.0.1:5000/v2", "mirrored/nginx"),
                ("https://mirror.example/proxy/v2", "mirrored/nginx"),
                ("https://registry-1.docker.io/v2", "library/nginx"),
            ]
        );
        assert_eq!(endpoints[0].namespace.as_deref(), Some("docker.io"));
        assert!(registries.host("mirror.example").tls.insecure_skip_verify);
        assert!(registries.host("docker.io").credential.is_none());
    }

    #[test]
    fn self_mirror_is_not_duplicated() {
        let registries =
            parse("mirrors: {\"10.0.0.1:5000\": {endpoint: [\"http://10.0.0.1:5000\"]}}")
                .expect("parse");
        let endpoints = registries.endpoints("10.0.0.1:5000", "app");
        assert_eq!(endpoints.len(), 1);
        assert_eq!(endpoints[0].url, "http://10.0.0.1:5000/v2");
        assert_eq!(endpoints[0].namespace, None);
    }

    #[test]
    fn only_loopback_registries_allow_plain_http() {
        let urls = |registry: &str| -> Vec<String> {
            Registries::default()
                .endpoints(registry, "app")
                .into_iter()
                .map(|e| e.url)
                .collect()
        };
        assert_eq!(
            urls("localhost:5000"),
            ["https://localhost:5000/v2", "http://localhost:5000/v2"]
        );
        assert_eq!(urls("127.0.0.1:5000").len(), 2);
        assert_eq!(urls("[::1]:5000").len(), 2);
        assert_eq!(urls("10.0.0.1:5000"), ["https://10.0.0.1:5000/v2"]);
        assert_eq!(urls("localhost.evil.io").len(), 1);
    }

    #[test]
    fn invalid_config_errors_name_the_field() {
        for (text, word) in [
            ("mirrors: {a: {rewrite: {\"(\": x}}}", "rewrite"),
            ("configs: {a: {tls: {ca_file: /nowhere}}}", "/nowhere"),
            ("configs: {a: {tls: {key_file: /c}}}", "key_file"),
        ] {
            let error = parse(text)
                .expect_err("invalid config must be rejected")
                .to_string();
            assert!(error.contains(word), "{error}");
        }
        for ignored in [
            "",
            "auths: {}",
            "mirrors: {a: {endpoint: ['ftp://x'], rewrite: , other: 1}}",
            "configs: {a: {tls: {ca_file: ''}}}",
        ] {
            assert_eq!(parse(ignored).unwrap().endpoints("a", "b").len(), 1);
        }
    }

    #[test]
    fn no_error_or_endpoint_contains_a_password() {
        for text in [
            "configs: {a: {auth: 'user:4711'}}",
            "configs: {a: 'user:4711'}",
            "configs:\n  a:\n    auth:\n      password:4711",
            "mirrors: {a: {endpoint: 'https://user:4711@m.example'}}",
        ] {
            let message = parse(text).unwrap_err().to_string();
            assert!(!message.contains("4711"), "{message}");
        }

        let registries = parse("mirrors: {a: {endpoint: ['https://user:47%2F11@m.example']}}");
        let registries = registries.unwrap();
        assert_eq!(
            registries.endpoints("a", "b")[0].url,
            "https://m.example/v2"
        );
        let expected = Credential::Basic {
            username: "user".to_owned(),
            password: "47/11".into(),
        };
        assert_eq!(registries.credential_of("m.example"), Some(&expected));
    }

    #[test]
    fn reads_the_forms_that_k3s_accepts() {
        let text = "
mirrors: {a.example: {endpoint: [m.example, 'localhost:5000']}}
configs:
  a: &a {auth: {username: 007, password: 1.50, auth: }}
  b: &b {<<: *a, tls: {insecure_skip_verify: yes}}
  registry-1.docker.io: {<<: [*b]}
";
        let registries = Registries::parse(text, Path::new("r.yaml")).unwrap();
        let endpoints = registries.endpoints("a.example", "x");
        assert_eq!(
            [&endpoints[0].url, &endpoints[1].url],
            ["https://m.example/v2", "http://localhost:5000/v2"]
        );
        let host = registries.host("docker.io");
        assert!(host.tls.insecure_skip_verify);
        assert!(
            matches!(host.credential, Some(Credential::Basic { username, password }) if username == "007" && password.expose() == "1.50")
        );
    }
}
