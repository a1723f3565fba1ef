//! Runs the HTTP filter chain up to the router, and implements the CORS, fault injection and rate limit filters.

use std::sync::Arc;

use http::{HeaderName, HeaderValue};
use trireme_sync::lock;

use super::connection::Context;
use super::effect::{Effect, RateLimitQuery, RateLimitVerdict};
use super::reply::LocalReply;
use super::{Exchange, Stage, Wait};
use crate::config::{FaultPolicy, HttpFilter, LimitState, LocalRateLimit, RateLimitFilter};
use crate::fault::{self, Abort};
use crate::flags::Flags;
use crate::header_change::{add_to_request, request_values};
use crate::headers::Headers;
use crate::time::Nanos;
use crate::upstream::ClusterStats;
use crate::{cors, ratelimit};

const RATE_LIMITED: HeaderName = HeaderName::from_static("x-envoy-ratelimited");

/// The gRPC status code RESOURCE_EXHAUSTED.
const RESOURCE_EXHAUSTED: u32 = 8;

/// Maximum number of per-connection local rate limits whose token buckets one client connection stores. It equals the
/// maximum number of rate limits in a filter chain.
const MAX_LIMITS_PER_CONNECTION: usize = 16;

/// The result of running a filter.
pub(super) enum FilterStatus {
    /// Continue with the next filter.
    Continue,
    /// The filter has paused the request or sent a local reply.
    Stop,
}

impl Exchange {
    /// Runs the filters starting at index `first`, and then the router.
    pub(super) fn run_filters(
        &mut self,
        first: usize,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let hcm = self.connection.hcm.clone();
        for (index, filter) in hcm.filters.iter().enumerate().skip(first) {
            let status = match filter {
                HttpFilter::Cors { name, .. }
                | HttpFilter::Fault { name, .. }
                | HttpFilter::LocalRateLimit { name, .. }
                | HttpFilter::RateLimit { name, .. }
                | HttpFilter::Rbac { name, .. }
                | HttpFilter::ShadowRbac { name, .. }
                | HttpFilter::JwtAuthn { name, .. }
                | HttpFilter::ExtAuthz { name, .. }
                    if self.is_disabled(name) =>
                {
                    continue;
                }
                HttpFilter::Cors { policy, .. } => self.cors_filter(policy.as_ref(), effects),
                HttpFilter::Fault { policy, .. } => {
                    self.fault_filter(index, policy, context, effects)
                }
                HttpFilter::LocalRateLimit { limit, .. } => {
                    self.local_rate_limit(limit, context, effects)
                }
                HttpFilter::RateLimit { filter, .. } => {
                    self.global_rate_limit(index, filter, context, effects)
                }
                HttpFilter::Rbac { rules, .. } => self.rbac_filter(rules, effects),
                HttpFilter::ShadowRbac { shadow, .. } => self.shadow_rbac_filter(shadow, effects),
                HttpFilter::JwtAuthn { rules, .. } => self.jwt_filter(rules, context, effects),
                HttpFilter::ExtAuthz { authorizer, .. } => {
                    self.ext_authz_filter(index, authorizer, effects)
                }
                HttpFilter::GrpcWeb => {
                    self.grpc_web = crate::grpc_web::translate_request(&mut self.head.headers);
                    self.grpc |= self.grpc_web.is_some();
                    FilterStatus::Continue
                }
                HttpFilter::Router(_) => break,
                HttpFilter::Other(_) => FilterStatus::Continue,
            };
            if matches!(status, FilterStatus::Stop) {
                return;
            }
        }
        self.route(context, effects);
    }

    fn is_disabled(&self, filter: &str) -> bool {
        self.matched_route
            .as_ref()
            .is_some_and(|matched| matched.disables(filter))
    }

    fn cors_filter(
        &mut self,
        filter_default: Option<&Arc<crate::config::CorsPolicy>>,
        effects: &mut Vec<Effect>,
    ) -> FilterStatus {
        // Fast path: most requests have no `origin` header.
        if !self.head.headers.contains_key(http::header::ORIGIN) {
            return FilterStatus::Continue;
        }
        let Some(matched) = self
            .matched_route
            .as_ref()
            .filter(|matched| matched.forward().is_some())
        else {
            return FilterStatus::Continue;
        };

        let mut policies = matched.cors();
        if policies.is_empty() {
            policies.extend(filter_default);
        }
        match cors::decide(&policies, &self.head, self.random_value) {
            cors::Verdict::Continue(allowed_origin) => {
                self.cors = allowed_origin;
                FilterStatus::Continue
            }
            cors::Verdict::Preflight(headers, allowed_origin) => {
                self.cors = allowed_origin;
                self.reply(
                    LocalReply::new(200, "", "cors_response")
                        .headers(headers)
                        .plain(),
                    effects,
                );
                FilterStatus::Stop
            }
        }
    }

    fn fault_policy(&self, filter_default: &Arc<FaultPolicy>) -> Arc<FaultPolicy> {
        self.matched_route
            .as_ref()
            .and_then(|matched| matched.fault())
            .unwrap_or(filter_default)
            .clone()
    }

    fn fault_filter(
        &mut self,
        index: usize,
        filter_default: &Arc<FaultPolicy>,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) -> FilterStatus {
        let policy = self.fault_policy(filter_default);
        if policy.delay.is_none() && policy.abort.is_none() {
            return FilterStatus::Continue;
        }
        let cluster = self
            .matched_route
            .as_ref()
            .and_then(|matched| matched.cluster(&self.head));
        if !fault::applies(&policy, &self.head, cluster, context.faults.count()) {
            return FilterStatus::Continue;
        }
        if let Some(delay) = fault::delay(&policy, &self.head, context.rng) {
            self.fault = Some(context.faults.begin());
            self.flags.insert(Flags::DELAY_INJECTED);
            self.stage = Stage::Filter(index, Wait::Delay(context.now.after(delay)));
            return FilterStatus::Stop;
        }
        self.abort(&policy, context, effects)
    }

    fn abort(
        &mut self,
        policy: &FaultPolicy,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) -> FilterStatus {
        let Some(abort) = fault::abort(policy, &self.head, context.rng) else {
            return FilterStatus::Continue;
        };
        let (status, grpc) = match abort {
            Abort::Http(status) => (status, None),
            // A request that is aborted with a gRPC status gets the HTTP status 200. A non-gRPC client sees only this
            // HTTP status.
            Abort::Grpc(status) => (200, Some(status)),
        };
        self.reply(
            LocalReply::new(status, "fault filter abort", "fault_filter_abort")
                .flags(Flags::FAULT_INJECTED)
                .grpc(grpc),
            effects,
        );
        FilterStatus::Stop
    }

    /// Resumes a request after the fault injection filter's delay has ended. The filter then either aborts the request
    /// or passes it to the next filter.
    pub(super) fn after_delay(
        &mut self,
        index: usize,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let hcm = self.connection.hcm.clone();
        if let Some(HttpFilter::Fault { policy, .. }) = hcm.filters.get(index) {
            let policy = self.fault_policy(policy);
            if let FilterStatus::Stop = self.abort(&policy, context, effects) {
                return;
            }
        }
        self.run_filters(index + 1, context, effects);
    }

    fn local_rate_limit(
        &mut self,
        filter_default: &Arc<LocalRateLimit>,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) -> FilterStatus {
        let limit = self
            .matched_route
            .as_ref()
            .and_then(|matched| matched.local_rate_limit())
            .unwrap_or(filter_default)
            .clone();
        if limit.bucket.is_none() && limit.descriptors.is_empty() {
            return FilterStatus::Continue;
        }
        if !limit.enabled.covers(context.rng.next_u64()) {
            return FilterStatus::Continue;
        }

        let descriptors = match &self.matched_route {
            _ if limit.descriptors.is_empty() => Vec::new(),
            matched if !limit.rate_limits.is_empty() => ratelimit::descriptors(
                &limit.rate_limits,
                limit.stage,
                &self.head,
                self.remote.ip(),
                matched
                    .as_ref()
                    .and_then(|matched| matched.cluster(&self.head))
                    .unwrap_or(""),
                context.service_cluster,
            ),
            Some(matched) => ratelimit::route_descriptors(
                matched,
                limit.stage,
                &self.head,
                self.remote.ip(),
                context.service_cluster,
            ),
            None => Vec::new(),
        };

        let allowance = if limit.per_connection {
            self.connection_limit(&limit)
                .take(&limit, &descriptors, context.now)
        } else {
            limit.state.take(&limit, &descriptors, context.now)
        };
        if limit.ratelimit_headers {
            self.rate_limit_status = allowance.status;
        }
        if allowance.allowed {
            return FilterStatus::Continue;
        }

        if !limit.enforced.covers(context.rng.next_u64()) {
            let additions = &limit.request_headers_to_add;
            let values = request_values(additions, &self.head, &self.stream_info(None));
            add_to_request(additions, &values, &mut self.head);
            return FilterStatus::Continue;
        }

        let grpc = limit
            .rate_limited_as_resource_exhausted
            .then_some(RESOURCE_EXHAUSTED);
        self.reply(
            LocalReply::new(limit.status, "local_rate_limited", "local_rate_limited")
                .late_flags(Flags::RATE_LIMITED)
                .additions(&limit.response_headers_to_add)
                .grpc(grpc),
            effects,
        );
        FilterStatus::Stop
    }

    /// Returns this connection's own token buckets for a per-connection limit.
    fn connection_limit(&self, limit: &Arc<LocalRateLimit>) -> LimitState {
        let key = Arc::as_ptr(limit) as usize;
        let mut limits = lock(&self.connection.limits);
        if let Some((_, state)) = limits.iter().find(|(of, _)| *of == key) {
            return state.clone();
        }
        if limits.len() >= MAX_LIMITS_PER_CONNECTION {
            limits.remove(0);
        }
        let state = LimitState::default();
        limits.push((key, state.clone()));
        state
    }

    fn global_rate_limit(
        &mut self,
        index: usize,
        filter: &Arc<RateLimitFilter>,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) -> FilterStatus {
        let Some(matched) = &self.matched_route else {
            return FilterStatus::Continue;
        };
        let descriptors = ratelimit::route_descriptors(
            matched,
            filter.stage,
            &self.head,
            self.remote.ip(),
            context.service_cluster,
        );
        if descriptors.is_empty() {
            return FilterStatus::Continue;
        }
        let until = context.now.after(filter.timeout);
        self.stage = Stage::Filter(index, Wait::RateLimit(until));
        effects.push(Effect::CallRateLimit(RateLimitQuery {
            filter: filter.clone(),
            descriptors,
        }));
        FilterStatus::Stop
    }

    /// Handles the response or timeout of the rate limit service.
    pub(super) fn on_rate_limit_response(
        &mut self,
        response: RateLimitVerdict,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Stage::Filter(index, Wait::RateLimit(_)) = self.stage else {
            return;
        };
        let hcm = self.connection.hcm.clone();
        let Some(HttpFilter::RateLimit { filter, .. }) = hcm.filters.get(index) else {
            return;
        };
        self.advance_time(context.now);
        self.count_rate_limit(&response, filter.failure_mode_deny, context);
        match response {
            RateLimitVerdict::Ok {
                request_headers,
                response_headers,
            } => {
                append(&mut self.head.headers, &request_headers);
                if !response_headers.is_empty() {
                    self.limit_headers = Some(Box::new(response_headers));
                }
                self.run_filters(index + 1, context, effects);
            }
            RateLimitVerdict::OverLimit {
                response_headers,
                body,
            } => {
                let mut headers = response_headers;
                if !filter.disable_x_envoy_ratelimited_header {
                    headers.insert(RATE_LIMITED, HeaderValue::from_static("true"));
                }
                let grpc = filter
                    .rate_limited_as_resource_exhausted
                    .then_some(RESOURCE_EXHAUSTED);
                self.reply(
                    LocalReply::new(filter.status, "", "request_rate_limited")
                        .flags(Flags::RATE_LIMITED)
                        .headers(headers)
                        .body(body)
                        .grpc(grpc),
                    effects,
                );
            }
            RateLimitVerdict::Error if filter.failure_mode_deny => self.reply(
                LocalReply::new(500, "", "rate_limiter_error")
                    .flags(Flags::RATE_LIMIT_SERVICE_ERROR),
                effects,
            ),
            RateLimitVerdict::Error => self.run_filters(index + 1, context, effects),
        }
    }

    /// Updates the rate limit statistics of the request's upstream cluster, as Envoy does.
    fn count_rate_limit(&self, response: &RateLimitVerdict, denies: bool, context: &Context<'_>) {
        let matched = self.matched_route.as_ref();
        let name = matched.and_then(|matched| matched.cluster(&self.head));
        let Some(cluster) = name.and_then(|name| context.live.cluster(name, context.now)) else {
            return;
        };
        let stats = &cluster.stats;
        match response {
            RateLimitVerdict::Ok { .. } => ClusterStats::inc(&stats.ratelimit_ok),
            RateLimitVerdict::OverLimit { .. } => ClusterStats::inc(&stats.ratelimit_over_limit),
            RateLimitVerdict::Error => {
                ClusterStats::inc(&stats.ratelimit_error);
                if !denies {
                    ClusterStats::inc(&stats.ratelimit_failure_mode_allowed);
                }
            }
        }
    }

    /// Returns the deadline of the filter that has paused the request, if any.
    pub(super) fn filter_deadline(&self) -> Option<Nanos> {
        match self.stage {
            Stage::Filter(_, Wait::Delay(until) | Wait::RateLimit(until)) => Some(until),
            _ => None,
        }
    }
}

fn append(headers: &mut Headers, more: &Headers) {
    for (name, value) in more {
        headers.append(name.clone(), value.clone());
    }
}
