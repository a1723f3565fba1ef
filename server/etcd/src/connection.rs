//! Serves HTTP/1.1 and HTTP/2 on a connection, and routes its requests.
//!
//! HTTP/2 uses the mesh proxy's implementation. It needs no task per request, and unlike hyper it can accept the invalid
//! `:authority` that etcd's Go client 3.5.0 sends.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{Stream, StreamExt, stream};
use http::uri::PathAndQuery;
use http::{HeaderValue, Method};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use trireme_proxy::h1::{BodyError, Transport};
use trireme_proxy::{Body, Drain, Response, h2, net};
use trireme_proxy_core::headers::Headers;
use trireme_state::etcd::{Code, Error};

use crate::maintenance::VERSION;
use crate::method::{Answers, ROUTES, Route};
use crate::{Messages, Result, Server, gateway, grpc};

/// kube-apiserver opens one stream per watch on a shared connection.
const MAX_STREAMS: u32 = 4096;
/// Detects a client that has vanished, which releases its watches and its place in the queue of a lock.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// Longer than the 90 s for which clients keep an idle HTTP/1.1 connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Enough for the largest request at 1 Mbit/s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// A stream that requires a leader ends if there is none at two checks in a row.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(1500);

const HEADER_LIMITS: h2::Limits = h2::Limits {
    bytes: 16 << 10,
    headers: 100,
    checks_authority: false,
};

pub fn response(status: u16, content_type: &'static str, body: Body) -> Response {
    let headers = [(
        http::header::CONTENT_TYPE,
        HeaderValue::from_static(content_type),
    )]
    .into_iter()
    .collect();
    Response {
        status: status.try_into().unwrap_or_default(),
        headers,
        body,
    }
}

pub fn streamed(frames: impl Stream<Item = Frame<Bytes>> + 'static) -> Body {
    Body::Boxed(Box::pin(StreamBody::new(frames.map(Ok))))
}

pub fn json_response(status: u16, body: &Value) -> Response {
    response(status, gateway::CONTENT_TYPE, Body::text(body.to_string()))
}

pub async fn next_chunk(body: &mut Body) -> Result<Option<Bytes>> {
    let frame = body
        .frame()
        .await
        .transpose()
        .map_err(|error| Error::new(Code::UNAVAILABLE, error))?;
    Ok(frame.and_then(|it| it.into_data().ok()))
}

impl Server {
    /// Serves an HTTP/2 connection until it closes. `user` is the etcd user that the client's certificate names. A client
    /// without one gets only `/version` and `/health`.
    pub fn serve_http2(
        self: Arc<Self>,
        stream: net::Stream,
        user: Option<String>,
    ) -> LocalBoxFuture<'static, ()> {
        let config = h2::server::ServerConfig {
            options: h2::Options {
                max_streams: MAX_STREAMS,
                stream_window: h2::STREAM_WINDOW_BYTES,
                connection_window: h2::CONNECTION_WINDOW_BYTES,
                connect_protocol: false,
                limits: HEADER_LIMITS,
            },
            idle_timeout: None,
            keepalive_interval: Some(KEEP_ALIVE_INTERVAL),
            keepalive_timeout: KEEP_ALIVE_INTERVAL,
            drain: Drain::new(),
            resetting: Default::default(),
        };
        Box::pin(async move {
            // The box avoids several copies of the large future.
            let handler = |head: h2::Request, body| {
                Box::pin(self.handle(user.as_deref(), head.method, head.path, head.headers, body))
            };
            if let Err(error) =
                h2::server::serve(Transport::new(stream, Default::default()), config, handler).await
            {
                tracing::debug!(%error, "an etcd client's connection failed");
            }
        })
    }

    /// Like [`Server::serve_http2`], for HTTP/1.1.
    pub fn serve_http1(
        self: Arc<Self>,
        stream: net::Stream,
        user: Option<String>,
    ) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            let service =
                hyper::service::service_fn(|request: http::Request<hyper::body::Incoming>| async {
                    let (head, body) = request.into_parts();
                    let target = head
                        .uri
                        .into_parts()
                        .path_and_query
                        .unwrap_or(PathAndQuery::from_static("/"));
                    let body = Body::Boxed(Box::pin(body.map_err(|_| BodyError::Cancelled)));
                    let Response {
                        status,
                        headers,
                        body,
                    } = self
                        .handle(
                            user.as_deref(),
                            head.method,
                            target,
                            (&head.headers).into(),
                            body,
                        )
                        .await;
                    let mut response = http::Response::new(body);
                    (*response.status_mut(), *response.headers_mut()) = (status, headers.into());
                    Ok::<_, Infallible>(response)
                });
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(IDLE_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service);
            if let Err(error) = connection.await {
                tracing::debug!(%error, "an etcd client's connection failed");
            }
        })
    }

    async fn handle(
        self: &Arc<Self>,
        user: Option<&str>,
        method: Method,
        target: PathAndQuery,
        headers: Headers,
        body: Body,
    ) -> Response {
        let path = target.path();
        if headers
            .get(http::header::CONTENT_TYPE)
            .is_some_and(|it| it.as_bytes().starts_with(grpc::CONTENT_TYPE.as_bytes()))
        {
            return grpc::respond(match ROUTES.iter().find(|it| it.grpc == path) {
                Some(route) => {
                    self.call(route, user, &headers, grpc::requests(self.clone(), body))
                        .await
                }
                None => Err(Error::new(
                    Code::UNIMPLEMENTED,
                    format!("Trireme does not serve {path:.100}"),
                )),
            });
        }

        match (gateway::route(path), path) {
            (Some(route), _) if method == Method::POST => {
                let result = self
                    .call(
                        route,
                        user,
                        &headers,
                        gateway::requests(self.clone(), route, body),
                    )
                    .await;
                gateway::respond(self.clone(), route, result).await
            }
            (Some(_), _) => json_response(405, &json!({"message": "Method Not Allowed"})),
            (_, "/version") => {
                json_response(200, &json!({"etcdserver": VERSION, "etcdcluster": "3.5.0"}))
            }
            (_, "/health") => {
                let reason = self
                    .health_problem(target.query().unwrap_or_default())
                    .await;
                json_response(
                    if reason.is_some() { 503 } else { 200 },
                    &json!({"health": reason.is_none().to_string(), "reason": reason.unwrap_or_default()}),
                )
            }
            _ => json_response(404, &json!({"message": "Not Found"})),
        }
    }

    /// Runs a call of either protocol, and returns its framed responses.
    async fn call(
        self: &Arc<Self>,
        route: &Route,
        user: Option<&str>,
        headers: &Headers,
        mut requests: Messages,
    ) -> Result<Messages> {
        let permit = self
            .limits
            .calls
            .clone()
            .try_acquire_owned()
            .or(Err(Error::TOO_MANY_REQUESTS))?;
        // Read the request to its end first. An earlier response resets the stream, which some clients treat as an error.
        let mut request = Bytes::new();
        if !route.streams_requests() {
            let reading = async {
                let only = requests.next().await.unwrap_or(Err(Error::MALFORMED))?;
                requests
                    .next()
                    .await
                    .map_or(Ok(only), |_| Err(Error::MALFORMED))
            };
            request = tokio::time::timeout(UPLOAD_TIMEOUT, reading)
                .await
                .or(Err(Error::TIMEOUT))??;
        }
        let user = user.ok_or(Error::FOREIGN_CERTIFICATE)?;
        self.check_finalized().await?;
        let requires_leader = ["hasleader", "grpc-metadata-hasleader"]
            .iter()
            .any(|it| headers.get(*it).is_some_and(|it| it == "true"));
        if requires_leader && !self.has_leader() {
            return Err(Error::NO_LEADER);
        }
        let token = headers
            .get("token")
            .or(headers.get(http::header::AUTHORIZATION))
            .filter(|it| !it.is_empty() && route.needs_user());
        let session = self.session(user, token.map(HeaderValue::as_bytes)).await?;

        let messages = match session.call(route.method, request, requests).await? {
            Answers::One(answer) => {
                return Ok(stream::iter([Ok(self.frame(answer)?)]).boxed_local());
            }
            Answers::Many(messages) => messages,
        };
        let server = self.clone();
        let lost = stream::once(async move {
            let _permit = permit;
            let mut had_leader = true;
            if !requires_leader {
                std::future::pending::<()>().await;
            }
            while std::mem::replace(&mut had_leader, server.has_leader()) || had_leader {
                tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            }
            Some(Err(Error::NO_LEADER))
        });
        // `None` marks the end of the responses, because the other stream may never end.
        let all = stream::select(messages.map(Some).chain(stream::iter([None])), lost);
        Ok(all.scan((), |(), it| std::future::ready(it)).boxed_local())
    }
}
