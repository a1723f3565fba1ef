//! Simulated upstreams with fault behaviours that the simulation controls. They serve HTTP/1.1 on one port and HTTP/2
//! on another.

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use trireme_check::traffic::Arrival;
use trireme_sync::lock;

use super::record::{Record, now_ms};
use super::topology::{
    HTTP1_PORT, HTTP2_PORT, MAIN, SWITCH, VERSION_HEADER, color_of, upstream_name,
};
use super::wire::Http1Connection;
use crate::sim::{Exit, TcpListener, TcpStream};

/// HTTP/2 keep-alive interval, which detects a proxy that vanished without closing its connection.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// How an upstream responds to requests.
#[derive(Clone, Copy, Debug, Default)]
pub enum Behavior {
    #[default]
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

impl Upstream {
    pub fn name(&self) -> String {
        upstream_name(self.number)
    }

    pub fn set(&self, behavior: Behavior) {
        *lock(&self.behavior) = behavior;
    }

    fn body(&self) -> String {
        format!("{} here, colored {}", self.name(), color_of(self.number))
    }

    /// Returns the status of the response and the way in which its body ends, or `None` if the connection must be
    /// closed without a response. If the upstream is stalling, this function never returns.
    async fn respond(&self, index: usize) -> Option<(u16, BodyEnd)> {
        let behavior = *lock(&self.behavior);
        let (status, end) = match behavior {
            Behavior::Healthy => (200, BodyEnd::Complete),
            Behavior::Failing(status) => (status, BodyEnd::Complete),
            Behavior::Flapping { period_ms } => match (now_ms() / period_ms).is_multiple_of(2) {
                true => (200, BodyEnd::Complete),
                false => (503, BodyEnd::Complete),
            },
            Behavior::Slow { milliseconds } => {
                tokio::time::sleep(Duration::from_millis(milliseconds)).await;
                (200, BodyEnd::Complete)
            }
            Behavior::Stalling => std::future::pending().await,
            Behavior::Closing => return None,
            Behavior::Truncating => (200, BodyEnd::Abort),
            Behavior::StallingMidBody => (200, BodyEnd::Stall),
        };
        if end != BodyEnd::Complete {
            self.record.mark_truncated(index);
        }
        Some((status, end))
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

async fn serve_http1(upstream: Upstream, stream: TcpStream) -> io::Result<()> {
    let mut connection = Http1Connection::new(stream);
    while let Some(head) = connection.head().await? {
        connection.body(&head).await?;
        let path = head.first_line.split(' ').nth(1).unwrap_or_default();
        let index = upstream.arrived(path, |name| head.get(name));
        let planned = tokio::select! {
            biased;
            planned = upstream.respond(index) => planned,
            // The proxy has abandoned the request.
            () = connection.closed() => return Ok(()),
        };
        let Some((status, end)) = planned else {
            return Ok(());
        };

        let body = upstream.body();
        let full = format!(
            "HTTP/1.1 {status} Test\r\ncontent-length: {}\r\ncontent-type: text/plain\r\n\r\n{body}",
            body.len()
        );
        if end == BodyEnd::Complete {
            connection.write(&full).await?;
            continue;
        }

        let half = full.len() - body.len() / 2;
        connection.write(&full[..half]).await?;
        if end == BodyEnd::Stall {
            connection.closed().await;
        }
        return Ok(());
    }
    Ok(())
}

async fn serve_http2(upstream: Upstream, stream: TcpStream) {
    let service = hyper::service::service_fn(|request| respond_http2(upstream.clone(), request));
    let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    // Connection errors are expected and ignored.
    let _: Result<(), hyper::Error> = served;
}

/// Handles one request. An error makes hyper reset the stream.
async fn respond_http2(
    upstream: Upstream,
    request: http::Request<Incoming>,
) -> io::Result<http::Response<impl Body<Data = Bytes, Error = io::Error>>> {
    let (head, body) = request.into_parts();
    body.collect().await.map_err(|_| ErrorKind::UnexpectedEof)?;
    let index = upstream.arrived(head.uri.path(), |name| {
        head.headers.get(name).and_then(|value| value.to_str().ok())
    });
    let planned = upstream.respond(index).await;
    let (status, end) = planned.ok_or(ErrorKind::ConnectionReset)?;

    let body = Bytes::from(upstream.body());
    let mut chunk = Some(match end {
        BodyEnd::Complete => body.clone(),
        BodyEnd::Abort | BodyEnd::Stall => body.slice(..body.len() / 2),
    });
    let frames = futures_util::stream::poll_fn(move |_| match (chunk.take(), end) {
        (Some(chunk), _) => Poll::Ready(Some(Ok(Frame::data(chunk)))),
        (None, BodyEnd::Complete) => Poll::Ready(None),
        (None, BodyEnd::Abort) => Poll::Ready(Some(Err(ErrorKind::ConnectionReset.into()))),
        // The body stalls forever, so no waker is registered. The proxy eventually resets the stream, which ends the
        // response.
        (None, BodyEnd::Stall) => Poll::Pending,
    });
    http::Response::builder()
        .status(status)
        .header("content-length", body.len())
        .header("content-type", "text/plain")
        .body(StreamBody::new(frames))
        .map_err(io::Error::other)
}
