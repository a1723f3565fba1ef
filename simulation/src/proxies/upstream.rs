//! Simulated upstreams with fault behaviours that the simulation controls. They serve HTTP/1.1 on one port and HTTP/2
//! on another.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::AsyncWriteExt;
use trireme_check::traffic::Arrival;

use super::record::{Record, now_ms};
use super::topology::{
    HTTP1_PORT, HTTP2_PORT, MAIN, SWITCH, VERSION_HEADER, color_of, upstream_name,
};
use super::wire::Reader;
use crate::sim::{Exit, TcpListener, TcpStream};

/// HTTP/2 keep-alive interval, which detects a proxy that vanished without closing its connection.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// How an upstream responds to requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    Healthy,
    /// Responds with this status.
    Failing(u16),
    /// Never responds.
    Stalling,
    Slow {
        milliseconds: u64,
    },
    /// Alternates between healthy and failing.
    Flapping {
        period_ms: u64,
    },
    /// Closes the connection, or resets the stream, instead of responding.
    Closing,
    /// Sends half of the response and then closes the connection.
    Truncating,
    /// Sends half of the response and then stalls.
    StallingMidBody,
}

#[derive(Clone)]
pub struct Upstream {
    pub number: usize,
    pub behavior: Arc<Mutex<Behavior>>,
    pub record: Record,
}

/// What a simulated upstream does after it has sent all or part of a response body: finish normally, abort or stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyEnd {
    Complete,
    Abort,
    Stall,
}

/// The response that an upstream sends.
struct PlannedResponse {
    status: u16,
    body: String,
    end: BodyEnd,
}

impl Upstream {
    pub fn name(&self) -> String {
        upstream_name(self.number)
    }

    pub fn set(&self, behavior: Behavior) {
        *self.behavior.lock().unwrap_or_else(|p| p.into_inner()) = behavior;
    }

    fn behavior(&self) -> Behavior {
        let behavior = *self.behavior.lock().unwrap_or_else(|p| p.into_inner());
        match behavior {
            Behavior::Flapping { period_ms } => match (now_ms() / period_ms).is_multiple_of(2) {
                true => Behavior::Healthy,
                false => Behavior::Failing(503),
            },
            other => other,
        }
    }

    /// Returns the response for the upstream's current behaviour, or `None` if the connection must be closed without a
    /// response. If the upstream is stalling, this function never returns.
    async fn respond(&self, index: usize) -> Option<PlannedResponse> {
        let color = color_of(self.number);
        let complete_response = |status| {
            let body = format!("{} here, colored {color}", self.name());
            PlannedResponse {
                status,
                body,
                end: BodyEnd::Complete,
            }
        };
        let half = |end| {
            self.record.mark_truncated(index);
            Some(PlannedResponse {
                end,
                ..complete_response(200)
            })
        };
        match self.behavior() {
            Behavior::Healthy | Behavior::Flapping { .. } => Some(complete_response(200)),
            Behavior::Failing(status) => Some(complete_response(status)),
            Behavior::Slow { milliseconds } => {
                tokio::time::sleep(Duration::from_millis(milliseconds)).await;
                Some(complete_response(200))
            }
            Behavior::Stalling => std::future::pending().await,
            Behavior::Closing => None,
            Behavior::Truncating => half(BodyEnd::Abort),
            Behavior::StallingMidBody => half(BodyEnd::Stall),
        }
    }

    /// Records a request that has arrived completely, and returns its index in the record.
    fn arrived<'a>(&self, path: &str, header: impl Fn(&str) -> Option<&'a str>) -> usize {
        let main = path.starts_with("/main/");
        let number = |name: &str| header(name)?.parse().ok();
        let proxy = number("x-proxy").unwrap_or_default();
        self.record.arrived(Arrival {
            at_ms: now_ms(),
            proxy,
            cluster: if main { MAIN } else { color_of(self.number) }.to_owned(),
            route: if main { MAIN } else { SWITCH }.to_owned(),
            request: number("x-request-number").unwrap_or_default(),
            attempt: number("x-envoy-attempt-count").unwrap_or(1) as u32,
            host: self.name(),
            truncated: false,
            transit_ms: self.record.transit_ms(proxy, self.number),
            configuration: number(VERSION_HEADER),
        })
    }
}

pub async fn run(upstream: Upstream) -> Exit {
    let http1_listener = TcpListener::bind(HTTP1_PORT)?;
    let http2_listener = TcpListener::bind(HTTP2_PORT)?;
    loop {
        let upstream = upstream.clone();
        tokio::select! {
            biased;
            accepted = http1_listener.accept() => {
                let (stream, _) = accepted?;
                tokio::task::spawn_local(async move { serve_http1(upstream, stream).await.ok() });
            }
            accepted = http2_listener.accept() => {
                let (stream, _) = accepted?;
                tokio::task::spawn_local(serve_http2(upstream, stream));
            }
        }
    }
}

async fn serve_http1(upstream: Upstream, stream: TcpStream) -> std::io::Result<()> {
    let mut reader = Reader::new(stream);
    while let Some(head) = reader.head().await? {
        reader.body(&head).await?;
        let path = head.first_line.split(' ').nth(1).unwrap_or_default();
        let index = upstream.arrived(path, |name| head.get(name));
        let planned = tokio::select! {
            biased;
            planned = upstream.respond(index) => planned,
            // The proxy has abandoned the request.
            () = reader.closed() => return Ok(()),
        };
        let Some(PlannedResponse { status, body, end }) = planned else {
            return Ok(());
        };

        let full = format!(
            "HTTP/1.1 {status} Test\r\ncontent-length: {}\r\ncontent-type: text/plain\r\n\r\n{body}",
            body.len()
        );
        if end == BodyEnd::Complete {
            reader.stream.write_all(full.as_bytes()).await?;
            continue;
        }

        let half = full.len() - body.len() / 2;
        reader.stream.write_all(&full.as_bytes()[..half]).await?;
        if end == BodyEnd::Stall {
            reader.closed().await;
        }
        return Ok(());
    }
    Ok(())
}

/// A response body made of chunks, followed by a normal end, an error or a stall.
struct ChunkedBody {
    chunks: VecDeque<Bytes>,
    end: BodyEnd,
}

#[derive(Debug, thiserror::Error)]
enum ResponseError {
    #[error("closed without a response")]
    NoResponse,
    #[error("truncated response")]
    Truncated,
    #[error("truncated request")]
    Request,
    #[error("{0}")]
    Head(#[from] http::Error),
}

impl Body for ChunkedBody {
    type Data = Bytes;
    type Error = ResponseError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ResponseError>>> {
        match (self.chunks.pop_front(), self.end) {
            (Some(chunk), _) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
            (None, BodyEnd::Complete) => Poll::Ready(None),
            (None, BodyEnd::Abort) => Poll::Ready(Some(Err(ResponseError::Truncated))),
            // The body stalls forever, so no waker is registered. The proxy eventually resets the stream, which ends
            // the response.
            (None, BodyEnd::Stall) => Poll::Pending,
        }
    }
}

async fn serve_http2(upstream: Upstream, stream: TcpStream) {
    let service = hyper::service::service_fn(move |request| {
        let upstream = upstream.clone();
        async move { respond_http2(upstream, request).await }
    });
    let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    // Connection errors are expected and ignored.
    let _: Result<(), hyper::Error> = served;
}

async fn respond_http2(
    upstream: Upstream,
    request: http::Request<Incoming>,
) -> Result<http::Response<ChunkedBody>, ResponseError> {
    let (head, body) = request.into_parts();
    body.collect().await.map_err(|_| ResponseError::Request)?;
    let index = upstream.arrived(head.uri.path(), |name| {
        head.headers.get(name).and_then(|value| value.to_str().ok())
    });
    let planned = upstream
        .respond(index)
        .await
        .ok_or(ResponseError::NoResponse)?;
    let body = Bytes::from(planned.body);
    let sent = match planned.end {
        BodyEnd::Complete => body.clone(),
        BodyEnd::Abort | BodyEnd::Stall => body.slice(..body.len() / 2),
    };
    let response = http::Response::builder()
        .status(planned.status)
        .header("content-length", body.len())
        .header("content-type", "text/plain");
    Ok(response.body(ChunkedBody {
        chunks: VecDeque::from([sent]),
        end: planned.end,
    })?)
}
