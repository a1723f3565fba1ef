//! UnauthenticatedHTTP2DOSMitigation: an HTTP/2 connection gets a GOAWAY after an unauthenticated REST request.
//!
//! gRPC calls and requests for the dashboard's static files have a budget instead. Joins and server discovery make
//! several anonymous calls on one connection, and a browser loads the files without credentials even after a login.

use std::sync::atomic::{AtomicU32, Ordering};

use http::{Request, Response, StatusCode, Version, header};

use super::dashboard::Dashboard;
use crate::request::pretty::Verbatim;

/// The number of unauthenticated gRPC calls and file requests after which a connection is closed. A join or a page load
/// needs far fewer.
const MAX_BUDGETED_REQUESTS: u32 = 100;

/// A response extension that marks a gRPC call as anonymous, or as having invalid credentials.
#[derive(Clone, Copy)]
pub(super) struct UnauthenticatedCall;

/// Counts one connection's requests towards [`MAX_BUDGETED_REQUESTS`].
#[derive(Default)]
pub(super) struct RequestBudget {
    spent: AtomicU32,
}

impl RequestBudget {
    /// Counts a request. Returns true if the budget is exhausted.
    fn spend(&self) -> bool {
        self.spent.fetch_add(1, Ordering::Relaxed) >= MAX_BUDGETED_REQUESTS - 1
    }
}

/// Whether a connection is closed gracefully after the response to a request.
#[derive(Clone, Copy)]
pub(super) enum ClosePolicy {
    Never,
    IfUnauthorized,
    Budgeted,
    BudgetedIfUnauthenticated,
    Always,
}

impl ClosePolicy {
    /// Returns the policy for a request that is not a gRPC call, on a connection without a client certificate.
    pub fn of<B>(request: &Request<B>, dashboard: Option<&Dashboard>) -> ClosePolicy {
        if request.version() != Version::HTTP_2 {
            return ClosePolicy::Never;
        }
        if dashboard.is_some_and(|dashboard| dashboard.has_file(request.uri().path())) {
            return ClosePolicy::Budgeted;
        }
        if request.headers().contains_key(header::AUTHORIZATION) {
            return ClosePolicy::IfUnauthorized;
        }
        ClosePolicy::Always
    }

    pub fn closes_after<B>(self, response: &Response<B>, budget: &RequestBudget) -> bool {
        match self {
            ClosePolicy::Never => false,
            // A proxied 401 comes from the backend, after this server has authenticated the client.
            ClosePolicy::IfUnauthorized => {
                response.status() == StatusCode::UNAUTHORIZED
                    && response.extensions().get::<Verbatim>().is_none()
            }
            ClosePolicy::Budgeted => budget.spend(),
            ClosePolicy::BudgetedIfUnauthenticated => {
                response.extensions().get::<UnauthenticatedCall>().is_some() && budget.spend()
            }
            ClosePolicy::Always => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn static_files_close_the_connection_when_the_budget_is_exhausted() {
        let budget = RequestBudget::default();
        let response = Response::new(());
        for _ in 1..MAX_BUDGETED_REQUESTS {
            assert!(!ClosePolicy::Budgeted.closes_after(&response, &budget));
        }
        assert!(ClosePolicy::Budgeted.closes_after(&response, &budget));
    }
}
