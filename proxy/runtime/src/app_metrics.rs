//! Istio's metrics merging: the sidecar scrapes the application over loopback and serves the result with its own
//! metrics, because under STRICT mTLS Prometheus cannot reach the application.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use http::header::ACCEPT;
use http::{HeaderValue, StatusCode};
use http_body::Body as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use trireme_http_codec::Body;
use trireme_http_codec::h1::client;
use trireme_metrics::{Encoder, Labels, MetricType};
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::headers::Headers;

use crate::net::{ConnectOptions, Net, System};

const TIMEOUT_HEADER: &str = "x-prometheus-scrape-timeout-seconds";
/// Prometheus' default scrape timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TIMEOUT: Duration = Duration::from_secs(120);
/// The application's share of the scrape timeout. The rest leaves time to return the proxy's metrics alone.
const TIMEOUT_SHARE: f64 = 0.9;
/// The response is buffered, so that a failure cannot leave a partial line. This is about 300,000 series.
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// Limits concurrent scrapes, because port 15020 has no authentication. Two allow for a pair of Prometheus replicas.
const MAX_CONCURRENT_SCRAPES: usize = 2;

/// The application's metrics endpoint.
#[derive(Clone)]
pub struct AppMetrics {
    port: u16,
    request: RequestHead,
    permits: Arc<Semaphore>,
}

/// A merged page. It keeps its permit until it has been sent, so that slow clients cannot accumulate pages in memory.
struct Page {
    text: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

impl AppMetrics {
    /// Parses the value of `ISTIO_PROMETHEUS_ANNOTATIONS`, and logs a warning if it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let parse = || {
            let fields: serde_json::Value = serde_json::from_str(text).ok()?;
            let field = |name: &str| fields[name].as_str().filter(|value| !value.is_empty());
            let port = field("port").unwrap_or("80").parse().ok()?;
            let path = field("path").unwrap_or("metrics").trim_start_matches('/');
            let mut request = RequestHead::get(&format!("localhost:{port}"), &format!("/{path}"))?;
            // Only the text format can be concatenated.
            request.headers.insert(
                ACCEPT,
                HeaderValue::from_static("text/plain;version=0.0.4,*/*;q=0.1"),
            );
            Some(Self {
                port,
                request,
                permits: Arc::new(Semaphore::new(MAX_CONCURRENT_SCRAPES)),
            })
        };
        let parsed = parse();
        if parsed.is_none() {
            tracing::warn!(
                value = text,
                "invalid port or path in ISTIO_PROMETHEUS_ANNOTATIONS; the application's metrics are not merged"
            );
        }
        parsed
    }

    /// Returns the proxy's metrics, `page`, followed by the application's. `headers` are those of Prometheus' request.
    pub async fn merge(&self, page: &[u8], headers: &Headers) -> Bytes {
        let seconds = headers
            .get(TIMEOUT_HEADER)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let timeout = seconds
            .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
            .unwrap_or(DEFAULT_TIMEOUT);
        let scraped = tokio::time::timeout(
            timeout.min(MAX_TIMEOUT).mul_f64(TIMEOUT_SHARE),
            self.scrape(),
        )
        .await;
        let scraped = scraped.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if let Err(error) = &scraped {
            tracing::warn!(port = self.port, %error, "failed to scrape the application's metrics");
        }
        let mut status = String::new();
        Encoder::new(&mut status)
            .family("trireme_application_up", MetricType::Gauge, "")
            .sample(&Labels::new(), u8::from(scraped.is_ok()));
        let own = [page, status.as_bytes()].concat();
        match scraped {
            Ok(mut merged) => {
                merged.text.splice(..0, own);
                Bytes::from_owner(merged)
            }
            Err(_) => own.into(),
        }
    }

    async fn scrape(&self) -> anyhow::Result<Page> {
        let permit = self.permits.clone().acquire_owned().await?;
        let options = ConnectOptions::default();
        let stream = match System
            .connect((Ipv4Addr::LOCALHOST, self.port).into(), options)
            .await
        {
            Ok(stream) => stream,
            Err(error) => System
                .connect((Ipv6Addr::LOCALHOST, self.port).into(), options)
                .await
                .map_err(|_| error)?,
        };

        let connection = Box::new(client::Connection::new(stream, None));
        let mut response = client::send(connection, &self.request, None, Body::Empty, None).await?;
        ensure!(
            response.status == StatusCode::OK,
            "status {}",
            response.status
        );

        let mut text = Vec::new();
        while let Some(frame) =
            std::future::poll_fn(|context| Pin::new(&mut response.body).poll_frame(context)).await
        {
            text.extend_from_slice(&frame?.into_data().unwrap_or_default());
            ensure!(
                text.len() <= MAX_RESPONSE_BYTES,
                "the response exceeds {MAX_RESPONSE_BYTES} bytes"
            );
        }

        Ok(Page {
            text,
            _permit: permit,
        })
    }
}
