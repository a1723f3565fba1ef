//! Client for the global rate limit service (`envoy.service.ratelimit.v3`).

use std::rc::Rc;

use trireme_proxy_core::config::ExternalService;
use trireme_proxy_core::exchange::{RateLimitQuery, RateLimitVerdict};
use trireme_proxy_core::format::StreamInfo;
use trireme_proxy_core::headers::Headers;
use trireme_proxy_xds::pb::envoy::config::core::v3::HeaderValue as Header;
use trireme_proxy_xds::pb::envoy::extensions::common::ratelimit::v3::{
    RateLimitDescriptor, rate_limit_descriptor::Entry,
};
use trireme_proxy_xds::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use trireme_proxy_xds::pb::envoy::service::ratelimit::v3::{RateLimitRequest, RateLimitResponse};

use crate::callout;
use crate::net::Local;
use crate::worker::Worker;

const PATH: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// Asks the global rate limit service whether a request is within its limits. This function has no timeout of its own:
/// the request state machine (`Exchange`) enforces it.
pub fn check(worker: &Rc<Worker>, query: RateLimitQuery) -> Local<'static, RateLimitVerdict> {
    let worker = worker.clone();
    Box::pin(async move {
        should_rate_limit(&worker, &query)
            .await
            .unwrap_or(RateLimitVerdict::Error)
    })
}

fn message(query: &RateLimitQuery) -> RateLimitRequest {
    let descriptors = query.descriptors.iter().map(|entries| RateLimitDescriptor {
        entries: entries
            .iter()
            .map(|entry| Entry {
                key: entry.key.to_string(),
                value: entry.value.to_string(),
            })
            .collect(),
        ..RateLimitDescriptor::default()
    });
    RateLimitRequest {
        domain: query.filter.domain.to_string(),
        descriptors: descriptors.collect(),
        hits_addend: 0,
    }
}

fn headers(list: &[Header]) -> Headers {
    list.iter().filter_map(callout::header).collect()
}

async fn should_rate_limit(worker: &Worker, query: &RateLimitQuery) -> Option<RateLimitVerdict> {
    let service = ExternalService {
        cluster: query.filter.cluster.clone(),
        timeout: query.filter.timeout,
        ..ExternalService::default()
    };
    let head = callout::head(&service, PATH, &StreamInfo::default()).ok()?;
    let response: RateLimitResponse = callout::grpc(worker, &service, head, &message(query))
        .await
        .ok()?;
    let response_headers = headers(&response.response_headers_to_add);
    Some(match Code::try_from(response.overall_code) {
        Ok(Code::OverLimit) => RateLimitVerdict::OverLimit {
            response_headers,
            body: response.raw_body,
        },
        Ok(Code::Ok) => RateLimitVerdict::Ok {
            request_headers: headers(&response.request_headers_to_add),
            response_headers,
        },
        _ => RateLimitVerdict::Error,
    })
}
