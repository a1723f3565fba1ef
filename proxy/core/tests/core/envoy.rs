//! Golden tests that compare this proxy's responses with those recorded from Envoy 1.40 for the same routes and
//! upstreams. They compare statuses, headers, bodies, response flags and response code details.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, Method, StatusCode};
use trireme_proxy_core::config::{
    AppendAction, Cluster, ClusterKind, ClusterSpecifier, CorsPolicy, DirectResponse, Endpoints,
    FaultAbort, FaultPolicy, FilterOverrides, Fraction, HashPolicy, HashSource, HeaderAddition,
    HeaderChanges, HostRewrite, HttpFilter, LbPolicy, LocalRateLimit, LocalReplyMapper,
    MaxStreamDuration, PathRewrite, Redirect, Regex, RegexRewrite, RetryOn, RetryPolicy, RingHash,
    Route, RouteAction, RouteConfiguration, RouteForward, RouteParts, RouterFilter, Snapshot,
    StringMatch, StringMatcher, Threshold, Thresholds, TokenBucket, VirtualHost, WeightedCluster,
    WeightedClusters,
};
use trireme_proxy_core::exchange::Event;
use trireme_proxy_core::format::Format;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::retry_backoff::ResetReason;

use crate::driver::Driver;
use crate::fixtures::{catch_all_host, cluster, connection, forward, hcm, route, snapshot};

fn append_header(name: &str, value: &str) -> HeaderAddition {
    HeaderAddition::new(name, value, AppendAction::AppendIfExistsOrAdd)
        .expect("test input should be valid")
}

fn add_response_header(name: &str, value: &str) -> HeaderChanges {
    HeaderChanges {
        response_add: vec![append_header(name, value)],
        ..HeaderChanges::default()
    }
}

fn forward_route(prefix: &str, change: impl FnOnce(&mut RouteForward)) -> Route {
    let mut action = forward("echo");
    action.timeout = None;
    change(&mut action);
    route(prefix, RouteAction::Forward(Box::new(action)))
}

fn redirect(prefix: &str, change: impl FnOnce(&mut Redirect)) -> Route {
    let mut redirect = Redirect {
        status: StatusCode::MOVED_PERMANENTLY,
        https: false,
        scheme: None,
        host: None,
        port: None,
        path: None,
        prefix: None,
        regex: None,
        strip_query: false,
    };
    change(&mut redirect);
    route(prefix, RouteAction::Redirect(Box::new(redirect)))
}

fn set_cluster(cluster: &str) -> impl FnOnce(&mut RouteForward) {
    let cluster = Arc::from(cluster);
    move |action| {
        action.cluster = trireme_proxy_core::config::ClusterSpecifier::Cluster(cluster);
    }
}

fn with_filters(mut route: Route, filters: FilterOverrides) -> Route {
    route.filters = filters;
    route
}

fn all_routes() -> Vec<Route> {
    let mut nc = forward_route("/nc", set_cluster("nope"));
    nc.headers = add_response_header("x-r", "r");
    let mut rewritten = forward_route("/echo", |action| {
        action.timeout = Some(Duration::ZERO);
        action.path_rewrite = Some(PathRewrite::Prefix(Arc::from("/x")));
    });
    rewritten.headers.request_add = vec![
        append_header("x-empty", "%REQ(nope)%"),
        append_header("x-mix", "a-%REQ(nope)%-b"),
        append_header("x-remote", "%DOWNSTREAM_REMOTE_ADDRESS%"),
    ];

    let mut mix = forward_route("/mix", |_| {});
    let mut add = |name: &str, value: &str, action| {
        mix.headers
            .request_add
            .push(HeaderAddition::new(name, value, action).expect("test input should be valid"));
    };
    add("x-a", "1", AppendAction::OverwriteIfExistsOrAdd);
    add("x-b", "2", AppendAction::AddIfAbsent);
    add("x-c", "3", AppendAction::OverwriteIfExists);
    add("x-d", "4", AppendAction::AppendIfExistsOrAdd);
    mix.headers.request_remove = vec![HeaderName::from_static("x-e")];

    let limit = LocalRateLimit {
        ratelimit_headers: true,
        response_headers_to_add: vec![append_header("x-lrl", "true")],
        ..crate::ratelimit::limit(TokenBucket {
            max_tokens: 1,
            tokens_per_fill: 1,
            fill_interval: Duration::from_secs(100),
        })
    };
    vec![
        nc,
        rewritten,
        mix,
        forward_route("/uh", set_cluster("empty")),
        forward_route("/refused", |_| {}),
        forward_route("/retry", |action| {
            action.retry_policy = Some(Arc::new(RetryPolicy {
                retry_on: RetryOn::parse_any("connect-failure"),
                num_retries: 2,
                ..RetryPolicy::default()
            }));
        }),
        forward_route("/reset", |_| {}),
        forward_route("/hang", |action| {
            action.timeout = Some(Duration::from_millis(500))
        }),
        forward_route("/ptry", |action| {
            action.timeout = Some(Duration::from_secs(5));
            action.retry_policy = Some(Arc::new(RetryPolicy {
                retry_on: RetryOn::parse_any("5xx"),
                per_try_timeout: Some(Duration::from_millis(200)),
                ..RetryPolicy::default()
            }));
        }),
        route(
            "/direct",
            RouteAction::Direct(DirectResponse {
                status: StatusCode::IM_A_TEAPOT,
                body: Arc::from(*b"teapot"),
                content_type: None,
            }),
        ),
        redirect("/redir", |redirect| {
            redirect.https = true;
            redirect.prefix = Some(Arc::from("/new"));
        }),
        redirect("/redp", |redirect| {
            redirect.port = Some(8443);
            redirect.path = Some(Arc::from("/p?z=1"));
            redirect.status = StatusCode::FOUND;
        }),
        with_filters(
            forward_route("/fault", |_| {}),
            FilterOverrides {
                fault: Some(Arc::new(FaultPolicy {
                    abort: Some(FaultAbort::Http {
                        status: 555,
                        share: Fraction::ALL,
                    }),
                    ..FaultPolicy::default()
                })),
                ..FilterOverrides::default()
            },
        ),
        with_filters(
            forward_route("/rl", |_| {}),
            FilterOverrides {
                local_rate_limit: Some(Arc::new(limit)),
                ..FilterOverrides::default()
            },
        ),
        forward_route("/uo", set_cluster("uo")),
        with_filters(
            forward_route("/cors", |_| {}),
            FilterOverrides {
                cors: Some(Arc::new(CorsPolicy {
                    allow_origins: vec![StringMatcher {
                        pattern: StringMatch::Exact(Arc::from("http://a")),
                        ignore_case: false,
                    }],
                    allow_methods: Some(Arc::from("GET,POST")),
                    allow_headers: Some(Arc::from("h")),
                    max_age: Some(Arc::from("10")),
                    expose_headers: Some(Arc::from("e")),
                    allow_credentials: Some(true),
                    ..CorsPolicy::default()
                })),
                ..FilterOverrides::default()
            },
        ),
        forward_route("/idle", |action| {
            action.timeout = Some(Duration::ZERO);
            action.idle_timeout = Some(Duration::from_millis(300));
        }),
        forward_route("/maxd", |action| {
            action.timeout = Some(Duration::ZERO);
            action.max_stream_duration = Some(MaxStreamDuration {
                max_stream_duration: Some(Duration::from_millis(300)),
                ..MaxStreamDuration::default()
            });
        }),
        forward_route("/auth", |action| {
            action.host_rewrite = Some(HostRewrite::Literal(Arc::from("other.example")));
            action.append_x_forwarded_host = true;
        }),
        forward_route("/rx", |action| {
            action.path_rewrite = Some(PathRewrite::Regex(RegexRewrite {
                pattern: Regex::new("^/rx/([a-z]+)/(.*)$").expect("test input should be valid"),
                substitution: Arc::from(r"/\2/\1"),
            }));
        }),
        forward_route("/cookie", |action| {
            set_cluster("ring")(action);
            action.hash_policy = vec![HashPolicy {
                source: HashSource::Cookie {
                    name: Arc::from("sid"),
                    ttl: Some(Duration::from_secs(60)),
                    path: Arc::from("/p"),
                    attributes: Vec::new(),
                },
                terminal: false,
            }];
        }),
    ]
}

fn configuration() -> Snapshot {
    let host = VirtualHost {
        include_request_attempt_count: true,
        include_attempt_count_in_response: true,
        headers: add_response_header("x-vh", "vh"),
        ..catch_all_host(all_routes())
    };
    let routes = RouteConfiguration::new(RouteParts {
        name: Arc::from("routes"),
        virtual_hosts: vec![host],
        headers: add_response_header("x-rc", "rc-%RESPONSE_CODE%-%RESPONSE_FLAGS%"),
        ..RouteParts::default()
    })
    .expect("test input should be valid");

    let empty = Cluster {
        endpoints: Some(Arc::new(Endpoints::new("empty"))),
        ..Cluster::new("empty", ClusterKind::Static)
    };
    let overflowing = Cluster {
        thresholds: Thresholds {
            default: Threshold {
                max_pending_requests: 0,
                ..Threshold::default()
            },
            ..Thresholds::default()
        },
        ..cluster("uo", 1)
    };

    let ring = Cluster {
        lb: LbPolicy::RingHash(RingHash::default()),
        ..cluster("ring", 1)
    };
    snapshot(vec![empty, overflowing, ring, cluster("echo", 1)], routes)
}

fn driver() -> Driver {
    let mut hcm = hcm();
    hcm.filters = vec![
        HttpFilter::Cors {
            name: Arc::from("cors"),
            policy: None,
        },
        HttpFilter::Fault {
            name: Arc::from("fault"),
            policy: Arc::new(FaultPolicy::default()),
        },
        HttpFilter::LocalRateLimit {
            name: Arc::from("limit"),
            limit: Arc::new(LocalRateLimit {
                bucket: None,
                ..crate::ratelimit::limit(TokenBucket {
                    max_tokens: 1,
                    tokens_per_fill: 1,
                    fill_interval: Duration::from_secs(1),
                })
            }),
        },
        HttpFilter::Router(RouterFilter::default()),
    ];
    Driver::new(configuration(), connection(hcm), 1)
}

/// Formats a response for comparison with the text recorded from Envoy. The output has the status, response flags,
/// response code details, sorted headers and body. The `server` header is omitted.
fn format_response(driver: &Driver, request: usize) -> String {
    let tracked = &driver.requests[request];
    let (status, headers, body) = match (tracked.replies.first(), &tracked.forwarded) {
        (Some(reply), _) => (
            reply.status,
            &reply.headers,
            String::from_utf8_lossy(&reply.body).into_owned(),
        ),
        (None, Some(head)) => (head.status, &head.headers, String::new()),
        (None, None) => panic!("request {request} got no response"),
    };
    let mut lines: Vec<String> = headers
        .iter()
        .filter(|(name, _)| *name != "server")
        .map(|(name, value)| {
            format!(
                "{name}: {}",
                value.to_str().expect("the header value should be ASCII")
            )
        })
        .collect();
    lines.sort();
    format!(
        "{} {} {}\n{}\n{body}",
        status.as_u16(),
        tracked.exchange.flags(),
        tracked.exchange.details(),
        lines.join("\n")
    )
}

fn golden(request: &str, actual: String, expected: &str) {
    assert_eq!(actual.trim_end(), expected.trim(), "\n{request}");
}

#[test]
fn local_replies_match_envoy() {
    let mut driver = driver();
    for (path, expected) in [
        (
            "/nc",
            "503 NC cluster_not_found\ncontent-length: 0\nx-r: r\nx-rc: rc-0-NC\nx-vh: vh",
        ),
        (
            "/uh",
            "503 UH no_healthy_upstream\ncontent-length: 19\ncontent-type: text/plain\nx-envoy-attempt-count: 1\nx-rc: rc-0-UH\nx-vh: vh\nno healthy upstream",
        ),
        (
            "/direct",
            "418 - direct_response\ncontent-length: 6\ncontent-type: text/plain\nx-rc: rc-0--\nx-vh: vh\nteapot",
        ),
        (
            "/redir/a?b=1",
            "301 - direct_response\ncontent-length: 0\nlocation: https://host/new/a?b=1\nx-rc: rc-0--\nx-vh: vh",
        ),
        (
            "/redp/x?y=2",
            "302 - direct_response\ncontent-length: 0\nlocation: http://host:8443/p?z=1\nx-rc: rc-0--\nx-vh: vh",
        ),
        (
            "/fault",
            "555 FI fault_filter_abort\ncontent-length: 18\ncontent-type: text/plain\nx-rc: rc-0-FI\nx-vh: vh\nfault filter abort",
        ),
        (
            "/uo",
            "503 UO upstream_reset_before_response_started{overflow}\ncontent-length: 81\ncontent-type: text/plain\nx-envoy-attempt-count: 1\nx-envoy-overloaded: true\nx-rc: rc-0-UO\nx-vh: vh\nupstream connect error or disconnect/reset before headers. reset reason: overflow",
        ),
        ("/none", "404 NR route_not_found\ncontent-length: 0"),
    ] {
        let request = driver.get(path);
        golden(path, format_response(&driver, request), expected);
    }
    driver.close();
}

#[test]
fn grpc_local_replies_match_envoy() {
    let mut driver = driver();
    for (path, expected) in [
        (
            "/uh",
            "200 UH no_healthy_upstream\ncontent-length: 0\ncontent-type: application/grpc\ngrpc-message: no healthy upstream\ngrpc-status: 14\nx-envoy-attempt-count: 1\nx-rc: rc-0-UH\nx-vh: vh",
        ),
        (
            "/nc",
            "200 NC cluster_not_found\ncontent-length: 0\ncontent-type: application/grpc\ngrpc-status: 14\nx-r: r\nx-rc: rc-0-NC\nx-vh: vh",
        ),
        (
            "/fault",
            "200 FI fault_filter_abort\ncontent-length: 0\ncontent-type: application/grpc\ngrpc-message: fault filter abort\ngrpc-status: 2\nx-rc: rc-0-FI\nx-vh: vh",
        ),
    ] {
        let mut head = RequestHead::get("host", path).expect("test input should be valid");
        head.method = Method::POST;
        head.headers.insert(
            "content-type",
            "application/grpc"
                .parse()
                .expect("test input should be valid"),
        );
        let request = driver.begin(head, true);
        golden(path, format_response(&driver, request), expected);
    }
}

const RESET: &str = "upstream connect error or disconnect/reset before headers. ";

#[test]
fn upstream_resets_match_envoy() {
    let mut driver = driver();
    let request = driver.get("/refused");
    driver.reset_upstream(
        request,
        ResetReason::RemoteConnectionFailure,
        "delayed connect error: Connection refused",
    );
    golden(
        "/refused",
        format_response(&driver, request),
        &format!(
            "503 UF upstream_reset_before_response_started{{remote_connection_failure|delayed_connect_error:_Connection_refused}}\ncontent-length: 98\ncontent-type: text/plain\nx-envoy-attempt-count: 1\nx-rc: rc-0-UF\nx-vh: vh\n{RESET}reset reason: remote connection failure"
        ),
    );

    let request = driver.get("/retry");
    for attempt in 1..=3 {
        assert_eq!(driver.requests[request].attempts.len(), attempt);
        driver.reset_upstream(request, ResetReason::RemoteConnectionFailure, "");
        driver.advance(Duration::from_millis(250));
    }

    golden(
        "/retry",
        format_response(&driver, request),
        &format!(
            "503 URX,UF upstream_reset_before_response_started{{remote_connection_failure}}\ncontent-length: 121\ncontent-type: text/plain\nx-envoy-attempt-count: 3\nx-rc: rc-0-URX,UF\nx-vh: vh\n{RESET}retried and the latest reset reason: remote connection failure"
        ),
    );

    let request = driver.get("/reset");
    driver.reset_upstream(request, ResetReason::ConnectionTermination, "");
    golden(
        "/reset",
        format_response(&driver, request),
        &format!(
            "503 UC upstream_reset_before_response_started{{connection_termination}}\ncontent-length: 95\ncontent-type: text/plain\nx-envoy-attempt-count: 1\nx-rc: rc-0-UC\nx-vh: vh\n{RESET}reset reason: connection termination"
        ),
    );
    driver.close();
}

#[test]
fn timeouts_match_envoy() {
    for (path, millis, expected) in [
        (
            "/hang",
            500,
            "504 UT response_timeout\ncontent-length: 24\ncontent-type: text/plain\nx-envoy-attempt-count: 1\nx-rc: rc-0-UT\nx-vh: vh\nupstream request timeout",
        ),
        (
            "/ptry",
            425,
            "504 URX,UT upstream_per_try_timeout\ncontent-length: 24\ncontent-type: text/plain\nx-envoy-attempt-count: 2\nx-rc: rc-0-URX,UT\nx-vh: vh\nupstream request timeout",
        ),
        (
            "/idle",
            300,
            "504 SI stream_idle_timeout\ncontent-length: 14\ncontent-type: text/plain\nx-rc: rc-0-SI\nx-vh: vh\nstream timeout",
        ),
        (
            "/maxd",
            300,
            "504 - max_duration_timeout\ncontent-length: 27\ncontent-type: text/plain\nx-rc: rc-0--\nx-vh: vh\ndownstream duration timeout",
        ),
    ] {
        let mut driver = driver();
        let request = driver.get(path);
        assert!(!driver.requests[request].exchange.is_done());
        driver.advance(Duration::from_millis(millis));
        golden(path, format_response(&driver, request), expected);
        driver.close();
    }
}

#[test]
fn rate_limits() {
    let mut driver = driver();
    let request = driver.get("/rl");
    driver.respond(request, 200, &[("content-length", "3")], true);
    golden(
        "/rl",
        format_response(&driver, request),
        "200 - via_upstream\ncontent-length: 3\nx-envoy-attempt-count: 1\nx-envoy-upstream-service-time: 0\nx-ratelimit-limit: 1\nx-ratelimit-remaining: 0\nx-ratelimit-reset: 100\nx-rc: rc-200--\nx-vh: vh",
    );
    let request = driver.get("/rl");
    golden(
        "/rl",
        format_response(&driver, request),
        "429 RL local_rate_limited\ncontent-length: 18\ncontent-type: text/plain\nx-lrl: true\nx-ratelimit-limit: 1\nx-ratelimit-remaining: 0\nx-ratelimit-reset: 100\nx-rc: rc-0--\nx-vh: vh\nlocal_rate_limited",
    );
}

#[test]
fn cors() {
    let mut driver = driver();
    let request_for = |method: Method, origin: &str| {
        let mut head = RequestHead::get("host", "/cors").expect("test input should be valid");
        head.headers.insert(
            "origin",
            origin.parse().expect("test input should be valid"),
        );
        if method == Method::OPTIONS {
            head.headers.insert(
                "access-control-request-method",
                "GET".parse().expect("test input should be valid"),
            );
        }
        head.method = method;
        head
    };

    let request = driver.begin(request_for(Method::GET, "http://a"), true);
    driver.respond(request, 200, &[], true);
    golden(
        "GET",
        format_response(&driver, request),
        "200 - via_upstream\naccess-control-allow-credentials: true\naccess-control-allow-origin: http://a\naccess-control-expose-headers: e\nx-envoy-attempt-count: 1\nx-envoy-upstream-service-time: 0\nx-rc: rc-200--\nx-vh: vh",
    );

    let request = driver.begin(request_for(Method::OPTIONS, "http://a"), true);
    golden(
        "OPTIONS",
        format_response(&driver, request),
        "200 - cors_response\naccess-control-allow-credentials: true\naccess-control-allow-headers: h\naccess-control-allow-methods: GET,POST\naccess-control-allow-origin: http://a\naccess-control-expose-headers: e\naccess-control-max-age: 10\ncontent-length: 0",
    );

    // A preflight request from an origin that the CORS policy does not allow is forwarded to the upstream.
    let request = driver.begin(request_for(Method::OPTIONS, "http://b"), true);
    assert_eq!(driver.requests[request].attempts.len(), 1);
}

/// Formats the request head that was sent upstream, without the random request ID.
fn format_sent_request(driver: &Driver, request: usize) -> String {
    let head = driver.requests[request]
        .sent
        .last()
        .expect("a request should have been sent upstream");
    let mut lines: Vec<String> = head
        .headers
        .iter()
        .filter(|(name, _)| *name != "x-request-id")
        .map(|(name, value)| {
            format!(
                "{name}: {}",
                value.to_str().expect("the header value should be ASCII")
            )
        })
        .collect();
    lines.sort();
    format!(
        "{} {}\nhost: {}\n{}",
        head.method,
        head.path,
        head.authority(),
        lines.join("\n")
    )
}

#[test]
fn upstream_requests_match_envoy() {
    let mut driver = driver();
    for (path, headers, expected) in [
        (
            "/echo/p?q=1",
            &[][..],
            "GET /x/p?q=1\nhost: host\nx-envoy-attempt-count: 1\nx-envoy-original-path: /echo/p?q=1\nx-forwarded-proto: http\nx-mix: a--b\nx-remote: 10.1.0.1:40000",
        ),
        (
            "/auth",
            &[],
            "GET /auth\nhost: other.example\nx-envoy-attempt-count: 1\nx-envoy-expected-rq-timeout-ms: 15000\nx-envoy-original-host: host\nx-forwarded-host: host\nx-forwarded-proto: http",
        ),
        (
            "/rx/abc/def?x=1",
            &[],
            "GET /def/abc?x=1\nhost: host\nx-envoy-attempt-count: 1\nx-envoy-expected-rq-timeout-ms: 15000\nx-envoy-original-path: /rx/abc/def?x=1\nx-forwarded-proto: http",
        ),
        (
            "/mix",
            &[
                ("x-a", "0"),
                ("x-b", "0"),
                ("x-d", "0"),
                ("x-e", "0"),
                ("x-envoy-retry-on", "5xx"),
            ],
            "GET /mix\nhost: host\nx-a: 1\nx-b: 0\nx-d: 0\nx-d: 4\nx-envoy-attempt-count: 1\nx-envoy-expected-rq-timeout-ms: 15000\nx-forwarded-proto: http",
        ),
    ] {
        let mut head = RequestHead::get("host", path).expect("test input should be valid");
        for (name, value) in headers {
            head.headers.append(
                HeaderName::from_static(name),
                value.parse().expect("test input should be valid"),
            );
        }
        let request = driver.begin(head, true);
        let id = driver.requests[request].sent[0]
            .headers
            .get("x-request-id")
            .expect("a request ID should be generated");
        assert_eq!(id.len(), 36);
        assert_eq!(format_sent_request(&driver, request), expected, "{path}");
    }
}

#[test]
fn generated_hash_cookie_matches_envoy() {
    let mut driver = driver();
    let request = driver.get("/cookie");
    driver.respond(request, 200, &[], true);
    let head = driver.requests[request]
        .forwarded
        .as_ref()
        .expect("response should be forwarded");
    let cookie = head.headers["set-cookie"]
        .to_str()
        .expect("the header value should be ASCII");
    let (value, rest) = cookie
        .split_once(';')
        .expect("the cookie should have attributes");
    assert_eq!(rest, " Max-Age=60; Path=/p; HttpOnly");

    let digits = value.trim_start_matches("sid=\"").trim_end_matches('"');
    assert_eq!(digits.len(), 16, "{cookie}");
    // A client that sends the cookie back is hashed to the same host and gets no new cookie.
    let mut follow_up = RequestHead::get("host", "/cookie").expect("test input should be valid");
    follow_up.headers.insert(
        "cookie",
        format!("a=b; {value}")
            .parse()
            .expect("test input should be valid"),
    );

    let request = driver.begin(follow_up, true);
    driver.respond(request, 200, &[], true);
    assert!(
        !driver.requests[request]
            .forwarded
            .as_ref()
            .expect("response should be forwarded")
            .headers
            .contains_key("set-cookie")
    );
    driver.on(request, Event::Time);
}

/// Compares four features with responses recorded from Envoy: header-controlled fault injection, weighted clusters,
/// local reply mapping and header sanitizing.
#[test]
fn faults_mappers_and_header_sanitizing_match_envoy() {
    let fault = |abort: FaultAbort| FilterOverrides {
        fault: Some(Arc::new(FaultPolicy {
            abort: Some(abort),
            ..FaultPolicy::default()
        })),
        ..FilterOverrides::default()
    };
    let mut weighted = RouteForward::new(ClusterSpecifier::Weighted(WeightedClusters {
        clusters: vec![WeightedCluster {
            name: Arc::from("echo"),
            cluster_header: None,
            weight: 1,
            metadata_match: Vec::new(),
            headers: HeaderChanges {
                request_add: vec![overwrite_header("x-o", "w")],
                response_add: vec![overwrite_header("x-o", "w")],
                ..HeaderChanges::default()
            },
            filters: FilterOverrides::default(),
            host_rewrite_literal: Some(Arc::from("ww")),
        }],
        random_value_header: None,
    }));
    weighted.host_rewrite = Some(HostRewrite::Literal(Arc::from("rr")));

    let mut split = route("/w", RouteAction::Forward(Box::new(weighted)));
    split.headers.request_add = vec![overwrite_header("x-o", "r")];
    let host = catch_all_host(vec![
        with_filters(
            forward_route("/hdrfault", |_| {}),
            fault(FaultAbort::Header {
                share: Fraction::ALL,
            }),
        ),
        with_filters(
            forward_route("/grpcfault", |_| {}),
            fault(FaultAbort::Grpc {
                status: 5,
                share: Fraction::ALL,
            }),
        ),
        route("/nofwd", RouteAction::NonForwarding),
        split,
        forward_route("/echo", |_| {}),
    ]);

    let mut hcm = hcm();
    hcm.normalize_path = true;
    hcm.merge_slashes = true;
    hcm.filters.insert(
        0,
        HttpFilter::Fault {
            name: Arc::from("fault"),
            policy: Arc::new(FaultPolicy::default()),
        },
    );
    hcm.local_replies = vec![LocalReplyMapper {
        statuses: vec![404],
        flags: Vec::new(),
        status: Some(499),
        body: Some(
            Format::parse("mapped %LOCAL_REPLY_BODY% %RESPONSE_CODE% %RESPONSE_FLAGS%")
                .expect("test input should be valid"),
        ),
        content_type: Some(Arc::from("text/x")),
        headers_to_add: vec![append_header("x-m", "%RESPONSE_CODE%")],
    }];

    let clusters = vec![cluster("echo", 1)];
    let mut driver = Driver::new(
        snapshot(clusters, crate::fixtures::routes(vec![host])),
        connection(hcm),
        1,
    );
    let mut request_for = |path: &str, headers: &[(&'static str, &str)]| {
        let mut head = RequestHead::get("h:1", path).expect("test input should be valid");
        for (name, value) in headers {
            head.headers.append(
                HeaderName::from_static(name),
                value.parse().expect("test input should be valid"),
            );
        }
        let request = driver.begin(head, true);
        if driver.requests[request].replies.is_empty() {
            let actual = format_sent_request(&driver, request);
            driver.respond(request, 200, &[], true);
            return actual;
        }
        format_response(&driver, request)
    };

    let text = "content-length: 18\ncontent-type: text/plain\nfault filter abort";
    for (path, headers, expected) in [
        (
            "/hdrfault",
            &[("x-envoy-fault-abort-request", "418")][..],
            format!("418 FI fault_filter_abort\n{text}"),
        ),
        (
            "/hdrfault",
            &[("x-envoy-fault-abort-grpc-request", "7")],
            format!("200 FI fault_filter_abort\n{text}"),
        ),
        ("/grpcfault", &[], format!("200 FI fault_filter_abort\n{text}")),
        (
            "/nofwd",
            &[],
            "503 NC cluster_not_found\ncontent-length: 0".to_owned(),
        ),
        (
            "/nope",
            &[],
            "499 NR route_not_found\ncontent-length: 14\ncontent-type: text/x\nx-m: 404\nmapped  499 NR"
                .to_owned(),
        ),
        (
            "/w",
            &[],
            "GET /w\nhost: rr\nx-envoy-expected-rq-timeout-ms: 15000\nx-envoy-original-host: ww\nx-forwarded-proto: http\nx-o: r"
                .to_owned(),
        ),
        (
            "/a/../echo//x/./y%2e%2e?z=/../",
            &[],
            "GET /echo/x/y..?z=/../\nhost: h:1\nx-envoy-expected-rq-timeout-ms: 15000\nx-forwarded-proto: http"
                .to_owned(),
        ),
        (
            "/echo",
            &[
                ("te", "gzip, trailers"),
                ("keep-alive", "1"),
                ("x-envoy-internal", "true"),
                ("x-forwarded-for", "1.2.3.4"),
                ("x-envoy-upstream-rq-timeout-ms", "1"),
                ("x-envoy-max-retries", "3"),
            ],
            "GET /echo\nhost: h:1\nte: trailers\nx-envoy-expected-rq-timeout-ms: 15000\nx-forwarded-for: 1.2.3.4\nx-forwarded-proto: http"
                .to_owned(),
        ),
    ] {
        assert_eq!(request_for(path, headers).trim_end(), expected, "{path}");
    }
}

fn overwrite_header(name: &str, value: &str) -> HeaderAddition {
    HeaderAddition::new(name, value, AppendAction::OverwriteIfExistsOrAdd)
        .expect("test input should be valid")
}
