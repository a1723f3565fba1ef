//! Trace context propagation: reads and writes W3C Trace Context and Zipkin B3 headers.
//!
//! The first proxy on a request's path makes the sampling decision, and all later proxies follow that decision.
//! Applications may propagate either header format, so both formats are read and written. If the two formats disagree,
//! W3C takes precedence.

use http::{HeaderName, HeaderValue};
use rand_core::Rng;

use crate::config::Tracing;
use crate::headers::Headers;

static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
static B3: HeaderName = HeaderName::from_static("b3");
static B3_TRACE: HeaderName = HeaderName::from_static("x-b3-traceid");
static B3_SPAN: HeaderName = HeaderName::from_static("x-b3-spanid");
static B3_PARENT: HeaderName = HeaderName::from_static("x-b3-parentspanid");
static B3_SAMPLED: HeaderName = HeaderName::from_static("x-b3-sampled");
static B3_FLAGS: HeaderName = HeaderName::from_static("x-b3-flags");
static CLIENT_TRACE: HeaderName = HeaderName::from_static("x-client-trace-id");
static FORCE_TRACE: HeaderName = HeaderName::from_static("x-envoy-force-trace");

/// The IDs of this proxy's span in a sampled trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanIds {
    /// The trace ID.
    pub trace: u128,
    /// The ID of this span.
    pub span: u64,
    /// The ID of the caller's span.
    pub parent: Option<u64>,
}

/// The trace context that the caller sent.
struct IncomingContext {
    /// The trace ID and the caller's span ID.
    ids: Option<(u128, u64)>,
    sampled: Option<bool>,
}

/// Starts a span and writes its IDs to the request headers, so that the next hop uses this span as its parent span.
/// Returns `None` if the trace is not sampled.
pub fn begin(tracing: &Tracing, headers: &mut Headers, rng: &mut dyn Rng) -> Option<SpanIds> {
    let incoming = w3c(headers).unwrap_or_else(|| b3(headers));
    if incoming.sampled == Some(false) {
        return None;
    }
    let sampled = incoming.sampled.is_some() || should_sample(tracing, headers, rng);

    // Zero is not a valid ID.
    let mut random_id = || rng.next_u64().max(1);
    let (trace, parent) = incoming.ids.unzip();
    let trace = trace.unwrap_or_else(|| (u128::from(random_id()) << 64) | u128::from(random_id()));
    let span = random_id();
    let flag = if sampled { "1" } else { "0" };
    set(
        headers,
        &TRACEPARENT,
        format!("00-{trace:032x}-{span:016x}-0{flag}"),
    );
    headers.insert(&B3_SAMPLED, HeaderValue::from_static(flag));
    if !sampled {
        return None;
    }

    let digits = if trace >> 64 == 0 { 16 } else { 32 };
    set(headers, &B3_TRACE, format!("{trace:0digits$x}"));
    set(headers, &B3_SPAN, format!("{span:016x}"));
    match parent {
        Some(parent) => set(headers, &B3_PARENT, format!("{parent:016x}")),
        None => drop(headers.remove(&B3_PARENT)),
    }

    if headers.contains_key(&B3) {
        set(headers, &B3, format!("{trace:0digits$x}-{span:016x}-1"));
    }
    Some(SpanIds {
        trace,
        span,
        parent,
    })
}

fn should_sample(tracing: &Tracing, headers: &Headers, rng: &mut dyn Rng) -> bool {
    let selected = tracing.sampling.covers(rng.next_u64())
        || headers.contains_key(&FORCE_TRACE)
        || (headers.contains_key(&CLIENT_TRACE) && tracing.client_sampling.covers(rng.next_u64()));
    selected && tracing.overall_sampling.covers(rng.next_u64())
}

fn set(headers: &mut Headers, name: &HeaderName, value: String) {
    if let Ok(value) = HeaderValue::try_from(value) {
        headers.insert(name, value);
    }
}

fn hex(text: &str, digits: usize) -> Option<u128> {
    let is_valid = text.len() == digits && !text.starts_with('+');
    u128::from_str_radix(text, 16).ok().filter(|_| is_valid)
}

fn ids(trace: u128, span: &str) -> Option<(u128, u64)> {
    let span = u64::try_from(hex(span, 16)?).ok()?;
    (trace != 0 && span != 0).then_some((trace, span))
}

fn w3c(headers: &Headers) -> Option<IncomingContext> {
    let mut parts = headers.get(&TRACEPARENT)?.to_str().ok()?.split('-');
    let version = hex(parts.next()?, 2)?;
    let ids = ids(hex(parts.next()?, 32)?, parts.next()?)?;
    let flags = hex(parts.next()?, 2)?;
    // Later versions of `traceparent` may have additional fields.
    let is_valid = version != 0xff && (version > 0 || parts.next().is_none());
    is_valid.then_some(IncomingContext {
        ids: Some(ids),
        sampled: Some(flags & 1 == 1),
    })
}

fn b3(headers: &Headers) -> IncomingContext {
    let text = |name: &HeaderName| headers.get(name)?.to_str().ok();
    let (trace, span, sampled) = match text(&B3) {
        Some(flag) if flag.len() == 1 => (None, None, Some(flag)),
        Some(all) => {
            let mut parts = all.split('-');
            (parts.next(), parts.next(), parts.next())
        }
        None => {
            let debug = text(&B3_FLAGS).filter(|flags| *flags == "1");
            (text(&B3_TRACE), text(&B3_SPAN), debug.or(text(&B3_SAMPLED)))
        }
    };
    IncomingContext {
        ids: trace
            .zip(span)
            .and_then(|(trace, span)| ids(hex(trace, 32).or(hex(trace, 16))?, span)),
        sampled: match sampled {
            Some("1" | "d" | "true") => Some(true),
            Some("0" | "false") => Some(false),
            _ => None,
        },
    }
}
