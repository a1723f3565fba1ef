//! A user's credentials: client certificate, bearer token and impersonation headers, reloaded when they expire.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use trireme_sync::lock;

use super::KubeconfigError;
use super::exec::Plugin;
use super::file::{Cluster, Entry, Pem, User, read_referenced};

/// How long the contents of token and certificate files are cached. client-go reloads a token file at the same
/// interval.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// An exec plugin's credential is replaced this long before it expires, so that it does not expire in transit.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

/// The credentials of a kubeconfig user. This type is also a rustls client certificate resolver, which supplies the
/// current client certificate.
pub struct Credentials {
    /// Description of the kubeconfig user, for error messages.
    entry: String,
    source: Source,
    impersonation: HeaderMap,
    current: Mutex<LoadedCredentials>,
    /// Held while loading, so that concurrent requests do not each run the exec plugin.
    loading: tokio::sync::Mutex<()>,
}

enum Source {
    Fields(Fields),
    Plugin(Plugin),
}

/// A user's static credentials: the token and client certificate that the kubeconfig contains, or the paths of the
/// files that contain them.
struct Fields {
    token: String,
    token_file: Option<PathBuf>,
    /// The certificate chain and its private key.
    certificate: Option<(Pem, Pem)>,
}

#[derive(Default)]
struct LoadedCredentials {
    headers: Arc<HeaderMap>,
    certificate: Option<Arc<CertifiedKey>>,
    expires: Option<SystemTime>,
}

impl Credentials {
    pub(super) fn new(
        entry: &Entry<User>,
        cluster: &Cluster,
        ca_pem: Option<&str>,
    ) -> Result<Credentials, KubeconfigError> {
        let user = &entry.value;
        if user.auth_provider.is_some() {
            let alternative = "use an exec plugin, such as kubelogin for OIDC";
            return Err(entry.unsupported("auth-provider", alternative));
        }

        if !user.username.is_empty() || !user.password.is_empty() {
            let alternative = "use a token or a client certificate";
            return Err(entry.unsupported("basic authentication (username, password)", alternative));
        }
        let fields = Fields::new(entry)?;
        let plugin = user.exec.as_ref();
        let plugin = plugin.map(|exec| Plugin::new(entry, exec, cluster, ca_pem));

        // As in kubectl, a token or a certificate takes precedence over a plugin.
        let source = match plugin.transpose()? {
            Some(plugin) if fields.is_empty() => Source::Plugin(plugin),
            _ => Source::Fields(fields),
        };
        let credentials = Credentials {
            entry: entry.label.clone(),
            source,
            impersonation: impersonation(entry)?,
            current: Mutex::default(),
            loading: tokio::sync::Mutex::default(),
        };
        match &credentials.source {
            Source::Fields(fields) => *lock(&credentials.current) = credentials.read(fields)?,
            Source::Plugin(_) => credentials.invalidate(),
        }
        Ok(credentials)
    }

    /// Returns the headers for the next request, after reloading expired credentials. Call it before connecting: an exec
    /// plugin may also supply the client certificate.
    pub fn headers(&self) -> BoxFuture<'_, Result<Arc<HeaderMap>, KubeconfigError>> {
        Box::pin(async move {
            let _loading = self.loading.lock().await;
            let expires = lock(&self.current).expires;
            if expires.is_some_and(|expires| expires <= SystemTime::now()) {
                self.reload().await?;
            }
            Ok(lock(&self.current).headers.clone())
        })
    }

    /// Makes the next request reload the credentials. Call it when a server responds with 401.
    pub fn invalidate(&self) {
        lock(&self.current).expires = Some(SystemTime::UNIX_EPOCH);
    }

    async fn reload(&self) -> Result<(), KubeconfigError> {
        let loaded = match &self.source {
            Source::Fields(fields) => match self.read(fields) {
                Ok(loaded) => loaded,
                // A certificate file and its key file are replaced one after the other, so they may briefly not match.
                // Keep the previous credentials; the next request reads the files again.
                Err(error) => {
                    tracing::debug!(%error, "failed to reload credentials; keeping the previous ones");
                    return Ok(());
                }
            },
            Source::Plugin(plugin) => {
                let credential = plugin.run().await?;
                let chain = credential.client_certificate_data;
                let key = credential.client_key_data;
                let certificate = (!chain.is_empty()).then_some((chain, key));
                let expires = credential.expiration_timestamp.map(|at| at - EXPIRY_MARGIN);
                self.load(&credential.token, certificate, expires)?
            }
        };
        *lock(&self.current) = loaded;
        Ok(())
    }

    fn read(&self, fields: &Fields) -> Result<LoadedCredentials, KubeconfigError> {
        // As in kubectl, `tokenFile` takes precedence, and `token` is the fallback.
        let token = match fields.token_file.as_deref().map(read_referenced) {
            Some(Ok(text)) if !text.trim().is_empty() => text.trim().to_owned(),
            Some(Ok(_)) if fields.token.is_empty() => {
                return Err(self.invalid("tokenFile is empty"));
            }
            Some(Err(error)) if fields.token.is_empty() => return Err(self.invalid(error)),
            _ => fields.token.clone(),
        };
        let read = |pem: &Pem| pem.read().map_err(|error| self.invalid(error));
        let certificate = match &fields.certificate {
            Some((chain, key)) => Some((read(chain)?, read(key)?)),
            None => None,
        };
        let expires = SystemTime::now() + RELOAD_INTERVAL;
        self.load(&token, certificate, Some(expires))
    }

    fn load(
        &self,
        token: &str,
        certificate: Option<(String, String)>,
        expires: Option<SystemTime>,
    ) -> Result<LoadedCredentials, KubeconfigError> {
        let mut headers = self.impersonation.clone();
        if !token.is_empty() {
            let mut value = HeaderValue::from_str(&format!("Bearer {token}"))
                .map_err(|_| self.invalid("the token contains a control character"))?;
            value.set_sensitive(true);
            headers.insert(AUTHORIZATION, value);
        }
        let certificate = certificate.map(|(chain, key)| self.certified_key(&chain, &key));
        Ok(LoadedCredentials {
            headers: Arc::new(headers),
            certificate: certificate.transpose()?.map(Arc::new),
            expires,
        })
    }

    fn certified_key(&self, chain: &str, key: &str) -> Result<CertifiedKey, KubeconfigError> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
        let chain = chain.ok().filter(|chain| !chain.is_empty());
        let chain = chain.ok_or_else(|| self.invalid("the client certificate is not PEM"))?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| self.invalid("the client key is not an unencrypted PEM private key"))?;
        CertifiedKey::from_der(chain, key, &trireme_identity::crypto_provider()).map_err(|error| {
            self.invalid(format!(
                "failed to load the client certificate and its key: {error}"
            ))
        })
    }

    fn invalid(&self, cause: impl ToString) -> KubeconfigError {
        KubeconfigError::Invalid {
            entry: self.entry.clone(),
            cause: cause.to_string(),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({})", self.entry)
    }
}

impl ResolvesClientCert for Credentials {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        lock(&self.current).certificate.clone()
    }

    fn has_certs(&self) -> bool {
        lock(&self.current).certificate.is_some()
    }
}

impl Fields {
    fn new(entry: &Entry<User>) -> Result<Fields, KubeconfigError> {
        let user = &entry.value;
        let path = &user.client_certificate;
        let data = &user.client_certificate_data;
        let certificate = match entry.pem("client-certificate", path, data)? {
            Some(chain) => {
                let key = entry.pem("client-key", &user.client_key, &user.client_key_data)?;
                let missing = || entry.invalid("client-certificate is set without client-key");
                Some((chain, key.ok_or_else(missing)?))
            }
            None => None,
        };
        Ok(Fields {
            token: user.token.clone(),
            token_file: (!user.token_file.is_empty()).then(|| entry.resolve(&user.token_file)),
            certificate,
        })
    }

    fn is_empty(&self) -> bool {
        self.token.is_empty() && self.token_file.is_none() && self.certificate.is_none()
    }
}

/// Returns the `Impersonate-*` headers for `as`, `as-uid`, `as-groups` and `as-user-extra`.
fn impersonation(entry: &Entry<User>) -> Result<HeaderMap, KubeconfigError> {
    let user = &entry.value;
    let mut headers = HeaderMap::new();
    let mut append = |suffix: &str, value: &str| {
        let name = HeaderName::try_from(format!("impersonate-{suffix}")).ok();
        let header = name.zip(HeaderValue::from_str(value).ok());
        let invalid = || entry.invalid(format!("cannot impersonate {suffix} {value:?}"));
        let (name, value) = header.ok_or_else(invalid)?;
        headers.append(name, value);
        Ok::<(), KubeconfigError>(())
    };
    for (suffix, value) in [("user", &user.as_user), ("uid", &user.as_uid)] {
        if !value.is_empty() {
            append(suffix, value)?;
        }
    }

    for group in &user.as_groups {
        append("group", group)?;
    }
    for (key, values) in &user.as_user_extra {
        for value in values {
            append(&format!("extra-{}", percent_encode(key)), value)?;
        }
    }

    if user.as_user.is_empty() && !headers.is_empty() {
        return Err(entry.invalid(
            "as-uid, as-groups and as-user-extra require `as`, the name of the user to impersonate",
        ));
    }
    Ok(headers)
}

fn percent_encode(key: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02x}"),
    };
    key.bytes().map(encode).collect()
}
