//! The entry points of `Exchange`, the state machine for one HTTP request: starting it for a new request, and
//! dispatching events to it.

use std::borrow::Cow;
use std::sync::Arc;

use super::connection::{Connection, Context};
use super::effect::{Effect, Event};
use super::path::{NormalizationRules, Normalized, normalize};
use super::reply::LocalReply;
use super::{Exchange, Stage, Wait, hop};
use crate::config::{HttpConnectionManager, RouteConfiguration, RouteSource};
use crate::flags::Flags;
use crate::head::RequestHead;
use crate::metadata::Metadata;
use crate::route::{Lookup, find_with};
use crate::time::Nanos;
use crate::{rewrite, span, timeouts};

impl Exchange {
    /// Creates the state machine for a new HTTP request and runs the HTTP filters on its headers. `ended` is true if
    /// the request has no body. The I/O actions that the caller must perform are appended to `effects`.
    pub fn begin(
        connection: &Arc<Connection>,
        head: RequestHead,
        ended: bool,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) -> Exchange {
        let hcm = connection.hcm.clone();
        let configuration = routes(&hcm, context).cloned();
        let mut head = head;
        let internal_only = configuration
            .as_ref()
            .map(|configuration| configuration.internal_only_headers.as_slice())
            .unwrap_or_default();
        let arrival =
            hop::mutate_request_headers(connection, &mut head, internal_only, context.rng);
        let random_value = context.rng.next_u64();
        let span = hcm
            .tracing
            .as_ref()
            .and_then(|tracing| span::begin(tracing, &mut head.headers, context.rng));
        let mut exchange = Exchange {
            grpc: head.is_grpc(),
            grpc_web: None,
            connection: connection.clone(),
            head,
            remote: arrival.remote,
            internal: arrival.internal,
            upgrade: arrival.upgrade,
            has_control_headers: arrival.has_control_headers,
            random_value,
            started_at: context.now,
            start_unix_nanos: context.unix_nanos,
            matched_route: None,
            needs_tls: false,
            // This stage is a placeholder until `run_filters` below enters the first filter.
            stage: Stage::Filter(0, Wait::Delay(Nanos::ZERO)),
            forwarding: None,
            request_ended: None,
            response_started_at: None,
            ended: None,
            last_activity: context.now,
            idle_timeout: None,
            stream_deadline: None,
            request_deadline: (!hcm.request_timeout.is_zero() && !ended)
                .then(|| context.now.after(hcm.request_timeout)),
            flags: Flags::NONE,
            details: Cow::Borrowed(""),
            transport_failure: None,
            status: None,
            grpc_status: None,
            is_local_reply: false,
            cors: None,
            rate_limit_status: None,
            limit_headers: None,
            fault: None,
            metadata: Metadata::default(),
            response_edits: Vec::new(),
            span: span.map(Box::new),
        };
        if exchange.reject_invalid_request(&hcm, effects) {
            return exchange;
        }

        exchange.select_route(configuration.as_ref());
        if exchange.reject_disallowed_upgrade(&hcm, effects) {
            return exchange;
        }

        // After a protocol upgrade, the client keeps sending data, so the request does not end here. Do not start the
        // timeouts that are measured from the end of the request.
        if ended && exchange.upgrade.is_none() {
            exchange.request_ended = Some(context.now);
        }
        exchange.run_filters(0, context, effects);
        exchange
    }

    /// Handles an event and appends the actions to perform to `effects`.
    pub fn on(&mut self, event: Event<'_>, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        if self.stage == Stage::Done {
            return;
        }
        match event {
            Event::RequestEnd => self.request_end(context, effects),
            Event::InvalidBase64 => {
                let message = "Bad gRPC-web request, invalid base64 data.";
                self.reply(
                    LocalReply::new(400, message, "grpc_base_64_decode_failed"),
                    effects,
                );
            }
            Event::BodyTooLarge => self.body_too_large(context, effects),
            Event::Attached(lease) => {
                self.touch(context.now);
                self.on_attached(lease, context, effects);
            }
            Event::Overflow => {
                self.on_upstream_reset(
                    crate::retry_backoff::ResetReason::Overflow,
                    "",
                    context,
                    effects,
                );
            }
            Event::UpstreamReset(reason, detail) => {
                self.on_upstream_reset(reason, detail, context, effects)
            }
            Event::Informational => {
                self.touch(context.now);
                if let Some(forwarding) = &mut self.forwarding {
                    // A 1xx response has been forwarded to the client, so the request can no longer be retried.
                    forwarding.retries = None;
                    forwarding.buffers_body = false;
                }
            }
            Event::Head { head, end } => {
                self.touch(context.now);
                self.on_response_head(head, end, context, effects);
            }
            Event::Trailers(trailers) => {
                self.touch(context.now);
                self.grpc_status = crate::retry_backoff::grpc_status(trailers).or(self.grpc_status);
            }
            Event::ResponseEnd => self.response_end(context, effects),
            Event::DownstreamDisconnect => {
                let flag = Flags::DOWNSTREAM_CONNECTION_TERMINATION;
                self.downstream_closed(flag, "downstream_remote_disconnect", context, effects);
            }
            Event::DownstreamReset => {
                let flag = Flags::DOWNSTREAM_REMOTE_RESET;
                self.downstream_closed(flag, "http2.remote_reset", context, effects);
            }
            Event::RateLimit(response) => self.on_rate_limit_response(response, context, effects),
            Event::Authorization(response) => self.on_authz_response(response, context, effects),
            Event::Time => self.on_time(context, effects),
        }
    }

    /// Validates the host and normalizes the path before routing. Returns true if the request was rejected or
    /// redirected.
    fn reject_invalid_request(
        &mut self,
        hcm: &HttpConnectionManager,
        effects: &mut Vec<Effect>,
    ) -> bool {
        if self.head.authority.is_empty() {
            self.reply(LocalReply::new(400, "", "missing_host_header"), effects);
            return true;
        }
        let rules = NormalizationRules {
            normalize: hcm.normalize_path,
            merge_slashes: hcm.merge_slashes,
            escaped_slashes: hcm.escaped_slashes,
        };
        match normalize(self.head.path.as_str(), rules) {
            Normalized::Unchanged => false,
            Normalized::Changed(path) => {
                rewrite::set_path(&mut self.head, &path);
                false
            }
            Normalized::Redirect(path) => {
                self.reply(
                    LocalReply::new(307, "", "path_normalization_failed").location(path),
                    effects,
                );
                true
            }
            Normalized::Rejected => {
                self.reply(
                    LocalReply::new(400, "", "path_normalization_failed"),
                    effects,
                );
                true
            }
        }
    }

    fn reject_disallowed_upgrade(
        &mut self,
        hcm: &HttpConnectionManager,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(requested) = &self.upgrade else {
            return false;
        };
        let by_route = self
            .matched_route
            .as_ref()
            .and_then(|matched| matched.forward())
            .and_then(|forward| {
                forward
                    .upgrades
                    .iter()
                    .find(|upgrade| upgrade.kind.eq_ignore_ascii_case(requested))
            });

        let allowed = by_route
            .or_else(|| {
                hcm.upgrades
                    .iter()
                    .find(|upgrade| upgrade.kind.eq_ignore_ascii_case(requested))
            })
            .is_some_and(|upgrade| upgrade.enabled);
        if !allowed {
            self.upgrade = None;
            self.reply(LocalReply::new(403, "", "upgrade_failed"), effects);
        }
        !allowed
    }

    /// Selects the route and sets the timeouts that depend on it.
    fn select_route(&mut self, configuration: Option<&Arc<RouteConfiguration>>) {
        let lookup = configuration.map(|configuration| {
            find_with(
                configuration,
                &self.head,
                &self.metadata,
                self.internal,
                self.random_value,
            )
        });
        self.needs_tls = matches!(lookup, Some(Lookup::NeedsTls(_)));
        self.matched_route = match lookup {
            Some(Lookup::Found(matched)) => Some(matched),
            _ => None,
        };
        let hcm = &self.connection.hcm;
        let forward = self
            .matched_route
            .as_ref()
            .and_then(|matched| matched.forward());
        self.idle_timeout = timeouts::stream_idle(hcm, forward);
        self.stream_deadline = timeouts::max_stream_duration(hcm, forward, &self.head)
            .map(|max_duration| self.started_at.after(max_duration));
    }

    /// Selects the route again after a filter has changed the request or its metadata.
    pub(super) fn reselect_route(&mut self, context: &Context<'_>) {
        let configuration = routes(&self.connection.hcm, context).cloned();
        self.select_route(configuration.as_ref());
    }

    fn request_end(&mut self, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        if self.request_ended.is_some() {
            return;
        }
        self.touch(context.now);
        self.request_ended = Some(context.now);
        self.request_deadline = None;
        self.start_timeouts(context.now);
        if let Some(forwarding) = &mut self.forwarding
            && forwarding.retries.is_none()
        {
            forwarding.buffers_body = false;
        }
        let _ = effects;
    }

    /// Handles a downstream disconnect or stream reset.
    fn downstream_closed(
        &mut self,
        flag: Flags,
        details: &'static str,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        self.flags.insert(flag);
        self.details = Cow::Borrowed(details);
        self.cancel(effects);
        self.finish(context.now);
    }

    /// Cancels the attempt that is in flight, if any.
    pub(super) fn cancel(&mut self, effects: &mut Vec<Effect>) {
        if let Some(forwarding) = &mut self.forwarding
            && forwarding.current.take().is_some()
        {
            effects.push(Effect::Cancel);
        }
    }

    /// Finishes the exchange and releases its resources.
    pub(super) fn finish(&mut self, now: Nanos) {
        self.stage = Stage::Done;
        self.ended = Some(now);
        self.fault = None;
        if let Some(forwarding) = &mut self.forwarding {
            forwarding.current = None;
            forwarding.retries = None;
            forwarding.buffers_body = false;
        }
    }
}

fn routes<'a>(
    hcm: &'a HttpConnectionManager,
    context: &'a Context<'_>,
) -> Option<&'a Arc<RouteConfiguration>> {
    match &hcm.routes {
        RouteSource::Inline(configuration) => Some(configuration),
        RouteSource::Rds(name) => context.live.snapshot().routes.get(name),
    }
}
