//! Asks the global rate limit service (envoy.service.ratelimit.v3).

use std::rc::Rc;

use trireme_proxy_core::config::Callee;
use trireme_proxy_core::exchange::{RateLimitAnswer, RateLimitQuestion};
use trireme_proxy_core::format::StreamFacts;
use trireme_proxy_core::headers::Headers;
use trireme_xds::pb::envoy::config::core::v3::HeaderValue as Header;
use trireme_xds::pb::envoy::extensions::common::ratelimit::v3::{
    RateLimitDescriptor, rate_limit_descriptor::Entry,
};
use trireme_xds::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use trireme_xds::pb::envoy::service::ratelimit::v3::{RateLimitRequest, RateLimitResponse};

use crate::call;
use crate::net::Local;
use crate::worker::Worker;

const PATH: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

/// Asks. The exchange limits the time.
pub fn ask(worker: &Rc<Worker>, question: RateLimitQuestion) -> Local<'static, RateLimitAnswer> {
    let worker = worker.clone();
    Box::pin(async move {
        answered(&worker, &question)
            .await
            .unwrap_or(RateLimitAnswer::Error)
    })
}

fn message(question: &RateLimitQuestion) -> RateLimitRequest {
    let descriptors = question
        .descriptors
        .iter()
        .map(|entries| RateLimitDescriptor {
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
        domain: question.filter.domain.to_string(),
        descriptors: descriptors.collect(),
        hits_addend: 0,
    }
}

fn headers(list: &[Header]) -> Headers {
    list.iter().filter_map(call::header).collect()
}

async fn answered(worker: &Worker, question: &RateLimitQuestion) -> Option<RateLimitAnswer> {
    let callee = Callee {
        cluster: question.filter.cluster.clone(),
        timeout: question.filter.timeout,
        ..Callee::default()
    };
    let head = call::head(&callee, PATH, &StreamFacts::default()).ok()?;
    let answer: RateLimitResponse = call::grpc(worker, &callee, head, &message(question))
        .await
        .ok()?;
    let response_headers = headers(&answer.response_headers_to_add);
    Some(match Code::try_from(answer.overall_code) {
        Ok(Code::OverLimit) => RateLimitAnswer::OverLimit {
            response_headers,
            body: answer.raw_body,
        },
        Ok(Code::Ok) => RateLimitAnswer::Ok {
            request_headers: headers(&answer.request_headers_to_add),
            response_headers,
        },
        _ => RateLimitAnswer::Error,
    })
}
