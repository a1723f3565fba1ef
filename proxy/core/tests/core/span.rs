//! Tests of trace context propagation across hops, with applications that forward either header format.

use trireme_proxy_core::config::{Fraction, Tracing};
use trireme_proxy_core::headers::Headers;
use trireme_proxy_core::span::begin;

use crate::fixtures::rng;

fn sampling(percent: u32) -> Tracing {
    Tracing {
        sampling: Fraction::percent(percent),
        client_sampling: Fraction::ALL,
        overall_sampling: Fraction::ALL,
        max_path_bytes: 0,
        tags: Vec::new(),
        collector: None,
    }
}

#[test]
fn sampling_decision_propagates_in_either_header_format() {
    let mut rng = rng(1);
    for header_prefix in ["traceparent", "x-b3-"] {
        let mut sampled = 0;
        for _ in 0..2000 {
            let mut headers = Headers::new();
            let first = begin(&sampling(10), &mut headers, &mut rng);
            let forwarded = headers
                .iter()
                .filter(|(name, _)| name.as_str().starts_with(header_prefix));
            let mut forwarded = forwarded
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
            let second = begin(&sampling(50), &mut forwarded, &mut rng);
            assert_eq!(
                first.map(|ids| (ids.trace, Some(ids.span))),
                second.map(|ids| (ids.trace, ids.parent))
            );
            sampled += u32::from(first.is_some());
        }
        assert!((150..250).contains(&sampled), "{sampled}");
    }
}

#[test]
fn incoming_context_is_honored_and_invalid_context_starts_new_trace() {
    let trace = format!("{:032x}", 10);
    let span = format!("{:016x}", 11);
    // Each case has a header name, a header value and the expected result. `None` means that no span is started.
    // `Some(None)` means that the span starts a new trace. `Some(Some(id))` means that the span has the parent `id`.
    for (name, value, expected) in [
        ("b3", format!("{trace}-{span}-1"), Some(Some(11))),
        ("b3", format!("{span}-{span}"), Some(Some(11))),
        ("b3", format!("{trace}-{span}-0"), None),
        ("b3", "0".to_owned(), None),
        ("b3", "no-such-thing".to_owned(), Some(None)),
        (
            "traceparent",
            format!("01-{trace}-{span}-03-more"),
            Some(Some(11)),
        ),
        ("traceparent", format!("00-{trace}-{span}-02"), None),
        (
            "traceparent",
            format!("00-{trace}-{span}-01-more"),
            Some(None),
        ),
        ("traceparent", format!("ff-{trace}-{span}-01"), Some(None)),
        ("traceparent", format!("00-{:032}-{span}-01", 0), Some(None)),
        ("traceparent", format!("00-{span}-{span}-01"), Some(None)),
    ] {
        let mut headers = Headers::new();
        headers.insert(name, value.parse().expect("valid"));
        let span_ids = begin(&sampling(100), &mut headers, &mut rng(1));
        assert_eq!(span_ids.map(|ids| ids.parent), expected, "{value}");
        assert_eq!(headers[name] == value, span_ids.is_none(), "{headers:?}");
    }
}
