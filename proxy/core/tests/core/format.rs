//! Tests of format strings and command operators.

use trireme_proxy_core::flags::Flags;
use trireme_proxy_core::format::{DEFAULT_ACCESS_LOG, Format, StreamInfo};
use trireme_proxy_core::head::RequestHead;

#[test]
fn operators_render_like_envoy() {
    let mut head =
        RequestHead::get("reviews:9080", "/a/b?c=d").expect("test input should be valid");
    head.headers
        .insert("x-user", "ann".parse().expect("test input should be valid"));
    let info = StreamInfo {
        request: Some(&head),
        response_code: Some(503),
        flags: Flags::UPSTREAM_OVERFLOW | Flags::UPSTREAM_RETRY_LIMIT_EXCEEDED,
        start_unix_nanos: 1_700_000_000_123_456_789,
        downstream_remote_address: Some(([10, 0, 0, 1], 5).into()),
        ..StreamInfo::default()
    };
    for (format, expected) in [
        ("%REQ(X-USER)%", "ann"),
        ("%REQ(x-none?x-user):2%", "an"),
        ("%REQ(:authority)%%REQ(:path)%", "reviews:9080/a/b?c=d"),
        ("%REQ_WITHOUT_QUERY(:PATH)%", "/a/b"),
        ("100%%", "100%"),
        ("[%RESPONSE_CODE%] %RESPONSE_FLAGS%", "[503] UO,URX"),
        (
            "%RESPONSE_FLAGS_LONG%",
            "UpstreamOverflow,UpstreamRetryLimitExceeded",
        ),
        ("%START_TIME%", "2023-11-14T22:13:20.123Z"),
        (
            "%START_TIME(%Y/%m/%d %s %6f)%",
            "2023/11/14 1700000000 123456",
        ),
        ("%DOWNSTREAM_REMOTE_ADDRESS%", "10.0.0.1:5"),
        ("%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%", "10.0.0.1"),
        ("a-%REQ(nope)%-b", "a--b"),
    ] {
        assert_eq!(Format::parse(format).expect(format).render(&info), expected);
    }

    let mut out = String::new();
    Format::parse(DEFAULT_ACCESS_LOG)
        .expect("the default format should parse")
        .write(&info, "-", &mut out);
    assert_eq!(
        out,
        "[2023-11-14T22:13:20.123Z] \"GET /a/b?c=d -\" 503 UO,URX 0 0 - - \"-\" \"-\" \"-\" \
         \"reviews:9080\" \"-\"\n"
    );
}

#[test]
fn invalid_formats_are_rejected() {
    for text in ["%", "%REQ%", "%REQ(a", "%NOPE%", "%REQ(a):x%", "%DURATION"] {
        assert!(Format::parse(text).is_err(), "{text}");
    }
}
