//! The kubeconfig file of an authorization webhook: its URL, its CA, and the API server's credentials for it.
//!
//! Unlike the kubeconfig of an API client, its server URL has a path.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use rustls::ClientConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;
use trireme_model::json::items;

use crate::egress::ca_bundle;

const HTTPS_PORT: u16 = 443;
const BOM: &str = "\u{feff}";

/// The reason that a kubeconfig cannot be used. No message quotes a credential.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KubeconfigError {
    #[error("failed to read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("the file is not valid YAML (line {line})")]
    Syntax { line: usize },
    #[error("{kind} {name:?} is not defined; check current-context")]
    Undefined { kind: &'static str, name: String },
    #[error("{0} is not supported for authorization webhooks")]
    Unsupported(&'static str),
    #[error("{field}: {cause}")]
    Invalid { field: &'static str, cause: String },
}

fn invalid(field: &'static str, cause: impl ToString) -> KubeconfigError {
    KubeconfigError::Invalid {
        field,
        cause: cause.to_string(),
    }
}

/// The connection settings of a webhook.
pub(super) struct Endpoint {
    pub url: Uri,
    pub host: String,
    pub port: u16,
    /// The name for which the webhook's certificate must be valid.
    pub server_name: String,
    pub tls: Arc<ClientConfig>,
    pub authorization: Option<HeaderValue>,
}

fn read(path: &Path) -> Result<String, KubeconfigError> {
    let text = std::fs::read_to_string(path).map_err(|error| KubeconfigError::Read {
        path: path.to_owned(),
        error,
    })?;
    Ok(text.trim_start_matches(BOM).to_owned())
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

/// Returns the settings of the named cluster, user or context.
fn find<'a>(file: &'a Value, kind: &'static str, name: &str) -> Result<&'a Value, KubeconfigError> {
    let mut entries = items(&file[format!("{kind}s")]).iter();
    match entries.find(|entry| text(entry, "name") == name) {
        Some(entry) => Ok(&entry[kind]),
        // As in client-go, a context needs no user, and a file whose entries have no names needs no context.
        None if name.is_empty() && kind != "cluster" => Ok(&Value::Null),
        None => Err(KubeconfigError::Undefined {
            kind,
            name: name.to_owned(),
        }),
    }
}

pub(super) fn load(path: &Path) -> Result<Endpoint, KubeconfigError> {
    let file: Value = trireme_yaml::from_str(&read(path)?).map_err(|error| {
        let line = error.location().map_or(1, |location| location.line());
        KubeconfigError::Syntax { line }
    })?;
    let context = find(&file, "context", text(&file, "current-context"))?;
    let selected = Selected {
        directory: path.parent().unwrap_or(Path::new("/")),
        cluster: find(&file, "cluster", text(context, "cluster"))?,
        user: find(&file, "user", text(context, "user"))?,
    };
    selected.endpoint()
}

/// The cluster and user of the current context.
struct Selected<'a> {
    /// The directory that relative paths start from.
    directory: &'a Path,
    cluster: &'a Value,
    user: &'a Value,
}

impl Selected<'_> {
    fn endpoint(&self) -> Result<Endpoint, KubeconfigError> {
        for (entry, field) in [
            (self.cluster, "proxy-url"),
            (self.user, "exec"),
            (self.user, "auth-provider"),
            (self.user, "as"),
        ] {
            if !entry[field].is_null() && entry[field] != "" {
                return Err(KubeconfigError::Unsupported(field));
            }
        }

        let url = text(self.cluster, "server").parse::<Uri>().ok();
        let url = url.filter(|url| {
            let authority = url.authority().map_or("", |authority| authority.as_str());
            let has_valid_port = url.port().is_some() || url.host() == Some(authority);
            url.scheme_str() == Some("https") && has_valid_port && !authority.contains('@')
        });
        let url = url.ok_or_else(|| invalid("server", "must be https://HOST[:PORT][/PATH]"))?;
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let server_name = match text(self.cluster, "tls-server-name") {
            "" => host,
            name => name,
        };
        Ok(Endpoint {
            host: host.to_owned(),
            port: url.port_u16().unwrap_or(HTTPS_PORT),
            server_name: server_name.to_owned(),
            tls: Arc::new(self.tls()?),
            authorization: self.authorization()?,
            url,
        })
    }

    /// Returns the PEM data that `field` refers to, or that `field-data` embeds.
    fn pem(&self, entry: &Value, field: &'static str) -> Result<Option<Vec<u8>>, KubeconfigError> {
        match (text(entry, field), text(entry, &format!("{field}-data"))) {
            ("", "") => Ok(None),
            (path, "") => Ok(Some(read(&self.directory.join(path))?.into_bytes())),
            ("", data) => match STANDARD.decode(data.replace(['\r', '\n'], "")) {
                Ok(pem) => Ok(Some(pem)),
                Err(_) => Err(invalid(field, "the embedded data is not base64")),
            },
            _ => Err(invalid(field, "both a file and embedded data are set")),
        }
    }

    fn tls(&self) -> Result<ClientConfig, KubeconfigError> {
        const CA: &str = "certificate-authority";
        let skips_verification = self.cluster["insecure-skip-tls-verify"] == true;
        let mut tls = match (self.pem(self.cluster, CA)?, skips_verification) {
            (Some(_), true) => return Err(invalid(CA, "conflicts with insecure-skip-tls-verify")),
            (Some(pem), false) => {
                trireme_external_client::trusting(&pem).map_err(|error| invalid(CA, error))?
            }
            (None, true) => {
                trireme_client::unverified_config().map_err(|error| invalid(CA, error))?
            }
            (None, false) => ca_bundle::config("").map_err(|error| invalid(CA, error))?,
        };
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        if let Some(certificate) = self.client_certificate()? {
            tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certificate));
        }
        Ok(tls)
    }

    fn client_certificate(&self) -> Result<Option<CertifiedKey>, KubeconfigError> {
        const CERTIFICATE: &str = "client-certificate";
        const KEY: &str = "client-key";
        let (chain, key) = match (self.pem(self.user, CERTIFICATE)?, self.pem(self.user, KEY)?) {
            (None, None) => return Ok(None),
            (Some(chain), Some(key)) => (chain, key),
            (Some(_), None) => return Err(invalid(KEY, "required with a client certificate")),
            (None, Some(_)) => return Err(invalid(CERTIFICATE, "required with a client key")),
        };
        let chain = CertificateDer::pem_slice_iter(&chain).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|error| invalid(CERTIFICATE, error))?;
        let key = PrivateKeyDer::from_pem_slice(&key);
        let key = key.map_err(|_| invalid(KEY, "found no private key in PEM format"))?;
        let provider = trireme_identity::crypto_provider();
        let certified = CertifiedKey::from_der(chain, key, &provider);
        Ok(Some(
            certified.map_err(|error| invalid(CERTIFICATE, error))?,
        ))
    }

    fn authorization(&self) -> Result<Option<HeaderValue>, KubeconfigError> {
        let token = match text(self.user, "tokenFile") {
            "" => text(self.user, "token").to_owned(),
            path => read(&self.directory.join(path))?,
        };
        let header = match (token.trim(), text(self.user, "username")) {
            ("", "") => return Ok(None),
            ("", name) => {
                let credentials = format!("{name}:{}", text(self.user, "password"));
                format!("Basic {}", STANDARD.encode(credentials))
            }
            (token, _) => format!("Bearer {token}"),
        };
        let mut header = HeaderValue::from_str(&header).map_err(|error| invalid("token", error))?;
        header.set_sensitive(true);
        Ok(Some(header))
    }
}
