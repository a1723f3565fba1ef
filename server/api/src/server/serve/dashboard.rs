//! The dashboard's place on the port. Its files are everybody's; its questions are authenticated, wait for their turn, and are
//! counted and noted like any request.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, Request, Response, StatusCode, Uri};
use trireme_model::kinds::Kind;
use trireme_model::status::Status;

use super::{Port, browser};
use crate::auth::authenticate;
use crate::endpoints::Handler;
use crate::filters::audit;
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::request::respond::{self, Body};
use crate::server::api::Api;

type Answering = BoxFuture<'static, Result<Vec<u8>, Status>>;

pub(super) struct Pages {
    file: fn(&str) -> Option<Response<Bytes>>,
    questions: &'static str,
    answer: Box<dyn Fn(Identity, Uri) -> Answering + Send + Sync>,
}

impl Port {
    /// Also serves what `file` has for a path, and what is asked below the path `questions`: `answer` says that in JSON, and
    /// decides who may know.
    #[must_use]
    pub fn with_pages(
        mut self,
        file: fn(&str) -> Option<Response<Bytes>>,
        questions: &'static str,
        answer: Box<dyn Fn(Identity, Uri) -> Answering + Send + Sync>,
    ) -> Port {
        self.pages = Some(Arc::new(Pages {
            file,
            questions,
            answer,
        }));
        self
    }
}

impl Api {
    /// Whether somebody may do this with all objects of a kind in a namespace; in every one, if that is empty.
    ///
    /// # Errors
    /// The refusal that such a request would get.
    pub fn permits(
        &self,
        who: &Identity,
        verb: &str,
        kind: &Kind,
        subresource: &str,
        namespace: &str,
    ) -> Result<(), Status> {
        let attributes = Attributes {
            verb,
            group: kind.group(),
            resource: kind.plural(),
            subresource,
            namespace: Some(namespace).filter(|it| !it.is_empty()),
            ..Attributes::default()
        };
        self.authorizer().check(who, &attributes)
    }

    /// Whether somebody may read a path that is no resource.
    ///
    /// # Errors
    /// The refusal that such a request would get.
    pub fn permits_path(&self, who: &Identity, path: &str) -> Result<(), Status> {
        let attributes = Attributes {
            verb: "get",
            path: Some(path),
            ..Attributes::default()
        };
        self.authorizer().check(who, &attributes)
    }
}

/// Answers a request that is not gRPC.
pub(super) async fn answer(
    api: &Arc<Api>,
    pages: Option<&Pages>,
    certificate: Option<Identity>,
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
    let mut response = match pages.filter(|it| request.uri().path().starts_with(it.questions)) {
        Some(pages) => Box::pin(question(&api.handler, pages, certificate, request)).await,
        None => api.handle(certificate, request).await,
    };
    if is_browser {
        browser::isolate(response.headers_mut());
    }
    Ok(response)
}

async fn question(
    handler: &Handler,
    pages: &Pages,
    certificate: Option<Identity>,
    mut request: Request<Bytes>,
) -> Response<Body> {
    let started = tokio::time::Instant::now();
    let name = audit::name(&mut request);
    let (path, headers) = (request.uri().path(), request.headers());
    let asker = audit::asker(&handler.auditor, &certificate, path, headers).await;
    let identity =
        match authenticate::identify(&handler.authenticator, certificate, path, headers).await {
            Ok(identity) if identity.is_anonymous() => Err(Status::unauthorized()),
            other => other,
        };
    let entry = match &identity {
        Ok(identity) => audit::begin(&handler.auditor, asker.as_ref(), identity, &request),
        Err(_) => audit::refused(&handler.auditor, asker.as_ref(), &request),
    };
    let answered = async {
        let identity = identity?;
        let arrival =
            handler
                .turns
                .arrive(&identity, "get", trireme_flowcontrol::Target::Path(path), 1);
        let _turn = arrival.turn().await?;
        (pages.answer)(identity.clone(), request.uri().clone()).await
    };
    let mut response = match answered.await {
        Ok(json) => respond::bytes(StatusCode::OK, "application/json", json),
        Err(status) => respond::failure(&status),
    };
    handler.metrics.record(
        "dashboard",
        "",
        response.status().as_u16(),
        started.elapsed(),
    );
    response.headers_mut().insert(audit::HEADER, name);
    match entry {
        Some(entry) => entry.answer(response).await,
        None => response,
    }
}
