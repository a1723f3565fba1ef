//! Two mock services for the Envoy parity tests. The ext_authz service returns the decision that the client put in the
//! request's `x-verdict` header. The OpenTelemetry collector accepts trace spans. Both services record what they
//! receive.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use prost::Message as _;
use serde_json::json;
use trireme_proxy_xds::pb::envoy::service::auth::v3::{CheckRequest, CheckResponse};
use trireme_proxy_xds::pb::opentelemetry::proto::collector::trace::v1::ExportTraceServiceRequest;
use trireme_proxy_xds::pb::opentelemetry::proto::common::v1::{KeyValue, any_value};

use super::http2::{BoxedResponse, grpc};
use super::{MAX_HANG_DURATION, Upstreams};
use crate::transcode;

pub const CHECK_PATH: &str = "/envoy.service.auth.v3.Authorization/Check";
pub const GRPC_EXPORT_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
pub const HTTP_EXPORT_PATH: &str = "/v1/traces";
/// Index of the test upstream whose mock ext_authz service allows connections. On all other upstreams, the service
/// denies them. The host must determine the decision, because a check from the network-level ext_authz filter has no
/// `x-verdict` header through which a test could choose it.
const ALLOWS_CONNECTIONS: usize = 1;

/// Handles a gRPC ext_authz `Check` call as the client's `x-verdict` header instructs. The header can contain the
/// `CheckResponse` to return, in JSON. The value `hang` means that no response is sent. The value `broken` means an
/// allow response followed by a gRPC error status.
pub async fn authorize(
    upstreams: &Upstreams,
    message: &[u8],
    host: usize,
) -> Result<BoxedResponse> {
    let attributes = CheckRequest::decode(message)?
        .attributes
        .context("the check request has no attributes")?;
    let mut request = attributes
        .request
        .and_then(|it| it.http)
        .unwrap_or_default();
    let default_verdict = if host == ALLOWS_CONNECTIONS {
        "{}"
    } else {
        r#"{"status":{"code":7}}"#
    };

    let verdict = request
        .headers
        .remove("x-verdict")
        .unwrap_or_else(|| default_verdict.to_owned());
    let observed = json!({
        "line": [request.method, request.scheme, request.host, request.path, request.protocol],
        "headers": request.headers,
        "body": [request.body, String::from_utf8_lossy(&request.raw_body)],
        "principals": [attributes.source.map(|it| it.principal), attributes.destination.map(|it| it.principal)],
    });
    upstreams.plan(
        request.headers.get("x-key").map_or("", String::as_str),
        "",
        host,
        observed,
    );
    match verdict.as_str() {
        "hang" => tokio::time::sleep(MAX_HANG_DURATION).await,
        "broken" => return grpc(&CheckResponse::default(), 13),
        _ => {}
    }

    let response = transcode::pack(
        "envoy.service.auth.v3.CheckResponse",
        &serde_json::from_str(&verdict)?,
    )?;
    grpc(&trireme_proxy_xds::unpack::<CheckResponse>(&response)?, 0)
}

fn string_attributes(attributes: Vec<KeyValue>) -> BTreeMap<String, String> {
    let pairs = attributes.into_iter().filter_map(|it| {
        let any_value::Value::StringValue(text) = it.value?.value?;
        Some((it.key, text))
    });
    pairs.collect()
}

/// Handles an OpenTelemetry trace export request. Records each span for the test, under the request key that the span's
/// `key` attribute contains.
pub fn collect(upstreams: &Upstreams, message: &[u8], host: usize) -> Result<BoxedResponse> {
    let hex = |bytes: &[u8]| format!("{:x}", bytes::Bytes::copy_from_slice(bytes));
    for group in ExportTraceServiceRequest::decode(message)?.resource_spans {
        let resource = string_attributes(group.resource.unwrap_or_default().attributes);
        for span in group.scope_spans.into_iter().flat_map(|it| it.spans) {
            let attributes = string_attributes(span.attributes);
            let observed = json!({
                "service": resource.get("service.name"), "name": span.name, "kind": span.kind, "state": span.trace_state,
                "trace": hex(&span.trace_id), "span": hex(&span.span_id), "parent": hex(&span.parent_span_id),
                "lasted": 0 < span.start_time_unix_nano && span.start_time_unix_nano < span.end_time_unix_nano,
                "status": span.status.unwrap_or_default().code, "attributes": attributes,
            });
            upstreams.plan(
                attributes
                    .get("key")
                    .context("the span has no `key` attribute")?,
                "",
                host,
                observed,
            );
        }
    }
    grpc(&(), 0)
}
