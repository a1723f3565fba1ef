//! Fault injection: delays and aborts. Whether a request is delayed and whether it is aborted are decided
//! independently. If both faults apply, the delay comes first.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rand_core::Rng;

use crate::config::{FaultAbort, FaultDelay, FaultPolicy, Fraction, matches_header};
use crate::decimal::parse_number;
use crate::head::RequestHead;

const DELAY: &str = "x-envoy-fault-delay-request";
const DELAY_PERCENTAGE: &str = "x-envoy-fault-delay-request-percentage";
const ABORT: &str = "x-envoy-fault-abort-request";
const ABORT_GRPC: &str = "x-envoy-fault-abort-grpc-request";
const ABORT_PERCENTAGE: &str = "x-envoy-fault-abort-request-percentage";
const DOWNSTREAM_NODE: &str = "x-envoy-downstream-service-node";

/// How a request is aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abort {
    /// The request is aborted with this HTTP status.
    Http(u16),
    /// The request is aborted with this gRPC status.
    Grpc(u32),
}

/// Counts the active injected faults in one proxy.
#[derive(Debug, Default)]
pub struct ActiveFaults(AtomicU32);

/// Represents one injected fault that is in progress. It counts towards the fault policy's `max_active_faults` limit
/// until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct ActiveFault(Arc<ActiveFaults>);

impl ActiveFaults {
    /// Returns the number of active faults.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    /// Increments the number of injected faults in progress. The returned guard decrements it when dropped.
    pub fn begin(self: &Arc<Self>) -> ActiveFault {
        self.0.fetch_add(1, Ordering::Relaxed);
        ActiveFault(self.clone())
    }
}

impl Drop for ActiveFault {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns true if the request meets the conditions of the fault policy.
#[must_use]
pub fn applies(
    policy: &FaultPolicy,
    head: &RequestHead,
    cluster: Option<&str>,
    active: u32,
) -> bool {
    policy.max_active_faults.is_none_or(|max| active < max)
        && policy
            .upstream_cluster
            .as_deref()
            .is_none_or(|expected| cluster == Some(expected))
        && (policy.downstream_nodes.is_empty()
            || head.first(DOWNSTREAM_NODE).is_some_and(|node| {
                policy
                    .downstream_nodes
                    .iter()
                    .any(|expected| &**expected == node)
            }))
        && policy
            .headers
            .iter()
            .all(|matcher| matches_header(matcher, head))
}

/// Returns the delay to inject, or `None` if the request is not delayed.
#[must_use]
pub fn delay(policy: &FaultPolicy, head: &RequestHead, rng: &mut dyn Rng) -> Option<Duration> {
    let delay = match policy.delay.as_ref()? {
        FaultDelay::Fixed { delay, share } => share.covers(rng.next_u64()).then_some(*delay)?,
        FaultDelay::Header { share } => {
            let millis = parse_number(head.first(DELAY)?)?;
            requested_fraction(*share, head, DELAY_PERCENTAGE)
                .covers(rng.next_u64())
                .then(|| Duration::from_millis(millis))?
        }
    };
    // Envoy measures delays in whole milliseconds, so a delay of less than 1 ms is ignored.
    (delay >= Duration::from_millis(1)).then_some(delay)
}

/// Returns the abort to inject, or `None` if the request is not aborted.
#[must_use]
pub fn abort(policy: &FaultPolicy, head: &RequestHead, rng: &mut dyn Rng) -> Option<Abort> {
    match policy.abort.as_ref()? {
        FaultAbort::Http { status, share } => {
            share.covers(rng.next_u64()).then_some(Abort::Http(*status))
        }
        FaultAbort::Grpc { status, share } => {
            share.covers(rng.next_u64()).then_some(Abort::Grpc(*status))
        }
        FaultAbort::Header { share } => {
            let http = head
                .first(ABORT)
                .and_then(parse_number)
                .filter(|status| (200..600).contains(status))
                .and_then(|status| u16::try_from(status).ok())
                .map(Abort::Http);
            let grpc = || {
                head.first(ABORT_GRPC)
                    .and_then(parse_number)
                    .and_then(|status| u32::try_from(status).ok())
                    .map(Abort::Grpc)
            };
            let abort = http.or_else(grpc)?;
            requested_fraction(*share, head, ABORT_PERCENTAGE)
                .covers(rng.next_u64())
                .then_some(abort)
        }
    }
}

/// Returns the fraction of requests into which to inject a fault. The client can lower the configured fraction `share`
/// with the request header `name`, but cannot raise it.
fn requested_fraction(share: Fraction, head: &RequestHead, name: &str) -> Fraction {
    let requested = head
        .first(name)
        .and_then(parse_number)
        .and_then(|requested| u32::try_from(requested).ok());
    Fraction {
        numerator: requested.map_or(share.numerator, |requested| requested.min(share.numerator)),
        denominator: share.denominator,
    }
}
