//! UnauthenticatedHTTP2DOSMitigation: an HTTP/2 connection gets a GOAWAY after an unauthenticated REST request.
//!
//! gRPC calls are exempt, because joins and server discovery make several anonymous calls on one connection. So are the
//! dashboard's static files, which a browser loads without credentials even for a user who has logged in.

use http::{Request, Response, StatusCode, Version, header};

use super::dashboard::Dashboard;
use crate::request::pretty::Verbatim;

/// Whether a connection is closed gracefully after the response to a request.
#[derive(Clone, Copy)]
pub(super) enum ClosePolicy {
    Never,
    IfUnauthorized,
    Always,
}

impl ClosePolicy {
    /// Returns the policy for a request that is not a gRPC call, on a connection without a client certificate.
    pub fn of<B>(request: &Request<B>, dashboard: Option<&Dashboard>) -> ClosePolicy {
        if request.version() != Version::HTTP_2 {
            return ClosePolicy::Never;
        }
        if request.headers().contains_key(header::AUTHORIZATION) {
            return ClosePolicy::IfUnauthorized;
        }
        if dashboard.is_some_and(|dashboard| dashboard.has_file(request.uri().path())) {
            return ClosePolicy::IfUnauthorized;
        }
        ClosePolicy::Always
    }

    pub fn closes_after<B>(self, response: &Response<B>) -> bool {
        match self {
            ClosePolicy::Never => false,
            // A proxied 401 comes from the backend, after this server has authenticated the client.
            ClosePolicy::IfUnauthorized => {
                response.status() == StatusCode::UNAUTHORIZED
                    && response.extensions().get::<Verbatim>().is_none()
            }
            ClosePolicy::Always => true,
        }
    }
}
