//! Trace export to collectors over OTLP (gRPC or HTTP). Requests never wait for a collector: spans that the collector
//! does not accept are dropped.

use std::rc::Rc;
use std::time::Duration;

use http::HeaderValue;
use http::header::CONTENT_TYPE;
use prost::Message as _;
use trireme_proxy_core::config::{Collector, Tracing};
use trireme_proxy_core::exchange::Exchange;
use trireme_proxy_core::format::StreamInfo;
use trireme_proxy_xds::pb::opentelemetry::proto::collector::trace::v1::ExportTraceServiceRequest;
use trireme_proxy_xds::pb::opentelemetry::proto::common::v1::InstrumentationScope;
use trireme_proxy_xds::pb::opentelemetry::proto::resource::v1::Resource;
use trireme_proxy_xds::pb::opentelemetry::proto::trace::v1::{ResourceSpans, ScopeSpans, Span};

use crate::callout::{self, CallError};
use crate::telemetry::istio::Labels;
use crate::telemetry::spans::{attribute, span};
use crate::worker::Worker;

const PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
/// Interval at which a batch of spans is exported. Each batch holds at most one full span queue, so a worker exports
/// at most about 8,000 spans per second.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);
/// How long a terminating proxy waits for the last export.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Queues the span of a finished request, and starts the worker's export task if it is not running.
pub fn enqueue(
    worker: &Rc<Worker>,
    tracing: &Tracing,
    exchange: &Exchange,
    info: &StreamInfo<'_>,
    labels: &Labels,
) {
    if worker.spans.is_full() {
        if worker.may_log("spans") {
            tracing::warn!(
                "dropping spans because they are produced faster than they are exported; lower the sampling rate"
            );
        }
        return;
    }

    let span = span(&worker.shared.peer, tracing, exchange, info, labels);
    let Some((collector, span)) = tracing.collector.as_ref().zip(span) else {
        return;
    };
    worker.spans.push(collector, span);

    if !worker.spans.exporting.replace(true) {
        let worker = worker.clone();
        tokio::task::spawn_local(async move {
            while !worker.spans.is_empty() {
                tokio::time::sleep(BATCH_INTERVAL).await;
                export_queued(&worker).await;
            }
            worker.spans.exporting.set(false);
        });
    }
}

/// Exports the remaining spans at shutdown.
pub async fn finish(worker: &Worker) {
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, export_queued(worker)).await;
}

async fn export_queued(worker: &Worker) {
    for (collector, spans) in worker.spans.take() {
        if let Err(error) = export(worker, &collector, spans).await
            && worker.may_log("collector")
        {
            tracing::warn!(cluster = %collector.service.cluster, %error, "failed to export spans to the collector");
        }
    }
}

async fn export(worker: &Worker, collector: &Collector, spans: Vec<Span>) -> Result<(), CallError> {
    let service = collector
        .service_name
        .as_deref()
        .unwrap_or(&worker.shared.service_cluster);
    let scope = InstrumentationScope {
        name: "trireme-proxy".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let message = ExportTraceServiceRequest {
        resource_spans: vec![ResourceSpans {
            resource: Some(Resource {
                attributes: vec![attribute("service.name", service)],
            }),
            scope_spans: vec![ScopeSpans {
                scope: Some(scope),
                spans,
            }],
        }],
    };

    let callee = &collector.service;
    let path = collector.http_path.as_deref();
    let mut head = callout::head(callee, path.unwrap_or(PATH), &StreamInfo::default())?;
    if path.is_none() {
        return callout::grpc(worker, callee, head, &message).await;
    }

    head.headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/x-protobuf"),
    );
    let status = callout::http(worker, callee, head, message.encode_to_vec().into())
        .await?
        .head
        .status;
    status
        .is_success()
        .then_some(())
        .ok_or(CallError::Status(status))
}
