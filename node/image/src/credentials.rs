//! Registry credentials from image pull secrets in `dockerconfigjson` format.

use std::collections::BTreeMap;

use base64::Engine;
use serde::Deserialize;
use trireme_secret::{Secret, redact_parse_error};

use crate::error::ImageError;
use crate::reference::{DEFAULT_REGISTRY, Reference};

/// A registry credential: a username and password, or a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credential {
    Basic {
        username: String,
        password: Secret,
    },
    /// The `identitytoken` of a Docker config entry. It is a refresh token that is exchanged for an access token.
    Identity(Secret),
    /// The `registrytoken` of a Docker config entry. It is sent to the registry unchanged, as a bearer token.
    Bearer(Secret),
}

/// The registry credentials for a pull, in the order in which they are tried.
#[derive(Debug, Clone, Default)]
pub struct PullSecrets {
    pub(crate) entries: Vec<Entry>,
    /// A message for each credential provider that failed. `None` until the providers have been asked.
    pub(crate) provider_failures: Option<Vec<String>>,
}

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    /// The registry and optional path that the credential applies to.
    key: String,
    credential: Credential,
    /// The UID of the pod's Secret that contains the credential. `None` if it belongs to the node or its operator.
    secret_uid: Option<String>,
}

#[derive(Deserialize)]
struct DockerConfig {
    #[serde(default)]
    auths: BTreeMap<String, DockerAuth>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct DockerAuth {
    username: Option<String>,
    password: Option<Secret>,
    auth: Option<Secret>,
    identitytoken: Option<Secret>,
    registrytoken: Option<Secret>,
}

impl PullSecrets {
    /// Returns an empty set of registry credentials, for anonymous image pulls.
    pub fn none() -> Self {
        PullSecrets::default()
    }

    /// Adds the registry credentials from the `.dockerconfigjson` key of an image pull Secret.
    pub fn add_docker_config_json(&mut self, json: &[u8]) -> Result<(), ImageError> {
        let config: DockerConfig = parse(json)?;
        self.add_auths(config.auths)
    }

    /// Adds the registry credentials from the legacy `.dockercfg` key of an image pull Secret.
    pub fn add_docker_cfg(&mut self, json: &[u8]) -> Result<(), ImageError> {
        self.add_auths(parse(json)?)
    }

    /// Adds the content of a pod's image pull Secret. An image that is pulled with it is not available to other pods.
    pub fn add_pod_secret(&mut self, uid: &str, content: PullSecrets) {
        let entries = content.entries.into_iter().map(|entry| Entry {
            secret_uid: Some(uid.to_owned()),
            ..entry
        });
        self.entries.extend(entries);
    }

    fn add_auths(&mut self, auths: BTreeMap<String, DockerAuth>) -> Result<(), ImageError> {
        // Try the entries with longer registry paths first, because they are more specific.
        let mut list: Vec<(String, DockerAuth)> = auths.into_iter().collect();
        list.sort_by_key(|(key, _)| std::cmp::Reverse(key.len()));
        for (key, auth) in list {
            if let Some(credential) = credential(&key, auth)? {
                self.entries.push(Entry {
                    key,
                    credential,
                    secret_uid: None,
                });
            }
        }
        Ok(())
    }

    /// Returns the credentials that match an image, in the order in which to try them.
    pub fn matching(&self, reference: &Reference) -> Vec<Credential> {
        self.entries
            .iter()
            .filter(|entry| key_matches(&entry.key, reference))
            .map(|entry| entry.credential.clone())
            .collect()
    }

    /// Returns the matching credentials that come from a pod's Secrets, each with the UID of its Secret.
    pub(crate) fn matching_from_pod(
        &self,
        reference: &Reference,
    ) -> impl Iterator<Item = (&str, &Credential)> {
        self.entries
            .iter()
            .filter(|entry| key_matches(&entry.key, reference))
            .filter_map(|entry| Some((entry.secret_uid.as_deref()?, &entry.credential)))
    }
}

fn parse<T: serde::de::DeserializeOwned>(json: &[u8]) -> Result<T, ImageError> {
    serde_json::from_slice(json).map_err(|error| ImageError::PullSecret {
        cause: redact_parse_error(&error),
    })
}

fn credential(key: &str, auth: DockerAuth) -> Result<Option<Credential>, ImageError> {
    let filled = |secret: Option<Secret>| secret.filter(|secret| !secret.is_empty());
    if let Some(token) = filled(auth.registrytoken) {
        return Ok(Some(Credential::Bearer(token)));
    }
    if let Some(token) = filled(auth.identitytoken) {
        return Ok(Some(Credential::Identity(token)));
    }
    if let Some(username) = auth.username.filter(|name| !name.is_empty())
        && let Some(password) = auth.password
    {
        return Ok(Some(Credential::Basic { username, password }));
    }
    let Some(encoded) = filled(auth.auth) else {
        return Ok(None);
    };
    // The key is a URL, which can contain a password itself.
    let registry = key.rsplit('@').next().unwrap_or_default();
    decode_basic(&encoded)
        .map(Some)
        .ok_or_else(|| ImageError::PullSecret {
            cause: format!("auths[{registry:?}].auth is not a base64-encoded user:password pair"),
        })
}

/// Decodes `base64(user:password)`.
pub(crate) fn decode_basic(encoded: &Secret) -> Option<Credential> {
    let bytes = base64::engine::general_purpose::STANDARD
        .decode(encoded.expose().trim())
        .ok()?;
    let text = String::from_utf8(bytes).ok()?;
    let (username, password) = text.split_once(':')?;
    Some(Credential::Basic {
        username: username.to_string(),
        password: password.trim_end_matches('\0').into(),
    })
}

/// Returns true if the Docker config `auths` entry named `key` applies to the image `reference`. The key has the form
/// `host`, `https://host/v1/`, `host/path` or `*.host`.
pub(crate) fn key_matches(key: &str, reference: &Reference) -> bool {
    let bare = key
        .trim_start_matches("https://")
        .trim_start_matches("http://")
        .trim_end_matches('/');
    let (host, path) = bare.split_once('/').unwrap_or((bare, ""));
    let path = match path {
        "v1" | "v2" => "",
        other => other,
    };
    let host = match host {
        "index.docker.io" | "registry-1.docker.io" => DEFAULT_REGISTRY,
        other => other,
    };
    // A wildcard matches within one label of the hostname.
    let pattern = format!("^{}$", regex::escape(host).replace(r"\*", "[^.:]*"));
    let host_matches = host == reference.registry
        || (host.contains('*')
            && regex::Regex::new(&pattern).is_ok_and(|regex| regex.is_match(&reference.registry)));
    host_matches
        && (path.is_empty()
            || reference.repository == path
            || reference
                .repository
                .strip_prefix(path)
                .is_some_and(|rest| rest.starts_with('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_entry_comes_first() {
        let mut secrets = PullSecrets::none();
        secrets
            .add_docker_config_json(
                br#"{"auths":{"reg.io":{"username":"all","password":"a"},
                     "reg.io/team":{"auth":"dGVhbTpwOnc="},
                     "https://index.docker.io/v1/":{"auth":"aHViOmg="}}}"#,
            )
            .expect("parse");
        let names = |image: &str| -> Vec<String> {
            secrets
                .matching(&Reference::parse(image).expect("reference"))
                .into_iter()
                .map(|c| match c {
                    Credential::Basic { username, password } => {
                        format!("{username}/{}", password.expose())
                    }
                    other => format!("{other:?}"),
                })
                .collect()
        };
        assert_eq!(names("reg.io/team/app"), ["team/p:w", "all/a"]);
        assert_eq!(names("reg.io/teamster/app"), ["all/a"]);
        assert_eq!(names("nginx"), ["hub/h"]);
        assert!(names("other.io/a").is_empty());
    }

    #[test]
    fn no_error_quotes_the_secret() {
        for json in [
            r#"{"auths":"{\"reg.io\":{\"password\":\"4711\"}}"}"#,
            r#""{\"auths\":{\"reg.io\":{\"password\":\"4711\"}}}""#,
            r#"{"auths":{"reg.io":"user:4711"}}"#,
            r#"{"auths":{"reg.io":{"username":"u","password":4711}}}"#,
            r#"{"auths":{"https://u:4711@reg.io":{"auth":"4711%"}}}"#,
        ] {
            let added = PullSecrets::none().add_docker_config_json(json.as_bytes());
            let message = added.unwrap_err().to_string();
            assert!(!message.contains("4711"), "{message}");
        }
    }

    #[test]
    fn invalid_secret_error_names_the_entry() {
        let error = PullSecrets::none()
            .add_docker_config_json(br#"{"auths":{"reg.io":{"auth":"%%"}}}"#)
            .expect_err("invalid secret must be rejected");
        assert!(error.to_string().contains("reg.io"), "{error}");
        assert!(
            PullSecrets::none()
                .add_docker_config_json(b"not json")
                .is_err()
        );
    }
}
