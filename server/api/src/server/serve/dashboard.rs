//! Serves the dashboard on the API port. Its static files are public. Its queries go through authentication, flow
//! control, metrics and auditing like any other request.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, Request, Response, StatusCode, Uri};
use trireme_identity::Guard;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;

use super::token_guard::{self, Ending};
use super::{Port, browser};
use crate::auth::authenticate;
use crate::auth::token_session::TokenSession;
use crate::endpoints::Handler;
use crate::filters::audit;
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::request::respond::{self, Body};
use crate::server::api::Api;

type QueryFuture = BoxFuture<'static, Result<Vec<u8>, Status>>;

pub(super) struct Dashboard {
    file: fn(&str) -> Option<Response<Bytes>>,
    query_prefix: &'static str,
    query_handler: Box<dyn Fn(Identity, Uri) -> QueryFuture + Send + Sync>,
}

impl Dashboard {
    pub fn has_file(&self, path: &str) -> bool {
        (self.file)(path).is_some()
    }
}

impl Port {
    /// Adds the dashboard. `file` returns the static file for a path. `query_handler` authorizes requests under
    /// `query_prefix` and returns their JSON response.
    #[must_use]
    pub fn with_dashboard(
        mut self,
        file: fn(&str) -> Option<Response<Bytes>>,
        query_prefix: &'static str,
        query_handler: Box<dyn Fn(Identity, Uri) -> QueryFuture + Send + Sync>,
    ) -> Port {
        self.dashboard = Some(Arc::new(Dashboard {
            file,
            query_prefix,
            query_handler,
        }));
        self
    }
}

impl Api {
    /// Checks that the user may perform `verb` on all objects of a kind in a namespace, or in all namespaces if
    /// `namespace` is empty.
    ///
    /// # Errors
    /// Returns the error that such a request would get.
    pub fn permits<'a>(
        &'a self,
        user: &'a Identity,
        verb: &'a str,
        kind: &'a Kind,
        subresource: &'a str,
        namespace: &'a str,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let attributes = Attributes {
            verb,
            group: kind.group(),
            version: kind.version(),
            resource: kind.plural(),
            subresource,
            namespace: Some(namespace).filter(|namespace| !namespace.is_empty()),
            ..Attributes::default()
        };
        Box::pin(async move { self.authorizer().check(user, &attributes).await })
    }

    /// Checks that the user may `get` a non-resource path.
    ///
    /// # Errors
    /// Returns the error that such a request would get.
    pub fn permits_path<'a>(
        &'a self,
        user: &'a Identity,
        path: &'a str,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let attributes = Attributes {
            verb: "get",
            path: Some(path),
            ..Attributes::default()
        };
        Box::pin(async move { self.authorizer().check(user, &attributes).await })
    }
}

/// Handles a non-gRPC request: a dashboard file, a dashboard query or a REST request.
pub(super) async fn handle_http(
    api: &Arc<Api>,
    pages: Option<&Dashboard>,
    certificate: Option<Identity>,
    guard: &Guard,
    mut request: Request<Bytes>,
) -> Result<Response<Body>, Status> {
    let pages = pages.filter(|_| matches!(*request.method(), Method::GET | Method::HEAD));
    if let Some(file) = pages.and_then(|pages| (pages.file)(request.uri().path())) {
        return Ok(file.map(respond::full));
    }
    let is_browser = browser::is_browser(request.headers());
    if is_browser && certificate.is_some() {
        browser::check_site(&request)?;
    }
    browser::take_token(request.headers_mut())?;
    let session = TokenSession::of(&api.handler.authenticator, request.headers());
    let session = session.filter(|_| certificate.is_none());
    let mut response =
        match pages.filter(|pages| request.uri().path().starts_with(pages.query_prefix)) {
            Some(pages) => Box::pin(handle_query(&api.handler, pages, certificate, request)).await,
            None => api.handle(certificate, request).await,
        };
    if is_browser {
        browser::isolate(response.headers_mut());
    }
    Ok(token_guard::apply(response, session, guard, Ending::Reset))
}

async fn handle_query(
    handler: &Handler,
    pages: &Dashboard,
    certificate: Option<Identity>,
    mut request: Request<Bytes>,
) -> Response<Body> {
    let started = tokio::time::Instant::now();
    let name = audit::assign_id(&mut request);
    let path = request.uri().path();
    let headers = request.headers();
    let impersonator = audit::impersonator(&handler.auditor, &certificate, path, headers).await;
    let identity = match authenticate::authenticate_request(
        &handler.authenticator,
        certificate,
        path,
        headers,
    )
    .await
    {
        Ok(identity) if identity.is_anonymous() => Err(Status::unauthorized()),
        other => other,
    };

    let entry = match &identity {
        Ok(identity) => audit::begin(&handler.auditor, impersonator.as_ref(), identity, &request),
        Err(_) => audit::begin_unauthenticated(&handler.auditor, impersonator.as_ref(), &request),
    };
    let handled = async {
        let identity = identity?;
        let arrival = handler.flow_control.enqueue(
            &identity,
            "get",
            trireme_flowcontrol::Target::Path(path),
            1,
        );
        let _permit = arrival.permit().await?;
        (pages.query_handler)(identity.clone(), request.uri().clone()).await
    };

    let mut response = match handled.await {
        Ok(json) => respond::bytes(StatusCode::OK, "application/json", json),
        Err(status) => respond::failure(&status),
    };
    handler.metrics.requests.record(
        "dashboard",
        &Default::default(),
        response.status().as_u16(),
        started.elapsed(),
    );
    response.headers_mut().insert(audit::ID_HEADER, name);
    match entry {
        Some(entry) => entry.observe_response(response).await,
        None => response,
    }
}
