//! Handling of upstream responses.

use std::borrow::Cow;

use http::header::{CONTENT_LENGTH, CONTENT_TYPE, SET_COOKIE};
use http::{HeaderName, HeaderValue};

use super::connection::Context;
use super::effect::{Effect, ResponseHead};
use super::reply::ATTEMPT_COUNT;
use super::{Exchange, Stage, hop};
use crate::header_change::change_response;
use crate::headers;
use crate::outlier_detection::Outcome;
use crate::retry_backoff::{Limits, grpc_status, grpc_to_http};
use crate::upstream::ClusterStats;

const SERVICE_TIME: HeaderName = HeaderName::from_static("x-envoy-upstream-service-time");

impl Exchange {
    /// Handles the upstream response head: forwards it or schedules a retry.
    pub(super) fn on_response_head(
        &mut self,
        head: &mut ResponseHead,
        end: bool,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if self.stage != Stage::Waiting {
            return;
        }
        let status = head.status.as_u16();
        let grpc = self.grpc.then(|| grpc_status(&head.headers)).flatten();
        let Some(forwarding) = &mut self.forwarding else {
            return;
        };

        let Some(host) = forwarding
            .current
            .as_ref()
            .map(|current| current.host.clone())
        else {
            return;
        };
        let outcome = match forwarding.cluster.config.error_statuses.as_slice() {
            [] => grpc.map_or(status, grpc_to_http),
            errors if errors.contains(&status) => 500,
            _ => 200,
        };
        let change =
            forwarding
                .cluster
                .report(&host, Outcome::Status(outcome), context.now, context.rng);
        effects.extend(change.map(Effect::Ejected));
        if let Some(retries) = &mut forwarding.retries {
            let limits = Limits {
                breaker: &forwarding.cluster.breaker,
                stats: &forwarding.cluster.stats,
                priority: forwarding.priority,
            };
            let decision = retries.on_head(
                status,
                &head.headers,
                context.unix_nanos,
                limits,
                context.rng,
            );
            if self.apply_retry_decision(decision, context.now) {
                ClusterStats::inc(&host.totals.errors);
                self.cancel(effects);
                return;
            }
        }

        self.forward_head(head, grpc, context);
        let failed = status >= 500;
        ClusterStats::inc(if failed {
            &host.totals.errors
        } else {
            &host.totals.successes
        });
        effects.push(Effect::Forward);
        if end {
            self.response_end(context, effects);
        }
    }

    /// Applies the proxy's changes to the upstream response's headers before they are forwarded to the client, and
    /// records the response status.
    fn forward_head(
        &mut self,
        head: &mut ResponseHead,
        grpc: Option<u64>,
        context: &mut Context<'_>,
    ) {
        let status = head.status.as_u16();
        self.status = Some(status);
        self.grpc_status = grpc;
        self.details = Cow::Borrowed("via_upstream");
        self.response_started_at = Some(context.now);
        self.stage = Stage::Streaming;
        if let Some(forwarding) = &mut self.forwarding {
            // Nothing can be retried from here on, so release the retry state and its circuit breaker permit.
            forwarding.retries = None;
            forwarding.buffers_body = false;
            forwarding.cluster.stats.record_response(status);
            for cookie in forwarding.set_cookies.drain(..) {
                head.headers.append(SET_COOKIE, cookie);
            }
            if let Some(current) = &mut forwarding.current {
                current.per_try_deadline = None;
            }
        }

        if let Some(ended) = self.request_ended
            && !self.connection.hcm.router().suppress_envoy_headers
        {
            let millis = u64::try_from(context.now.since(ended).as_millis()).unwrap_or(u64::MAX);
            head.headers.insert(SERVICE_TIME, headers::number(millis));
        }

        if let Some(matched) = &self.matched_route {
            for changes in matched.header_changes() {
                change_response(changes, &mut head.headers, || self.stream_info(None));
            }
            if matched.virtual_host().include_attempt_count_in_response {
                head.headers
                    .insert(ATTEMPT_COUNT, HeaderValue::from(self.attempts()));
            }
        }

        // A response that is not gRPC, such as an error page, passes unchanged.
        self.grpc_web = self.grpc_web.filter(|_| {
            head.headers
                .get(CONTENT_TYPE)
                .is_some_and(|content_type| crate::head::is_grpc_type(content_type.as_bytes()))
        });
        if let Some(encoding) = self.grpc_web {
            head.headers.insert(CONTENT_TYPE, encoding.content_type());
            head.headers.remove(CONTENT_LENGTH);
        }
        self.add_filter_headers(&mut head.headers);
        hop::mutate_response_headers(&self.connection, &self.head, &mut head.headers);
    }

    /// Handles the end of the upstream response.
    pub(super) fn response_end(&mut self, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        if self.stage != Stage::Streaming {
            return;
        }
        self.advance_time(context.now);
        if self.request_ended.is_none() {
            // The upstream has finished responding, so it does not need the rest of the request.
            self.cancel(effects);
        }
        self.finish(context.now);
    }
}
