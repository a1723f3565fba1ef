//! Per-request authentication: adds the headers of [`Credentials`] to every call of a [`Client`](crate::Client).

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use http::{HeaderMap, Request};
use tonic::body::Body;
use tonic::transport;
use tower_service::Service;

use crate::error::Error;
use crate::kubeconfig::Credentials;

/// The credentials that a client adds to its requests as headers. The `OnceLock` stays empty for a client that
/// authenticates only with a TLS client certificate.
#[derive(Clone, Default)]
pub(crate) struct Authentication(Arc<OnceLock<Arc<Credentials>>>);

/// The authentication and impersonation headers for one API call, or `None` if the client has no such credentials.
pub(crate) struct Headers(Option<Arc<HeaderMap>>);

impl Authentication {
    /// Sets the credentials of all later calls. Only the first call of this method has an effect.
    pub(crate) fn set_credentials(&self, credentials: Arc<Credentials>) {
        self.0.get_or_init(|| credentials);
    }

    /// Returns the headers for a call. This method may run an interactive exec plugin that waits for the user, so call
    /// it before starting the call's timeout.
    pub(crate) async fn headers(&self) -> Result<Headers, Error> {
        let Some(credentials) = self.0.get() else {
            return Ok(Headers(None));
        };
        match credentials.headers().await {
            Ok(headers) => Ok(Headers(Some(headers))),
            Err(error) => Err(Error::Request(error.to_string())),
        }
    }

    /// Discards the cached credentials if `error` is a 401 response. Returns `error` unchanged.
    pub(crate) fn observe(&self, error: Error) -> Error {
        if let Some(credentials) = self.0.get()
            && error.status().is_some_and(|status| status.code == 401)
        {
            credentials.invalidate();
        }
        error
    }
}

impl Headers {
    pub(crate) fn attach(&self, inner: transport::Channel) -> Channel {
        let headers = self.0.clone();
        Channel { inner, headers }
    }
}

/// A gRPC channel to one server that adds authentication and impersonation headers to each request.
#[derive(Clone)]
pub(crate) struct Channel {
    inner: transport::Channel,
    headers: Option<Arc<HeaderMap>>,
}

impl Service<Request<Body>> for Channel {
    type Response = <transport::Channel as Service<Request<Body>>>::Response;
    type Error = transport::Error;
    type Future = <transport::Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(headers) = &self.headers {
            request.headers_mut().extend(HeaderMap::clone(headers));
        }
        self.inner.call(request)
    }
}
