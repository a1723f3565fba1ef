//! OTLP trace spans with the same attributes as Istio's, and the queue in which they wait for export.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use prost::Message as _;
use trireme_proxy_core::config::{Collector, TagSource, Tracing};
use trireme_proxy_core::exchange::Exchange;
use trireme_proxy_core::format::{Operator, StreamInfo};
use trireme_proxy_xds::pb::opentelemetry::proto::common::v1::{AnyValue, KeyValue, any_value};
use trireme_proxy_xds::pb::opentelemetry::proto::trace::v1::span::SpanKind;
use trireme_proxy_xds::pb::opentelemetry::proto::trace::v1::status::StatusCode;
use trireme_proxy_xds::pb::opentelemetry::proto::trace::v1::{Span, Status};

use super::istio::{Labels, Peer, Reporter};

/// Maximum encoded size of pending spans. It is well below the 4 MiB message limit of collectors.
const MAX_PENDING_BYTES: usize = 1024 * 1024;

/// The spans of one worker that have not been exported yet.
#[derive(Default)]
pub struct SpanQueue {
    pending: RefCell<Vec<(Arc<Collector>, Vec<Span>)>>,
    pending_bytes: Cell<usize>,
    /// True while an export task is running.
    pub(crate) exporting: Cell<bool>,
}

impl SpanQueue {
    /// Returns true if no span is waiting.
    pub(crate) fn is_empty(&self) -> bool {
        self.pending_bytes.get() == 0
    }

    /// Returns true if further spans must be dropped.
    pub(crate) fn is_full(&self) -> bool {
        self.pending_bytes.get() >= MAX_PENDING_BYTES
    }

    /// Queues a span for a collector.
    pub(crate) fn push(&self, collector: &Arc<Collector>, span: Span) {
        self.pending_bytes
            .set(self.pending_bytes.get() + span.encoded_len());

        let mut pending = self.pending.borrow_mut();
        match pending.iter_mut().find(|(known, _)| known == collector) {
            Some((_, spans)) => spans.push(span),
            None => pending.push((collector.clone(), vec![span])),
        }
    }

    /// Removes and returns all spans, grouped by collector.
    pub(crate) fn take(&self) -> Vec<(Arc<Collector>, Vec<Span>)> {
        self.pending_bytes.set(0);
        self.pending.take()
    }
}

/// Creates an OTLP attribute with a string value.
pub(crate) fn attribute(key: &str, value: &str) -> KeyValue {
    let value = Some(any_value::Value::StringValue(value.to_owned()));
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value }),
    }
}

/// Builds the span of a finished request. Returns `None` if the request is not traced.
pub(crate) fn span(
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
        .and_then(|matched| matched.route().operation.as_deref());
    let duration_nanos = u64::try_from(info.duration.unwrap_or_default().as_nanos()).ok()?;
    let failed = !(100..500).contains(&labels.code);
    let mut attributes = attributes(local_peer, tracing, exchange, info);
    attributes.extend(
        labels
            .grpc_status
            .map(|status| attribute("grpc.status_code", &status.to_string())),
    );
    attributes.extend(failed.then(|| attribute("error", "true")));
    Some(Span {
        trace_id: ids.trace.to_be_bytes().to_vec(),
        span_id: ids.span.to_be_bytes().to_vec(),
        parent_span_id: ids
            .parent
            .map(|parent| parent.to_be_bytes().to_vec())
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
            all.retain(|existing| existing.key != key);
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
