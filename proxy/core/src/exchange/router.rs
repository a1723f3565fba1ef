//! The router, which is the last HTTP filter. Depending on the matched route, it either responds directly or forwards
//! the request. To forward, it selects an upstream cluster and host, and retries failed attempts according to the retry
//! policy.

use std::sync::Arc;

use http::{HeaderName, HeaderValue};

use super::connection::Context;
use super::effect::{Attempt, Effect, MirrorRequest};
use super::hop::INTERNAL;
use super::reply::{ATTEMPT_COUNT, LocalReply, OVERLOADED};
use super::{ActiveAttempt, Exchange, Forwarding, Stage};
use crate::balance::LbContext;
use crate::config::{HostRewrite, RetryPolicy, RouteAction};
use crate::flags::Flags;
use crate::format::StreamInfo;
use crate::head::RequestHead;
use crate::header_change::{add_to_request, request_values};
use crate::outlier_detection::Outcome;
use crate::retry_backoff::{Decision, Limits, ResetReason, RetryState};
use crate::route::MatchedRoute;
use crate::time::Nanos;
use crate::timeouts::Timeouts;
use crate::upstream::{ClusterStats, Lease};
use crate::{hash, rewrite};

const DROP_OVERLOAD: HeaderName = HeaderName::from_static("x-envoy-drop-overload");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

impl Exchange {
    /// Performs the action of the matched route.
    pub(super) fn route(&mut self, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        self.advance_time(context.now);
        let envoy_headers = !self.connection.hcm.router().suppress_envoy_headers;
        let Some(matched) = self.matched_route.clone() else {
            if self.needs_tls {
                let location = rewrite::https_location(&self.head);
                self.reply(
                    LocalReply::new(301, "", "direct_response").location(location),
                    effects,
                );
            } else {
                self.reply(
                    LocalReply::new(404, "", "route_not_found").flags(Flags::NO_ROUTE_FOUND),
                    effects,
                );
            }
            return;
        };
        match &matched.route().action {
            RouteAction::Direct(direct) => self.reply(LocalReply::direct(direct), effects),
            RouteAction::Redirect(redirect) => {
                let location =
                    rewrite::redirect(redirect, matched.route(), &mut self.head, envoy_headers);
                self.reply(
                    LocalReply::new(redirect.status.as_u16(), "", "direct_response")
                        .location(location),
                    effects,
                );
            }
            // Envoy treats a non-forwarding action as a route to a cluster with an empty name.
            RouteAction::NonForwarding => self.reply(
                LocalReply::new(503, "", "cluster_not_found").flags(Flags::NO_CLUSTER_FOUND),
                effects,
            ),
            RouteAction::Forward(_) => self.forward(&matched, envoy_headers, context, effects),
        }
    }

    fn forward(
        &mut self,
        matched: &MatchedRoute,
        envoy_headers: bool,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(forward) = matched.forward() else {
            return;
        };
        let name: Arc<str> = Arc::from(matched.cluster(&self.head).unwrap_or(""));
        let Some(cluster) = context.live.cluster(&name, context.now).cloned() else {
            self.reply(
                LocalReply::new(forward.cluster_not_found_status, "", "cluster_not_found")
                    .flags(Flags::NO_CLUSTER_FOUND),
                effects,
            );
            return;
        };

        let mut set_cookies = Vec::new();
        let request_hash = hash::route_hash(
            matched,
            &self.head,
            self.remote,
            self.connection.local,
            &mut set_cookies,
        );
        self.forwarding = Some(Box::new(Forwarding {
            priority: forward.priority,
            labels: matched.labels(),
            hash: request_hash,
            timeouts: Timeouts::default(),
            retries: None,
            attempts: 0,
            current: None,
            last_host: None,
            route_deadline: None,
            set_cookies,
            buffers_body: false,
            cluster,
            name,
        }));
        if self.maybe_drop_overload(context, effects) {
            return;
        }

        let Some(host) = self.choose(context) else {
            self.no_healthy_upstream(effects);
            return;
        };
        let policy = matched.retry_policy();
        self.prepare(matched, &host, policy, envoy_headers);
        self.mirror(matched, context, effects);
        self.attempt(matched, host, context, effects);
    }

    /// Drops this request with the probability that the control plane set in the cluster's `drop_overloads`, to shed
    /// load. Returns true if the request was dropped.
    fn maybe_drop_overload(
        &mut self,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(cluster) = self.cluster().cloned() else {
            return false;
        };
        let drops = cluster.endpoints().is_some_and(|endpoints| {
            endpoints
                .drop_overloads
                .iter()
                .any(|(_, share)| share.covers(context.rng.next_u64()))
        });
        if drops {
            ClusterStats::inc(&cluster.stats.upstream_rq_drop_overload);
            self.reply(
                LocalReply::new(503, "drop overload", "drop_overload")
                    .flags(Flags::DROP_OVERLOAD)
                    .header(DROP_OVERLOAD, "true")
                    .attempt(),
                effects,
            );
        }
        drops
    }

    fn no_healthy_upstream(&mut self, effects: &mut Vec<Effect>) {
        if let Some(forwarding) = &mut self.forwarding {
            forwarding.attempts = forwarding.attempts.max(1);
            forwarding.cluster.stats.record_response(503);
        }
        self.reply(
            LocalReply::new(503, "no healthy upstream", "no_healthy_upstream")
                .flags(Flags::NO_HEALTHY_UPSTREAM)
                .attempt(),
            effects,
        );
    }

    /// Sets up the headers, timeouts and retry state of the upstream request.
    fn prepare(
        &mut self,
        matched: &MatchedRoute,
        host: &crate::upstream::Host,
        policy: Option<&Arc<RetryPolicy>>,
        envoy_headers: bool,
    ) {
        let Some(forward) = matched.forward() else {
            return;
        };
        let Some(mut forwarding) = self.forwarding.take() else {
            return;
        };
        let respect = self.connection.hcm.router().respect_expected_rq_timeout;
        forwarding.timeouts = Timeouts::of(
            forward,
            policy.map(|policy| &**policy),
            forwarding.cluster.config.http.max_stream_duration,
            respect,
            &mut self.head,
            self.grpc,
            self.has_control_headers,
        );
        forwarding.timeouts.set_upstream_headers(
            forward,
            std::time::Duration::ZERO,
            envoy_headers,
            self.grpc,
            &mut self.head.headers,
        );
        if matched.virtual_host().include_request_attempt_count {
            self.head
                .headers
                .insert(ATTEMPT_COUNT, HeaderValue::from_static("1"));
        }

        let mut has_control_headers = self.has_control_headers;
        for changes in matched.header_changes() {
            for name in &changes.request_remove {
                self.head.headers.remove(name);
            }
            if changes.request_add.is_empty() {
                continue;
            }

            // The configured header additions may include `x-envoy-*` headers that control retries, so assume that the
            // request now has such headers.
            has_control_headers = true;
            let info = StreamInfo {
                upstream_cluster: Some(&forwarding.name),
                upstream_host: Some(host.address),
                ..self.stream_info(None)
            };
            let values = request_values(&changes.request_add, &self.head, &info);
            add_to_request(&changes.request_add, &values, &mut self.head);
        }

        rewrite::rewrite_authority(matched, &mut self.head, envoy_headers);
        rewrite::rewrite_path(forward, matched.route(), &mut self.head, envoy_headers);
        forwarding.retries = RetryState::of(policy, &mut self.head, has_control_headers);
        forwarding.buffers_body = forwarding
            .retries
            .as_ref()
            .is_some_and(|retries| retries.can_retry())
            && self.upgrade.is_none();
        self.forwarding = Some(forwarding);
    }

    /// Sends a copy of the request to a host of each mirror cluster.
    fn mirror(
        &mut self,
        matched: &MatchedRoute,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        if self.head.method == http::Method::CONNECT || self.upgrade.is_some() {
            return;
        }
        for mirror in matched.mirrors() {
            if !mirror.share.covers(self.random_value) {
                continue;
            }
            let name = match &mirror.cluster_header {
                Some(header) if mirror.cluster.is_empty() => {
                    match self
                        .head
                        .headers
                        .get(header)
                        .and_then(|value| value.to_str().ok())
                    {
                        Some(name) if !name.is_empty() => name,
                        _ => continue,
                    }
                }
                _ => &mirror.cluster,
            };

            let Some(cluster) = context.live.cluster(name, context.now).cloned() else {
                continue;
            };
            let Some(host) = cluster.choose(&LbContext::default(), context.now, context.rng) else {
                continue;
            };
            let mut head = self.head.clone();
            if !mirror.disable_shadow_host_suffix {
                shadow_authority(&mut head);
            }

            head.headers
                .insert(INTERNAL, HeaderValue::from_static("true"));
            if let Ok(host_address) =
                HeaderValue::from_str(&self.connection.host_address().to_string())
            {
                head.headers.append(FORWARDED_FOR, host_address);
            }

            let timeout = self
                .forwarding
                .as_ref()
                .and_then(|forwarding| forwarding.timeouts.global);
            if let Some(forwarding) = &mut self.forwarding {
                // A mirror also needs the request body, so buffer the body if it is still arriving.
                forwarding.buffers_body |= self.request_ended.is_none();
            }

            effects.push(Effect::Mirror(MirrorRequest {
                cluster,
                host,
                head,
                timeout,
            }));
        }
    }

    fn choose(&self, context: &mut Context<'_>) -> Option<Arc<crate::upstream::Host>> {
        let forwarding = self.forwarding.as_ref()?;
        let lb_context = LbContext {
            hash: forwarding.hash,
            labels: &forwarding.labels,
            destination: self.connection.original_destination,
            ..LbContext::default()
        };
        let Some(retries) = forwarding
            .retries
            .as_ref()
            .filter(|_| forwarding.attempts > 0)
        else {
            return forwarding
                .cluster
                .choose(&lb_context, context.now, context.rng);
        };
        let policy = retries.policy();
        let lb_context = LbContext {
            tried: retries.tried(),
            avoid_tried: policy.avoid_previous_hosts,
            omit_canary: policy.omit_canary_hosts,
            max_reselections: policy.host_selection_max_attempts,
            avoid_priorities_every: policy.previous_priorities_update_frequency,
            ..lb_context
        };
        forwarding
            .cluster
            .choose(&lb_context, context.now, context.rng)
    }

    fn attempt(
        &mut self,
        matched: &MatchedRoute,
        host: Arc<crate::upstream::Host>,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let envoy_headers = !self.connection.hcm.router().suppress_envoy_headers;
        if let Some(forward) = matched.forward()
            && matches!(forward.host_rewrite, Some(HostRewrite::Auto))
            && let Some(name) = host.hostname.clone().filter(|name| !name.is_empty())
        {
            rewrite::replace_authority(
                &mut self.head,
                &name,
                forward.append_x_forwarded_host,
                envoy_headers,
            );
        }

        let Some(forwarding) = &mut self.forwarding else {
            return;
        };
        forwarding.attempts += 1;
        forwarding.last_host = None;
        forwarding.current = Some(ActiveAttempt {
            host: host.clone(),
            lease: None,
            attached_at: None,
            per_try_deadline: None,
            stream_deadline: None,
            last_activity: context.now,
        });
        self.stage = Stage::Waiting;
        effects.push(Effect::Attempt(Attempt {
            number: forwarding.attempts,
            cluster: forwarding.cluster.clone(),
            host,
            priority: forwarding.priority,
        }));
        self.start_timeouts(context.now);
    }

    /// Handles the event that the connection pool has given the request's current attempt a stream on an upstream
    /// connection.
    pub(super) fn on_attached(
        &mut self,
        lease: Lease,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let ended = self.request_ended.is_some();
        let Some(forwarding) = &mut self.forwarding else {
            return;
        };
        let timeouts = forwarding.timeouts;
        let Some(current) = &mut forwarding.current else {
            return;
        };
        current.lease = Some(lease);
        current.attached_at = Some(context.now);
        current.stream_deadline = timeouts
            .upstream_stream
            .map(|timeout| context.now.after(timeout));
        if ended {
            current.per_try_deadline = timeouts.per_try.map(|timeout| context.now.after(timeout));
        }

        let host = current.host.clone();
        forwarding.last_host = Some(host.clone());
        if let Some(retries) = &mut forwarding.retries {
            retries.record_host(&host);
        }

        let change = forwarding
            .cluster
            .report(&host, Outcome::Connected, context.now, context.rng);
        effects.extend(change.map(Effect::Ejected));
    }

    /// Starts the route timeout and the per-try timeout, provided that the request is complete and an attempt is in
    /// flight.
    pub(super) fn start_timeouts(&mut self, now: Nanos) {
        let Some(ended) = self.request_ended else {
            return;
        };
        let Some(forwarding) = &mut self.forwarding else {
            return;
        };
        let timeouts = forwarding.timeouts;
        let Some(current) = &mut forwarding.current else {
            return;
        };
        if forwarding.route_deadline.is_none() {
            forwarding.route_deadline = timeouts.global.map(|timeout| ended.after(timeout));
        }
        if current.attached_at.is_some() && current.per_try_deadline.is_none() {
            current.per_try_deadline = timeouts.per_try.map(|timeout| now.after(timeout));
        }
    }

    /// Handles a failed attempt: schedules a retry or sends an error reply.
    pub(super) fn on_upstream_reset(
        &mut self,
        reason: ResetReason,
        detail: &str,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        self.advance_time(context.now);
        let streaming = self.stage == Stage::Streaming;
        let Some(forwarding) = &mut self.forwarding else {
            return;
        };
        let Some(current) = forwarding.current.take() else {
            return;
        };

        let started = current.lease.is_some();
        let host = current.host.clone();
        drop(current);
        if reason != ResetReason::Overflow {
            forwarding.last_host = Some(host.clone());
            count_host_error(&host);
            let change =
                forwarding
                    .cluster
                    .report(&host, Outcome::ConnectFailed, context.now, context.rng);
            effects.extend(change.map(Effect::Ejected));
        }

        if !started && let Some(retries) = &mut forwarding.retries {
            retries.record_host(&host);
        }
        if !streaming && self.maybe_retry_reset(reason, started, context) {
            return;
        }

        let Some(forwarding) = &self.forwarding else {
            return;
        };
        let status = if reason == ResetReason::ProtocolError {
            502
        } else {
            503
        };
        if !streaming {
            forwarding.cluster.stats.record_response(status);
        }

        let retried = if forwarding.attempts > 1 {
            "retried and the latest "
        } else {
            ""
        };
        let body = format!(
            "upstream connect error or disconnect/reset before headers. {retried}reset reason: {}",
            reason.text()
        );
        let details_prefix = if streaming {
            "upstream_reset_after_response_started"
        } else {
            "upstream_reset_before_response_started"
        };

        let detail_suffix = if detail.is_empty() {
            String::new()
        } else {
            format!("|{detail}")
        };
        let details = format!("{details_prefix}{{{}{detail_suffix}}}", reason.text())
            .replace(char::is_whitespace, "_");
        if !detail.is_empty() {
            self.transport_failure = Some(detail.replace(char::is_whitespace, "_").into());
        }

        let mut reply = LocalReply::new(status, body, details)
            .flags(reset_flag(reason))
            .attempt();
        if reason == ResetReason::Overflow && !self.connection.hcm.router().suppress_envoy_headers {
            reply = reply.header(OVERLOADED, "true");
        }
        self.reply(reply, effects);
    }

    /// Decides whether to retry after a reset or connection failure. Returns true if a retry is scheduled.
    pub(super) fn maybe_retry_reset(
        &mut self,
        reason: ResetReason,
        started: bool,
        context: &mut Context<'_>,
    ) -> bool {
        let Some(forwarding) = &mut self.forwarding else {
            return false;
        };
        let Some(retries) = &mut forwarding.retries else {
            return false;
        };
        let limits = Limits {
            breaker: &forwarding.cluster.breaker,
            stats: &forwarding.cluster.stats,
            priority: forwarding.priority,
        };
        let decision = retries.on_reset(reason, started, limits, context.rng);
        self.apply_retry_decision(decision, context.now)
    }

    /// Applies a retry decision. Returns true if a retry is scheduled.
    pub(super) fn apply_retry_decision(&mut self, decision: Decision, now: Nanos) -> bool {
        match decision {
            Decision::After(wait) => {
                self.stage = Stage::Backoff(now.after(wait));
                return true;
            }
            Decision::Overflow => self.flags.insert(Flags::UPSTREAM_OVERFLOW),
            Decision::LimitExceeded => self.flags.insert(Flags::UPSTREAM_RETRY_LIMIT_EXCEEDED),
            Decision::No => {}
        }
        false
    }

    /// Starts a retry of the request after its backoff has ended. The upstream cluster is looked up again, so the retry
    /// uses its current hosts and configuration.
    pub(super) fn start_retry(&mut self, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        let Some(matched) = self.matched_route.clone() else {
            return;
        };
        let Some(forwarding) = &mut self.forwarding else {
            return;
        };
        let cluster = context.live.cluster(&forwarding.name, context.now).cloned();
        let host = match cluster {
            Some(cluster) => {
                forwarding.cluster = cluster;
                self.choose(context)
            }
            None => None,
        };

        let Some(host) = host else {
            self.no_healthy_upstream(effects);
            return;
        };
        let envoy_headers = !self.connection.hcm.router().suppress_envoy_headers;
        let number = self.attempts() + 1;
        if matched.virtual_host().include_request_attempt_count {
            self.head
                .headers
                .insert(ATTEMPT_COUNT, HeaderValue::from(number));
        }

        let elapsed = self
            .request_ended
            .map_or(std::time::Duration::ZERO, |ended| context.now.since(ended));
        if let (Some(forward), Some(forwarding)) = (matched.forward(), &self.forwarding) {
            forwarding.timeouts.set_upstream_headers(
                forward,
                elapsed,
                envoy_headers,
                self.grpc,
                &mut self.head.headers,
            );
        }
        self.attempt(&matched, host, context, effects);
    }

    /// Disables retries because the request body exceeds the buffer limit. If a retry is already waiting for its
    /// backoff to end, the request fails.
    pub(super) fn body_too_large(&mut self, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        self.advance_time(context.now);
        let in_backoff = matches!(self.stage, Stage::Backoff(_));
        let Some(forwarding) = &mut self.forwarding else {
            return;
        };
        ClusterStats::inc(&forwarding.cluster.stats.retry_or_shadow_abandoned);
        forwarding.retries = None;
        forwarding.buffers_body = false;
        if in_backoff {
            self.reply(
                LocalReply::new(
                    507,
                    "exceeded request buffer limit while retrying upstream",
                    "request_payload_exceeded_retry_buffer_limit",
                )
                .attempt(),
                effects,
            );
        }
    }
}

fn count_host_error(host: &crate::upstream::Host) {
    ClusterStats::inc(&host.totals.errors);
}

fn reset_flag(reason: ResetReason) -> Flags {
    match reason {
        ResetReason::Overflow => Flags::UPSTREAM_OVERFLOW,
        ResetReason::LocalConnectionFailure
        | ResetReason::RemoteConnectionFailure
        | ResetReason::ConnectionTimeout => Flags::UPSTREAM_CONNECTION_FAILURE,
        ResetReason::ConnectionTermination => Flags::UPSTREAM_CONNECTION_TERMINATION,
        ResetReason::RemoteReset | ResetReason::RemoteRefusedStream => Flags::UPSTREAM_REMOTE_RESET,
        ResetReason::LocalReset => Flags::LOCAL_RESET,
        ResetReason::ProtocolError => Flags::UPSTREAM_PROTOCOL_ERROR,
    }
}

/// Marks a mirrored request by appending `-shadow` to the hostname in its `:authority`. The port, if any, stays at the
/// end.
fn shadow_authority(head: &mut RequestHead) {
    let authority = head.authority();
    let shadow = match authority.split_once(':') {
        Some((host, port)) if !host.starts_with('[') => format!("{host}-shadow:{port}"),
        _ => format!("{authority}-shadow"),
    };
    rewrite::set_authority(head, &shadow);
}
