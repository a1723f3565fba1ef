//! Trace export to collectors over OTLP (gRPC or HTTP), with the same span attributes as Istio. Requests never wait for
//! a collector: spans that the collector does not accept are dropped.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use http::header::CONTENT_TYPE;
use prost::Message as _;
use trireme_proxy_core::config::{Collector, TagSource, Tracing};
use trireme_proxy_core::exchange::Exchange;
use trireme_proxy_core::format::{Operator, StreamInfo};
use trireme_proxy_xds::pb::opentelemetry::proto::collector::trace::v1::ExportTraceServiceRequest;
use trireme_proxy_xds::pb::opentelemetry::proto::common::v1::{
    AnyValue, InstrumentationScope, KeyValue, any_value,
};
use trireme_proxy_xds::pb::opentelemetry::proto::resource::v1::Resource;
use trireme_proxy_xds::pb::opentelemetry::proto::trace::v1::span::SpanKind;
use trireme_proxy_xds::pb::opentelemetry::proto::trace::v1::status::StatusCode;
use trireme_proxy_xds::pb::opentelemetry::proto::trace::v1::{
    ResourceSpans, ScopeSpans, Span, Status,
};

use super::istio::{Labels, Peer, Reporter};
use crate::callout::{self, CallError};
use crate::worker::Worker;

const PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
/// Interval at which a batch of spans is exported. Each batch holds at most `MAX_PENDING_BYTES`, so a worker exports at
/// most about 8,000 spans per second.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum encoded size of pending spans. It is well below the 4 MiB message limit of collectors.
const MAX_PENDING_BYTES: usize = 1024 * 1024;
/// How long a terminating proxy waits for the last export.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The span exporter of one worker.
#[derive(Default)]
pub struct Exporter {
    pending: RefCell<Vec<(Arc<Collector>, Vec<Span>)>>,
    pending_bytes: Cell<usize>,
    /// True while an export task is running.
    sending: Cell<bool>,
}

impl Exporter {
    /// Queues the span of a finished request.
    pub(crate) fn add(
        &self,
        worker: &Rc<Worker>,
        tracing: &Tracing,
        exchange: &Exchange,
        info: &StreamInfo<'_>,
        labels: &Labels,
    ) {
        if self.pending_bytes.get() >= MAX_PENDING_BYTES {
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
        self.pending_bytes
            .set(self.pending_bytes.get() + span.encoded_len());

        let mut pending = self.pending.borrow_mut();
        match pending.iter_mut().find(|(known, _)| known == collector) {
            Some((_, spans)) => spans.push(span),
            None => pending.push((collector.clone(), vec![span])),
        }

        if !self.sending.replace(true) {
            let worker = worker.clone();
            tokio::task::spawn_local(async move {
                while worker.spans.pending_bytes.get() > 0 {
                    tokio::time::sleep(BATCH_INTERVAL).await;
                    worker.spans.send(&worker).await;
                }
                worker.spans.sending.set(false);
            });
        }
    }

    /// Exports the remaining spans at shutdown.
    pub(crate) async fn finish(&self, worker: &Worker) {
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.send(worker)).await;
    }

    async fn send(&self, worker: &Worker) {
        self.pending_bytes.set(0);
        for (collector, spans) in self.pending.take() {
            if let Err(error) = export(worker, &collector, spans).await
                && worker.may_log("collector")
            {
                tracing::warn!(cluster = %collector.service.cluster, %error, "failed to export spans to the collector");
            }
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

fn attribute(key: &str, value: &str) -> KeyValue {
    let value = Some(any_value::Value::StringValue(value.to_owned()));
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value }),
    }
}

fn span(
    local_peer: &Peer,
    tracing: &Tracing,
    exchange: &Exchange,
    info: &StreamInfo<'_>,
    labels: &Labels,
) -> Option<Span> {
    let ids = exchange.span()?;
    let head = exchange.head();
    let (kind, default_name) = match labels.reporter {
        Reporter::Source => (SpanKind::Client, format!("egress {}", head.authority())),
        Reporter::Destination => (SpanKind::Server, "ingress".to_owned()),
    };
    let operation = exchange
        .matched_route()
        .and_then(|it| it.route().operation.as_deref());
    let duration_nanos = u64::try_from(info.duration.unwrap_or_default().as_nanos()).ok()?;
    let failed = !(100..500).contains(&labels.code);
    let mut attributes = attributes(local_peer, tracing, exchange, info);
    attributes.extend(
        labels
            .grpc_status
            .map(|it| attribute("grpc.status_code", &it.to_string())),
    );
    attributes.extend(failed.then(|| attribute("error", "true")));
    Some(Span {
        trace_id: ids.trace.to_be_bytes().to_vec(),
        span_id: ids.span.to_be_bytes().to_vec(),
        parent_span_id: ids
            .parent
            .map(|it| it.to_be_bytes().to_vec())
            .unwrap_or_default(),
        trace_state: head.first("tracestate").unwrap_or_default().to_owned(),
        name: operation.map_or(default_name, str::to_owned),
        kind: kind.into(),
        start_time_unix_nano: info.start_unix_nanos,
        end_time_unix_nano: info.start_unix_nanos.saturating_add(duration_nanos),
        attributes,
        status: failed.then(|| Status {
            message: exchange.details().to_owned(),
            code: StatusCode::Error.into(),
        }),
    })
}

fn attributes(
    local_peer: &Peer,
    tracing: &Tracing,
    exchange: &Exchange,
    info: &StreamInfo<'_>,
) -> Vec<KeyValue> {
    let mut all: Vec<KeyValue> = Vec::new();
    let mut set = |key: &str, value: &str| {
        if !value.is_empty() {
            all.retain(|it| it.key != key);
            all.push(attribute(key, value));
        }
    };
    let head = exchange.head();
    let path = head
        .first("x-envoy-original-path")
        .unwrap_or(head.path.as_str());
    let path = &path[..path.floor_char_boundary(tracing.max_path_bytes)];
    set("component", "proxy");
    set(
        "http.url",
        &format!("{}://{}{path}", head.scheme(), head.authority()),
    );
    set("http.method", head.method.as_str());
    set("user_agent", head.first("user-agent").unwrap_or("-"));
    set(
        "guid:x-request-id",
        head.first("x-request-id").unwrap_or_default(),
    );
    set("istio.namespace", &local_peer.namespace);
    set("istio.canonical_service", &local_peer.canonical_service);
    set("istio.canonical_revision", &local_peer.canonical_revision);
    for (key, operator) in [
        ("http.protocol", Operator::Protocol),
        ("http.status_code", Operator::ResponseCode),
        ("peer.address", Operator::DownstreamDirectRemoteIp),
        ("request_size", Operator::BytesReceived),
        ("response_size", Operator::BytesSent),
        ("response_flags", Operator::ResponseFlags),
        ("upstream_cluster", Operator::UpstreamCluster),
    ] {
        let mut value = String::new();
        operator.write(info, &mut value);
        set(key, &value);
    }

    for tag in &tracing.tags {
        let value = match &tag.source {
            TagSource::Format(format) => format.render(info),
            TagSource::Environment(name) => std::env::var(&**name).unwrap_or_default(),
        };
        set(
            &tag.name,
            if value.is_empty() {
                &tag.default
            } else {
                &value
            },
        );
    }
    all
}
