//! Performs the I/O for one HTTP request on behalf of `Exchange`, the proxy core's request state machine. This module
//! runs upstream attempts and timers, and sends proxy-generated responses and mirrored requests. When the request ends,
//! it records metrics and the access log entry. One task handles a request from its head to its last byte. Dropping
//! that task counts as a disconnect by the client.

mod grpc_web;
mod tracked_body;

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context as Task, Poll};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, DATE, EXPECT, HOST, UPGRADE};
use http::{HeaderName, HeaderValue, Method};
use http_body::{Body as _, Frame};
use tracked_body::TrackedBody;
use trireme_http_codec::h1::BodyError;
use trireme_http_codec::h1::head::expects_continue;
use trireme_http_codec::h1::server::{Reply, Request};
use trireme_http_codec::replay::{BodyProgress, MAX_RECORDED_BYTES, Recorder};
use trireme_http_codec::{Body, Deadline, InterimResponse, InterimSender, Response};
use trireme_proxy_core::Nanos;
use trireme_proxy_core::config::{Authorizer, HttpProtocol};
use trireme_proxy_core::exchange::{
    Attempt as AttemptSpec, Authorization, Context, Effect, Event, Exchange, MirrorRequest,
    Protocol as HttpVersion, Reply as Local, ResponseHead,
};
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::headers::Headers;
use trireme_proxy_core::retry_backoff::ResetReason;
use trireme_proxy_core::upstream::LiveConfig;

use crate::attempt::{Attempt, Failure, Progress, UpstreamResponse};
use crate::ext_authz::{self, BodyPrefix};
use crate::http::{HttpConnection, nonzero};
use crate::telemetry::istio::Peer;
use crate::worker::CreatePoolError;
use crate::{mirror, net, rate_limit, tunnel};

/// The header that carries the client workload's metadata to the proxy of the server workload. The header is valid for
/// one hop only.
pub static PEER_METADATA: HeaderName = HeaderName::from_static("x-envoy-peer-metadata");

/// Header that accompanies an h2c upgrade request.
static HTTP2_SETTINGS: HeaderName = HeaderName::from_static("http2-settings");

/// What to do on the client's connection next: send a response that the proxy generated, forward the upstream's
/// response, or abort the stream.
enum DownstreamAction {
    Local(Box<Local>),
    Forward,
    Abort,
}

/// An in-flight request.
pub struct InFlight {
    http: Rc<HttpConnection>,
    exchange: Exchange,
    /// Time at which the request's task was last polled. All events that are handled within that poll use this
    /// timestamp, so the clock is read only once.
    now: Nanos,
    /// True if the cached timestamp in the `now` field was read during the current poll of the task. The next
    /// processing step can then reuse that timestamp instead of reading the clock.
    clock_is_fresh: bool,
    effects: Vec<Effect>,
    deadline: Deadline,
    recorder: Option<Recorder>,
    request_body: BodyProgress,
    attempt: Option<Attempt>,
    progress: Option<Progress>,
    received: Option<Box<UpstreamResponse>>,
    response_head: ResponseHead,
    interim: InterimSender,
    mirrors: Vec<MirrorRequest>,
    /// Pending call to a rate limit or authorization service.
    callout: Option<net::Local<'static, Event<'static>>>,
    /// The authorization service to call once enough of the request body has arrived.
    authorizer: Option<Arc<Authorizer>>,
    source: Option<Arc<Peer>>,
    response_bytes: u64,
    finished: bool,
}

/// Calls `operation` with the `Context` that the request state machine (`Exchange`) needs: the active configuration,
/// the time and a random number generator.
fn with_context<T>(
    http: &HttpConnection,
    now: Nanos,
    operation: impl FnOnce(&mut Context<'_>) -> T,
) -> T {
    let worker = &http.worker;
    let live: Arc<LiveConfig> = worker.live();
    worker.with_rng(|rng| {
        operation(&mut Context {
            live: &live,
            now,
            unix_nanos: worker.shared.unix_nanos_at(now),
            rng,
            service_cluster: &worker.shared.service_cluster,
            faults: &worker.shared.faults,
        })
    })
}

/// Splits an HTTP/1.1 request into a protocol-independent `RequestHead` and a body. The authority comes from the
/// request target if that is an absolute URI, and otherwise from the `host` header.
pub fn split_request(request: Request, tls: bool) -> (RequestHead, Body) {
    let mut headers = request.headers;
    if headers
        .get(UPGRADE)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"h2c"))
    {
        // Ignore h2c upgrade requests (RFC 7540 §3.2, deprecated by RFC 9113), as Envoy does.
        headers.remove(UPGRADE);
        headers.remove(&HTTP2_SETTINGS);
    }

    let parts = request.uri.into_parts();
    let host = headers.remove(HOST);
    let authority = parts
        .authority
        .and_then(|authority| {
            HeaderValue::from_maybe_shared(Bytes::copy_from_slice(authority.as_str().as_bytes()))
                .ok()
        })
        .or(host)
        .unwrap_or_else(|| HeaderValue::from_static(""));
    let path = parts
        .path_and_query
        .unwrap_or_else(|| http::uri::PathAndQuery::from_static("/"));
    let head = RequestHead {
        method: request.method,
        https: tls,
        authority,
        path,
        headers,
    };
    (head, request.body)
}

impl InFlight {
    fn refresh_clock(&mut self) {
        if !std::mem::take(&mut self.clock_is_fresh) {
            self.now = self.http.worker.now();
        }
    }

    fn on(&mut self, event: Event<'_>) {
        let Self {
            http,
            exchange,
            effects,
            ..
        } = self;
        with_context(http, self.now, |context| {
            exchange.on(event, context, effects)
        });
    }

    /// Executes the actions (effects) that the request state machine has queued. If one of them replies to the client,
    /// forwards the upstream's response or aborts the stream, returns that action for the caller to perform.
    fn run_effects(&mut self) -> Option<DownstreamAction> {
        let mut outcome = None;
        let mut at = 0;
        // Loop by index, because the list can grow: executing an effect can send events to the request state machine,
        // which then appends more effects.
        while at < self.effects.len() {
            let effect = std::mem::replace(&mut self.effects[at], Effect::Cancel);
            at += 1;
            match effect {
                Effect::Attempt(spec) => self.begin_attempt(spec),
                Effect::Cancel => {
                    self.attempt = None;
                    self.progress = None;
                    self.received = None;
                }
                Effect::Reply(reply) => outcome = Some(DownstreamAction::Local(Box::new(reply))),
                Effect::Forward => outcome = Some(DownstreamAction::Forward),
                Effect::ResetDownstream => outcome = Some(DownstreamAction::Abort),
                Effect::Mirror(mirrored) => self.mirrors.push(mirrored),
                Effect::CallRateLimit(call) => {
                    let outcome = rate_limit::check(&self.http.worker, call);
                    self.callout = Some(Box::pin(async { Event::RateLimit(outcome.await) }));
                }
                Effect::CallAuthorizer(authorizer) => {
                    if let Some((recorder, spec)) = self.recorder.as_ref().zip(authorizer.body) {
                        recorder.raise_limit(spec.max_bytes);
                        // The authorizer needs the body before any upstream can ask for it.
                        recorder.send_continue();
                    }
                    self.authorizer = Some(authorizer);
                }
                Effect::AuthDecision(verdict) => {
                    self.http.record_verdict(self.exchange.head(), &verdict)
                }
                Effect::Ejected(change) => {
                    tracing::debug!(%change, "outlier detection changed the state of a host")
                }
            }
        }
        self.effects.clear();
        outcome
    }

    /// Starts the pending authorization check. Returns false if no check is pending, or if the check needs more of the
    /// request body.
    fn start_ext_authz(&mut self) -> bool {
        let Some(authorizer) = &self.authorizer else {
            return false;
        };
        let mut body = None;
        if let Some((recorder, spec)) = self.recorder.as_ref().zip(authorizer.body)
            && self.exchange.upgrade().is_none()
        {
            let BodyProgress {
                bytes,
                complete,
                overflowed,
            } = self.request_body;
            let limit = spec.max_bytes as u64;
            let partial = bytes > limit || !complete;
            let enough =
                complete || overflowed || bytes > limit || (spec.partial && bytes == limit);
            if !enough {
                return false;
            }
            if partial && !spec.partial {
                self.authorizer = None;
                self.on(Event::Authorization(Authorization::TooLarge));
                return true;
            }
            body = Some(BodyPrefix {
                bytes: recorder.prefix(spec.max_bytes),
                partial,
            });
        }

        let http = self.http.clone();
        let outcome = ext_authz::check(
            &http.worker,
            authorizer,
            &http.downstream,
            &self.exchange.stream_info(None),
            body,
        );
        self.authorizer = None;
        self.callout = Some(Box::pin(async move {
            let outcome = outcome.await;
            http.record_ext_authz(&outcome);
            Event::Authorization(outcome)
        }));
        true
    }

    fn begin_attempt(&mut self, spec: AttemptSpec) {
        let http = &self.http;
        let protocol = match spec.cluster.config.http.protocol {
            // Protocol upgrades require HTTP/1.1.
            _ if self.exchange.upgrade().is_some() => Some(false),
            HttpProtocol::Http1 => Some(false),
            HttpProtocol::Http2 => Some(true),
            HttpProtocol::DownstreamForGrpc if !self.exchange.is_grpc() => Some(false),
            HttpProtocol::Downstream | HttpProtocol::DownstreamForGrpc => {
                Some(http.connection.protocol == HttpVersion::Http2)
            }
            HttpProtocol::Alpn => None,
        };

        let authority = Some(self.exchange.head().authority());
        let pool = http.worker.pool(
            &spec.cluster,
            &spec.host,
            spec.priority,
            protocol,
            Some(http.downstream.addresses()),
            authority,
        );
        match pool {
            Ok(pool) => {
                let (attempt, progress) = Attempt::begin(pool, spec.cluster);
                self.attempt = Some(attempt);
                self.progress = progress;
            }
            Err(CreatePoolError::Overflow) => {
                self.progress = Some(Progress::Failed(Failure::Overflow));
            }
            Err(CreatePoolError::Tls(error)) => {
                let failure =
                    Failure::Reset(ResetReason::LocalConnectionFailure, error.to_string());
                self.progress = Some(Progress::Failed(failure));
            }
        }
    }

    fn send(&mut self) {
        let body = match &self.recorder {
            None => Body::Empty,
            Some(recorder) => {
                if !self.exchange.buffers_body() && self.mirrors.is_empty() {
                    recorder.stop_recording();
                }
                Body::Replay(recorder.replay())
            }
        };
        if let Some(attempt) = &mut self.attempt {
            let metadata = self.http.worker.shared.peer_header.as_ref();
            let metadata = metadata.filter(|_| attempt.is_to_mesh_proxy());
            attempt.send(
                self.exchange.head(),
                self.http.connection.hcm.scheme,
                metadata.map(|value| (&PEER_METADATA, value)),
                body,
            );
        }
    }

    fn poll_attempt(&mut self, task: &mut Task<'_>) -> Poll<Progress> {
        let Some(attempt) = &mut self.attempt else {
            return Poll::Pending;
        };
        let progress = attempt.poll(task);
        if let Some(interim) = attempt.take_interim() {
            self.forward_interim(&interim);
        }
        progress
    }

    /// Forwards an interim response. As in Envoy, only the first is forwarded, and only with `proxy_100_continue`.
    fn forward_interim(&mut self, response: &InterimResponse) {
        if self.http.connection.hcm.proxy_100_continue {
            std::mem::take(&mut self.interim).send(response);
            self.on(Event::Informational);
        }
    }

    /// Handles an event of the current attempt.
    fn on_progress(&mut self, progress: Progress) {
        match progress {
            Progress::Attached(permit) => {
                self.on(Event::Attached(permit));
                // The request body may have exceeded the retry buffer while an HTTP filter had paused the request. The
                // request state machine had no retry state at that time, so it could not disable retries. Report the
                // overflow to the state machine again.
                if self.request_body.overflowed && self.exchange.buffers_body() {
                    self.mirrors.clear();
                    self.on(Event::BodyTooLarge);
                }
                if self
                    .effects
                    .iter()
                    .all(|effect| !matches!(effect, Effect::Cancel))
                {
                    self.send();
                }
            }
            Progress::Head(received) => {
                self.attempt = None;
                let end = received.upgrade.is_none() && received.body.is_end_stream();
                let mut received = received;
                let mut head = ResponseHead {
                    status: received.status,
                    headers: std::mem::take(&mut received.headers),
                };
                self.received = Some(received);
                self.on(Event::Head {
                    head: &mut head,
                    end,
                });
                self.response_head = head;
            }
            Progress::Failed(Failure::Overflow) => {
                self.attempt = None;
                self.on(Event::Overflow);
            }
            Progress::Failed(Failure::Reset(reset_reason, reason)) => {
                self.attempt = None;
                self.on(Event::UpstreamReset(reset_reason, &reason));
            }
            // The downstream connection failed. The task that serves that connection will drop this request.
            Progress::Failed(Failure::Client) => self.attempt = None,
        }
    }

    /// Notifies the request state machine when the request body has fully arrived, or when the body has exceeded the
    /// buffer that holds it for retries.
    fn check_request_body(&mut self, task: &mut Task<'_>) {
        let Some(recorder) = &self.recorder else {
            return;
        };
        if self.request_body.complete {
            return;
        }
        let arrival = recorder.progress(task);
        if recorder.has_invalid_base64() && !self.exchange.is_done() {
            return self.on(Event::InvalidBase64);
        }
        let before = std::mem::replace(&mut self.request_body, arrival);
        if arrival.bytes != before.bytes {
            self.exchange.touch(self.now);
        }
        if arrival.overflowed && !before.overflowed {
            self.mirrors.clear();
            self.on(Event::BodyTooLarge);
        }
        if arrival.complete {
            self.on(Event::RequestEnd);
            self.send_mirrors();
        }
    }

    fn send_mirrors(&mut self) {
        if self.mirrors.is_empty() {
            return;
        }
        let body = match &self.recorder {
            None => Some(Bytes::new()),
            Some(recorder) => recorder.copy(),
        };
        let mirrors = std::mem::take(&mut self.mirrors);
        if let Some(body) = body {
            for mirrored in mirrors {
                mirror::send(&self.http, mirrored, body.clone());
            }
        }
        if let Some(recorder) = &self.recorder
            && !self.exchange.buffers_body()
        {
            recorder.stop_recording();
        }
    }

    /// Waits for `deadline`. When it is reached, sends `Event::Time` to the request state machine so that expired
    /// timers are handled, and returns `Ready`.
    fn poll_time(&mut self, deadline: Option<Nanos>, task: &mut Task<'_>) -> Poll<()> {
        let at = deadline.map(|at| self.http.worker.shared.instant(at));
        self.deadline.set(at);
        if self.deadline.poll(task).is_pending() {
            return Poll::Pending;
        }
        // The deadline may have passed during this poll, so read the clock again.
        self.refresh_clock();
        self.on(Event::Time);
        Poll::Ready(())
    }

    /// Processes the request until there is something to do on the client's connection: send a proxy-generated
    /// response, forward the upstream's response, or abort.
    fn poll_action(&mut self, task: &mut Task<'_>) -> Poll<DownstreamAction> {
        self.refresh_clock();
        loop {
            if let Some(outcome) = self.run_effects() {
                return Poll::Ready(outcome);
            }
            if let Some(progress) = self.progress.take() {
                self.on_progress(progress);
                continue;
            }

            if let Some(call) = &mut self.callout
                && let Poll::Ready(outcome) = call.as_mut().poll(task)
            {
                self.callout = None;
                self.on(outcome);
                continue;
            }

            if let Poll::Ready(progress) = self.poll_attempt(task) {
                self.check_request_body(task);
                self.on_progress(progress);
                continue;
            }

            self.check_request_body(task);
            if !self.effects.is_empty() || self.start_ext_authz() {
                continue;
            }
            if self.poll_time(self.exchange.deadline(), task).is_pending() {
                return Poll::Pending;
            }
        }
    }

    /// Records metrics and the access log entry, at most once.
    fn finish(&mut self) {
        if std::mem::replace(&mut self.finished, true) {
            return;
        }
        self.attempt = None;
        let http = self.http.clone();
        http.put_deadline(std::mem::take(&mut self.deadline));
        let request_bytes = self.request_body.bytes;
        http.record_finished(
            &self.exchange,
            self.now,
            self.source.take(),
            &self.response_head.headers,
            request_bytes,
            self.response_bytes,
        );
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if !self.finished {
            self.refresh_clock();
            self.on(match self.http.resetting.get() {
                true => Event::DownstreamReset,
                false => Event::DownstreamDisconnect,
            });
            self.run_effects();
            self.finish();
        }
    }
}

/// Adds a `Date` header if there is none.
fn ensure_date(headers: &mut Headers) {
    if !headers.contains_key(DATE) {
        headers.insert(DATE, trireme_http_codec::date::now());
    }
}

fn local_reply(mut in_flight: Box<InFlight>, reply: Local) -> Reply {
    let head_only = in_flight.exchange.head().method == Method::HEAD;
    let mut headers = reply.headers;
    ensure_date(&mut headers);
    let body = if head_only {
        Body::Empty
    } else {
        match reply.body {
            std::borrow::Cow::Borrowed(bytes) => Body::text(Bytes::from_static(bytes)),
            std::borrow::Cow::Owned(bytes) => Body::text(bytes),
        }
    };
    if let Body::Full(bytes) = &body {
        in_flight.response_bytes = bytes.len() as u64;
    }
    in_flight.response_head = ResponseHead {
        status: reply.status,
        headers: headers.clone(),
    };
    in_flight.on(Event::ResponseEnd);
    in_flight.run_effects();
    in_flight.finish();
    Reply::from(Response {
        status: reply.status,
        headers,
        body,
    })
}

fn forward_response(mut in_flight: Box<InFlight>) -> Reply {
    let mut headers = std::mem::take(&mut in_flight.response_head.headers);
    ensure_date(&mut headers);
    let status = in_flight.response_head.status;
    let (body, upgrade, guard) = match in_flight.received.take() {
        Some(received) => (received.body, received.upgrade, received.guard),
        None => (Body::Empty, None, None),
    };
    if in_flight.http.needs_response_headers() {
        in_flight.response_head.headers = headers.clone();
    }

    let upgrade = upgrade.map(|(upstream, early)| {
        let idle_timeout = nonzero(in_flight.http.connection.hcm.stream_idle_timeout);
        tunnel::upgrade(upstream, early, idle_timeout)
    });

    let body = if body.is_end_stream() && upgrade.is_none() {
        // The response has no body, so request processing ends now, even if the client is still sending the request
        // body.
        in_flight.on(Event::ResponseEnd);
        in_flight.run_effects();
        in_flight.finish();
        Body::Empty
    } else {
        let upgraded = upgrade.is_some();
        in_flight.clock_is_fresh = !upgraded;
        let encoding = in_flight.exchange.grpc_web();
        let body = Body::Timed(Box::pin(TrackedBody {
            inner: body,
            running: in_flight,
            upgraded,
            _guard: guard,
        }));
        match encoding {
            Some(encoding) => grpc_web::encode_response(encoding, body),
            None => body,
        }
    };
    Reply {
        response: Response {
            status,
            headers,
            body,
        },
        upgrade,
        close: false,
    }
}

/// Proxies one HTTP request and returns a future that resolves to the response. Processing starts before the future is
/// returned, so the future does not have to store the arguments. The future must stay small, because one connection may
/// have many concurrent requests.
pub fn handle(
    http: Rc<HttpConnection>,
    head: RequestHead,
    body: Body,
    interim: InterimSender,
) -> impl Future<Output = Reply> + use<> {
    http.record_start();
    let mut head = head;
    let source = http.inbound_peer(&mut head.headers);
    let ended = body.is_end_stream();
    if !http.connection.hcm.proxy_100_continue && expects_continue(&head.headers) {
        head.headers.remove(EXPECT);
        body.send_continue();
    }

    let body = match ended {
        true => body,
        false => grpc_web::decode_request(&http.connection.hcm.filters, &head, body),
    };
    let mut effects = Vec::with_capacity(4);
    let now = http.worker.now();
    let exchange = with_context(&http, now, |context| {
        Exchange::begin(&http.connection, head, ended, context, &mut effects)
    });
    let recorder = (!ended).then(|| {
        let limit = exchange
            .body_limit()
            .and_then(|limit| usize::try_from(limit).ok());
        let limit = limit.unwrap_or(http.buffer_limit).min(MAX_RECORDED_BYTES);
        Recorder::new(body, limit)
    });

    let in_flight = Box::new(InFlight {
        deadline: http.take_deadline(),
        exchange,
        now,
        clock_is_fresh: true,
        effects,
        recorder,
        request_body: BodyProgress {
            bytes: 0,
            complete: ended,
            overflowed: false,
        },
        attempt: None,
        progress: None,
        received: None,
        response_head: ResponseHead::default(),
        interim,
        mirrors: Vec::new(),
        callout: None,
        authorizer: None,
        source,
        response_bytes: 0,
        finished: false,
        http,
    });
    drive(in_flight)
}

async fn drive(mut in_flight: Box<InFlight>) -> Reply {
    let outcome = std::future::poll_fn(|task| {
        let outcome = in_flight.poll_action(task);
        if in_flight.request_body.complete {
            in_flight.send_mirrors();
        }
        outcome
    })
    .await;
    match outcome {
        DownstreamAction::Local(reply) => local_reply(in_flight, *reply),
        DownstreamAction::Forward => forward_response(in_flight),
        DownstreamAction::Abort => {
            in_flight.finish();
            let mut reply = Reply::from(Response::new(Body::Boxed(Box::pin(AbortedBody))));
            reply
                .response
                .headers
                .insert(CONTENT_LENGTH, HeaderValue::from_static("1"));
            reply.close = true;
            reply
        }
    }
}

/// A body that fails as soon as it is polled. Sending it resets the downstream stream.
struct AbortedBody;

impl http_body::Body for AbortedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        _task: &mut Task<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Poll::Ready(Some(Err(BodyError::Cancelled)))
    }
}
