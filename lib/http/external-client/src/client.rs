//! The HTTP client.

use std::io;
use std::time::Duration;

use reqwest::redirect::Policy;

use crate::TlsOptions;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A transfer fails if the peer sends or acknowledges no bytes for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct Client {
    pub downloads: reqwest::Client,
    /// Has no read timeout, because that would include the time to send the body. Use it with [`crate::Upload`].
    pub uploads: reqwest::Client,
}

impl Client {
    /// Returns a client that follows redirects.
    pub fn new(tls: &TlsOptions) -> io::Result<Client> {
        Client::with_redirect_policy(tls, Policy::default)
    }

    /// Returns a client that passes redirects to its caller. Following a 303 turns an upload into a `GET`, whose success
    /// says nothing about the upload.
    pub fn without_redirects(tls: &TlsOptions) -> io::Result<Client> {
        Client::with_redirect_policy(tls, Policy::none)
    }

    fn with_redirect_policy(tls: &TlsOptions, policy: fn() -> Policy) -> io::Result<Client> {
        let tls = tls.config()?;
        let build = |builder: reqwest::ClientBuilder| {
            let builder = builder
                .user_agent(concat!("trireme/", env!("CARGO_PKG_VERSION")))
                .redirect(policy())
                .connect_timeout(CONNECT_TIMEOUT)
                .tcp_user_timeout(IDLE_TIMEOUT)
                .tls_backend_preconfigured(tls.clone());
            crate::proxy::configure(builder)?
                .build()
                .map_err(|error| io::Error::other(chain(&error)))
        };
        Ok(Client {
            downloads: build(reqwest::Client::builder().read_timeout(IDLE_TIMEOUT))?,
            uploads: build(reqwest::Client::builder())?,
        })
    }
}

/// Formats an error with its source chain, omitting duplicates.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let message = inner.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        cause = inner.source();
    }
    text
}
