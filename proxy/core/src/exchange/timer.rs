//! The timeouts of one proxied HTTP request (`Exchange`): computing its next deadline, and handling each timeout when
//! it expires.

use super::connection::Context;
use super::effect::{Effect, RateLimitVerdict};
use super::reply::LocalReply;
use super::{Exchange, Stage, Wait};
use crate::flags::Flags;
use crate::outlier_detection::Outcome;
use crate::retry_backoff::ResetReason;
use crate::time::Nanos;
use crate::upstream::ClusterStats;

impl Exchange {
    /// Returns the request's earliest pending deadline, or `None` if it has none. The caller must send
    /// [`super::Event::Time`] at that time. That event does not always cause a timeout, because body data that arrives
    /// in the meantime postpones the idle deadlines.
    #[must_use]
    pub fn deadline(&self) -> Option<Nanos> {
        if self.stage == Stage::Done {
            return None;
        }
        let backoff = match self.stage {
            Stage::Backoff(until) => Some(until),
            _ => None,
        };
        [
            self.filter_deadline(),
            backoff,
            self.stream_deadline,
            self.idle_deadline(),
            self.request_deadline,
            self.attempt_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Like [`Exchange::deadline`], but considers only the timeouts that still apply after the upstream has sent its
    /// whole response: the stream idle timeout and the maximum stream duration.
    #[must_use]
    pub fn downstream_deadline(&self) -> Option<Nanos> {
        if self.stage == Stage::Done {
            return None;
        }
        [self.stream_deadline, self.idle_deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    fn idle_deadline(&self) -> Option<Nanos> {
        self.idle_timeout.map(|idle| self.last_activity.after(idle))
    }

    fn attempt_deadline(&self) -> Option<Nanos> {
        let forwarding = self.forwarding.as_ref()?;
        let current = forwarding.current.as_ref();
        [
            forwarding.route_deadline,
            current.and_then(|current| current.per_try_deadline),
            current.and_then(|current| current.stream_deadline),
            self.per_try_idle_deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn per_try_idle_deadline(&self) -> Option<Nanos> {
        let forwarding = self.forwarding.as_ref()?;
        let current = forwarding.current.as_ref()?;
        current.attached_at?;
        let idle = forwarding.timeouts.per_try_idle?;
        Some(current.last_activity.after(idle))
    }

    pub(super) fn on_time(&mut self, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        let now = context.now;
        let due = |deadline: Option<Nanos>| deadline.is_some_and(|deadline| deadline <= now);
        if due(self.stream_deadline) {
            let status = self.timeout_status();
            self.advance_time(now);
            self.reply(
                LocalReply::new(
                    status,
                    "downstream duration timeout",
                    "max_duration_timeout",
                )
                .grpc(Some(4)),
                effects,
            );
        } else if due(self.idle_deadline()) {
            let status = self.timeout_status();
            self.advance_time(now);
            self.reply(
                LocalReply::new(status, "stream timeout", "stream_idle_timeout")
                    .flags(Flags::STREAM_IDLE_TIMEOUT),
                effects,
            );
        } else if due(self.request_deadline) {
            self.advance_time(now);
            self.reply(
                LocalReply::new(408, "request timeout", "request_overall_timeout"),
                effects,
            );
        } else if due(self.filter_deadline()) {
            match self.stage {
                Stage::Filter(index, Wait::Delay(_)) => {
                    self.advance_time(now);
                    self.after_delay(index, context, effects);
                }
                Stage::Filter(_, Wait::RateLimit(_)) => {
                    self.on_rate_limit_response(RateLimitVerdict::Error, context, effects);
                }
                _ => {}
            }
        } else {
            self.check_attempt_deadlines(context, effects);
        }
    }

    fn check_attempt_deadlines(&mut self, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        let now = context.now;
        let due = |deadline: Option<Nanos>| deadline.is_some_and(|deadline| deadline <= now);
        let Some(forwarding) = &self.forwarding else {
            return;
        };
        let current = forwarding.current.as_ref();
        if due(forwarding.route_deadline) {
            self.global_timeout(context, effects);
        } else if let Stage::Backoff(until) = self.stage {
            if until <= now {
                self.start_retry(context, effects);
            }
        } else if due(current.and_then(|current| current.stream_deadline)) {
            self.on_max_stream_duration(context, effects);
        } else if due(current.and_then(|current| current.per_try_deadline)) {
            ClusterStats::inc(&forwarding.cluster.stats.upstream_rq_per_try_timeout);
            self.attempt_timeout("upstream_per_try_timeout", context, effects);
        } else if due(self.per_try_idle_deadline()) {
            ClusterStats::inc(&forwarding.cluster.stats.upstream_rq_per_try_idle_timeout);
            self.attempt_timeout("upstream_per_try_idle_timeout", context, effects);
        }
    }

    /// Returns the status for a timeout: 504, or 408 if the request was not received completely.
    fn timeout_status(&self) -> u16 {
        if self.request_ended.is_some() {
            504
        } else {
            408
        }
    }

    fn upstream_timeout_reply(&self, details: &'static str) -> LocalReply {
        let alternative = self
            .forwarding
            .as_ref()
            .is_some_and(|forwarding| forwarding.timeouts.alt_response);
        let reply = if alternative {
            LocalReply::new(204, "", details)
        } else {
            LocalReply::new(504, "upstream request timeout", details)
        };
        reply.flags(Flags::UPSTREAM_REQUEST_TIMEOUT).attempt()
    }

    fn alternative_status(&self) -> Option<u16> {
        self.forwarding
            .as_ref()
            .filter(|forwarding| forwarding.timeouts.alt_response)
            .map(|_| 204)
    }

    /// Handles the expiry of the route timeout.
    fn global_timeout(&mut self, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        self.advance_time(context.now);
        let waiting = self.stage == Stage::Waiting;
        let status = self.alternative_status();
        if let Some(forwarding) = &self.forwarding {
            ClusterStats::inc(&forwarding.cluster.stats.upstream_rq_timeout);
            if let Some(current) = &forwarding.current {
                ClusterStats::inc(&current.host.totals.timeouts);
                // Report the route timeout to outlier detection only if the attempt had a stream to the upstream host
                // and the host had not started to respond.
                if waiting && current.lease.is_some() {
                    let change = forwarding.cluster.report(
                        &current.host,
                        Outcome::Timeout(status),
                        context.now,
                        context.rng,
                    );
                    effects.extend(change.map(Effect::Ejected));
                }
            }
            if self.stage != Stage::Streaming {
                forwarding
                    .cluster
                    .stats
                    .record_response(status.unwrap_or(504));
            }
        }
        let reply = self.upstream_timeout_reply("response_timeout");
        self.reply(reply, effects);
    }

    /// Handles a per-try timeout: schedules a retry or replies with 504.
    fn attempt_timeout(
        &mut self,
        details: &'static str,
        context: &mut Context<'_>,
        effects: &mut Vec<Effect>,
    ) {
        self.advance_time(context.now);
        let streaming = self.stage == Stage::Streaming;
        let status = self.alternative_status();
        if let Some(forwarding) = &self.forwarding
            && let Some(current) = &forwarding.current
        {
            ClusterStats::inc(&current.host.totals.timeouts);
            let change = forwarding.cluster.report(
                &current.host,
                Outcome::Timeout(status),
                context.now,
                context.rng,
            );
            effects.extend(change.map(Effect::Ejected));
        }

        self.cancel(effects);
        if !streaming && self.maybe_retry_reset(ResetReason::LocalReset, true, context) {
            return;
        }
        if let Some(forwarding) = &self.forwarding
            && !streaming
        {
            forwarding
                .cluster
                .stats
                .record_response(status.unwrap_or(504));
        }
        let reply = self.upstream_timeout_reply(details);
        self.reply(reply, effects);
    }

    /// Handles an upstream attempt that has lasted longer than the cluster's `max_stream_duration`. The attempt is
    /// cancelled, and the request is retried or fails.
    fn on_max_stream_duration(&mut self, context: &mut Context<'_>, effects: &mut Vec<Effect>) {
        self.advance_time(context.now);
        let streaming = self.stage == Stage::Streaming;
        if let Some(forwarding) = &self.forwarding {
            ClusterStats::inc(&forwarding.cluster.stats.upstream_rq_max_duration_reached);
        }
        self.cancel(effects);
        if !streaming && self.maybe_retry_reset(ResetReason::LocalReset, true, context) {
            return;
        }
        let status = self.timeout_status();
        self.reply(
            LocalReply::new(
                status,
                "upstream max stream duration reached",
                "upstream_max_stream_duration_reached",
            )
            .flags(Flags::UPSTREAM_MAX_STREAM_DURATION)
            .attempt(),
            effects,
        );
    }
}
