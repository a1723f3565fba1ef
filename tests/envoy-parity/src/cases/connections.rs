//! Connection-level behaviour: `Expect: 100-continue`, stream cancellation, certificate rotation, the PROXY protocol,
//! keepalive, stream limits and maximum duration.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::case::{Case, Fixture};
use crate::client::http2::{Connection, send_http1};
use crate::client::{self, Request, Response};
use crate::config::{
    Resources, any_host, cluster, http, one_route, route_to, tcp, tls_inspector_listener, typed,
};
use crate::loopback::CaseScope;
use crate::tls;

const GROUP: &str = "connections";
/// Timeout of every wait, long enough for a loaded machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// An HTTP/2 stream that has been open for this long can be cancelled without counting towards the proxy's rapid reset
/// protection. Trireme requires an age of one second. Envoy effectively requires two seconds, because it rounds the
/// stream's age down to whole seconds.
const OLD_STREAM_AGE: Duration = Duration::from_millis(2_200);
/// A `max_connection_duration` that expires during the test.
const SHORT_DURATION: Duration = Duration::from_millis(300);
/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_MINUTES: u64 = 10;

pub fn cases() -> Vec<Case> {
    vec![
        expect_continue("100-continue", "/", false),
        expect_continue("proxied 100-continue without a route", "/elsewhere", true),
        expect_continue("100-continue without a route", "/elsewhere", false),
        cancelled(101),
        // Cancel 300 long-running HTTP/2 streams. That many cancellations would exceed the rapid reset limit if the
        // streams were new.
        cancelled(300),
        cancelled_in_the_log(),
        certificate_rotation(),
        proxy_protocol("HTTP", 1),
        proxy_protocol("HTTP", 2),
        proxy_protocol("TCP", 1),
        proxy_protocol("TCP", 2),
        tcp_keepalive("TCP keepalive enabled", true),
        tcp_keepalive("TCP keepalive disabled", false),
        streams(2, 3),
        streams(100, 1),
        max_duration("max_connection_duration exceeded", SHORT_DURATION, 2),
        max_duration(
            "max_connection_duration not exceeded",
            1_000 * SHORT_DURATION,
            1,
        ),
        tcp_max_duration(),
        egress(),
    ]
}

/// Polls `check` until it returns a value.
pub(super) async fn wait_until<T, F>(description: &str, check: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<Option<T>>>,
{
    let begin = Instant::now();
    while begin.elapsed() < WAIT_TIMEOUT {
        if let Some(found) = check().await? {
            return Ok(found);
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!(
        "timed out after {} s waiting until {description}",
        WAIT_TIMEOUT.as_secs()
    )
}

/// Waits until the requests with these numbers have reached an upstream.
async fn wait_for_arrival(fixture: &Fixture, numbers: std::ops::Range<usize>) -> Result<()> {
    wait_until("the requests reach an upstream", || {
        let all = numbers.clone().all(|it| !fixture.attempts(it).is_empty());
        std::future::ready(Ok(all.then_some(())))
    })
    .await
}

fn hanging_request() -> Request {
    Request::get("/").plan("*=hang")
}

/// Starts a request that never gets a response and waits until it reaches an upstream. Dropping `in_flight` cancels it.
async fn start_hanging_request(
    fixture: &Fixture,
    number: usize,
    in_flight: &mut JoinSet<Result<Response>>,
) -> Result<()> {
    let task_fixture = fixture.clone();
    in_flight.spawn(async move { task_fixture.send(number, &hanging_request()).await });
    wait_for_arrival(fixture, number..number + 1).await
}

/// Builds an HTTP route without a timeout to a cluster of all hosts. `extra` is merged into the cluster.
fn http_without_timeout(scope: &CaseScope, extra: Value) -> Resources {
    let cluster = cluster(scope, "a", &scope.hosts, extra);
    one_route(scope, json!({ "timeout": "0s" }), cluster)
}

/// Builds a TCP proxy to a cluster of all hosts. `proxy` is merged into the filter and `extra` into the cluster.
fn tcp_passthrough(scope: &CaseScope, mut proxy: Value, extra: Value) -> Resources {
    proxy["cluster"] = json!(scope.cluster("a"));
    Resources {
        listeners: vec![tcp(scope, proxy)],
        clusters: vec![cluster(scope, "a", &scope.hosts, extra)],
        ..Resources::default()
    }
}

fn protocol_options(options: Value) -> Value {
    let name = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
    json!({ "typed_extension_protocol_options": { name: typed(name, options) } })
}

fn at_most_streams(limit: u32) -> Value {
    let http2 = json!({ "http2_protocol_options": { "max_concurrent_streams": limit } });
    protocol_options(json!({ "explicit_http_config": http2 }))
}

fn seconds(duration: Duration) -> String {
    format!("{:.3}s", duration.as_secs_f64())
}

async fn connections_made(fixture: &Fixture, expected: u64) -> Result<Value> {
    let counters = fixture.counters("a", &["upstream_cx_total"]).await?;
    ensure!(counters["upstream_cx_total"] == expected, "{counters}");
    Ok(counters)
}

/// Creates a case in which the client sends the body only after the proxy's 100 (Continue).
fn expect_continue(name: &str, target: &'static str, is_proxied: bool) -> Case {
    let configuration = move |scope: &CaseScope| {
        let mut route = route_to(scope, "a", json!({}));
        route["match"] = json!({ "path": "/" });
        Resources {
            listeners: vec![http(
                scope,
                any_host(json!([route])),
                vec![],
                json!({ "proxy_100_continue": is_proxied }),
            )],
            clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
            ..Resources::default()
        }
    };
    Case::new(GROUP, name, 1, configuration, move |fixture| async move {
        let head = format!(
            "POST {target} HTTP/1.1\r\nhost: oracle.test\r\nx-key: {}\r\nexpect: 100-continue\r\ncontent-length: 4\r\n\r\n",
            fixture.key(0)
        );
        let mut stream = TcpStream::connect(fixture.scope.listener).await?;
        stream.write_all(head.as_bytes()).await?;
        let first = client::read_head(&mut stream, &mut Vec::new()).await?;
        let first = first
            .context("the connection closed without a response")?
            .line;
        if target != "/" {
            return Ok(json!({ "first": first }).into());
        }
        ensure!(first == "HTTP/1.1 100 Continue", "{first}");
        stream.write_all(b"body").await?;
        let response = client::receive(&mut stream, false).await?;
        let upstream = fixture.upstream_requests(0);
        let log = fixture.log(0).await?;
        ensure!(upstream[0]["request"]["body"] == "body", "{upstream}");
        Ok(json!({ "response": response.json(), "upstream": upstream, "log": log }).into())
    })
}

/// Creates a test case that cancels `count` long-running HTTP/2 streams at once. The proxy must not treat this as a
/// rapid reset attack, and must keep the connection open.
fn cancelled(count: usize) -> Case {
    let name = format!("{count} old streams cancelled at once");
    let configuration = |scope: &CaseScope| http_without_timeout(scope, at_most_streams(100));
    Case::new(GROUP, name, 1, configuration, move |fixture| async move {
        let connection = Connection::open(fixture.scope.listener).await?;
        let mut in_flight = JoinSet::new();
        for number in 0..count {
            let request = hanging_request().header("x-key", &fixture.key(number));
            let connection = connection.clone();
            in_flight.spawn(async move { connection.send(&request).await });
        }
        wait_for_arrival(&fixture, 0..count).await?;
        sleep(OLD_STREAM_AGE).await;
        ensure!(
            in_flight.try_join_next().is_none(),
            "a stream ended before it was cancelled"
        );
        in_flight.shutdown().await;
        wait_until("all cancelled streams have ended", || async {
            let active = fixture.http_counters(&["downstream_rq_active"]).await?;
            Ok((active["downstream_rq_active"] == 0).then_some(()))
        })
        .await?;
        let next = Request::get("/").header("x-key", &fixture.key(count));
        let next = connection.send(&next).await?;
        ensure!(next.status == 200, "{next:?}");
        Ok(json!({ "next": next.json(), "code": fixture.log(0).await?["code"] }).into())
    })
}

fn cancelled_in_the_log() -> Case {
    let name = "access log of a cancelled stream";
    let configuration = |scope: &CaseScope| http_without_timeout(scope, json!({}));
    Case::new(GROUP, name, 1, configuration, |fixture| async move {
        let connection = Connection::open(fixture.scope.listener).await?;
        let request = hanging_request().header("x-key", &fixture.key(0));
        tokio::select! {
            result = connection.send(&request) => bail!("the stream ended before it was cancelled: {result:?}"),
            arrival = wait_for_arrival(&fixture, 0..1) => arrival?,
        }
        Ok(json!(fixture.log_lines(1).await?).into())
    })
}

/// Returns an SDS secret with a new client certificate from the test CA. Also returns the same certificate in the
/// format in which the upstreams record it.
fn client_secret(name: &str) -> Result<(Value, String)> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let params = rcgen::CertificateParams::new(vec!["client.oracle.test".to_owned()])?;
    let certificate = params.signed_by(&key, &tls::identity().issuer)?;
    let secret = json!({ "name": name, "tls_certificate": {
        "certificate_chain": { "inline_string": certificate.pem() },
        "private_key": { "inline_string": key.serialize_pem() },
    } });
    Ok((secret, STANDARD.encode(certificate.der())))
}

/// Checks client certificate rotation in a connection pool that is never idle. The pool must present the new
/// certificate on new connections, and must keep its existing connections open.
fn certificate_rotation() -> Case {
    let configuration = |scope: &CaseScope| {
        let source = json!({ "ads": {}, "resource_api_version": "V3" });
        let context = typed(
            "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
            json!({ "sni": "a.oracle.test", "common_tls_context": {
                "tls_certificate_sds_secret_configs": [{ "name": scope.name, "sds_config": source }],
                "validation_context": { "trusted_ca": { "inline_string": tls::identity().ca_pem } },
            } }),
        );
        let socket = json!({ "name": "envoy.transport_sockets.tls", "typed_config": context });
        let first = client_secret(&scope.name).map(|(secret, _)| secret);
        Resources {
            secrets: first.into_iter().collect(),
            ..http_without_timeout(scope, json!({ "transport_socket": socket }))
        }
    };

    let name = "busy pool uses a rotated certificate";
    Case::new(GROUP, name, 1, configuration, |fixture| async move {
        let presented =
            |number| fixture.upstream_requests(number)[0]["request"]["tls"]["client"].clone();
        let mut in_flight = JoinSet::new();
        start_hanging_request(&fixture, 0, &mut in_flight).await?;
        ensure!(
            presented(0).is_string(),
            "the first connection presented no certificate"
        );
        let (secret, certificate) = client_secret(&fixture.scope.name)?;
        fixture.proxy.change(&Resources {
            secrets: vec![secret],
            ..Resources::default()
        })?;
        let begin = Instant::now();
        let last = Request::get("/").plan("*=200+connection:close");
        for number in 1.. {
            let response = fixture.send(number, &last).await?;
            ensure!(response.status == 200, "{response:?}");
            if presented(number) == certificate {
                break;
            }
            ensure!(
                begin.elapsed() < WAIT_TIMEOUT,
                "the proxy still presents the old certificate"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(json!({ "first request still active": in_flight.try_join_next().is_none() }).into())
    })
}

/// Creates a PROXY protocol case. The upstream must receive each client's own address in the PROXY header, even if the
/// proxy has an idle upstream connection that it opened for another client.
fn proxy_protocol(protocol: &'static str, version: u8) -> Case {
    let configuration = move |scope: &CaseScope| {
        let raw = "envoy.extensions.transport_sockets.raw_buffer.v3.RawBuffer";
        let inner = json!({ "name": "envoy.transport_sockets.raw_buffer", "typed_config": typed(raw, json!({})) });
        let wrapper = typed(
            "envoy.extensions.transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport",
            json!({ "config": { "version": format!("V{version}") }, "transport_socket": inner }),
        );
        let name = "envoy.transport_sockets.upstream_proxy_protocol";
        let extra = json!({ "transport_socket": { "name": name, "typed_config": wrapper } });
        match protocol {
            "TCP" => tcp_passthrough(scope, json!({}), extra),
            _ => http_without_timeout(scope, extra),
        }
    };

    let name = format!("{protocol} with PROXY protocol v{version}");
    Case::new(GROUP, name, 1, configuration, move |fixture| async move {
        let mut list = Vec::new();
        for number in 0..2 {
            let stream = TcpStream::connect(fixture.scope.listener).await?;
            let client = stream.local_addr()?.to_string();
            let request = Request::get("/").header("x-key", &fixture.key(number));
            let response = send_http1(stream, &request).await?;
            let mut received_requests = fixture.upstream_requests(number);
            ensure!(received_requests[0].is_object(), "{response:?}");
            let received = received_requests[0]["request"]["announced"].take();
            let expected = json!({ "version": version, "from": client, "to": "LISTENER" });
            ensure!(received == expected, "expected {expected}, got {received}");
            list.push(json!({ "response": response.json(), "upstream": received_requests }));
        }
        Ok(Value::from(list).into())
    })
}

/// Returns the upstream address for the proxy under test. Envoy and the Trireme proxy get different upstreams, so that
/// their connections can be told apart in `/proc/net/tcp`.
fn dedicated_upstream(scope: &CaseScope) -> SocketAddr {
    scope.hosts[usize::from(scope.side != "envoy")]
}

/// Returns the minutes until the next keepalive probe on the connection to `server`, 0 if keepalive is off, or `None`
/// while the connection is not idle.
fn minutes_to_probe(server: SocketAddr) -> Result<Option<u64>> {
    const ESTABLISHED: &str = "01";
    const TICKS_PER_MINUTE: u64 = 6_000;
    let SocketAddr::V4(server) = server else {
        bail!("{server} is not an IPv4 address");
    };
    let address = u32::from_ne_bytes(server.ip().octets());
    let remote = format!("{address:08X}:{:04X}", server.port());
    for line in std::fs::read_to_string("/proc/net/tcp")?.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        if let [_, _, to, ESTABLISHED, _, timer, ..] = fields[..]
            && to == remote
        {
            return Ok(match timer.split_once(':') {
                Some(("00", _)) => Some(0),
                Some(("02", left)) => {
                    Some(u64::from_str_radix(left, 16)?.div_ceil(TICKS_PER_MINUTE))
                }
                _ => None,
            });
        }
    }
    Ok(None)
}

fn tcp_keepalive(name: &str, enabled: bool) -> Case {
    let configuration = move |scope: &CaseScope| {
        let keepalive = json!({ "keepalive_time": 60 * KEEPALIVE_MINUTES, "keepalive_interval": 30, "keepalive_probes": 3 });
        let extra = match enabled {
            true => json!({ "upstream_connection_options": { "tcp_keepalive": keepalive } }),
            false => json!({}),
        };
        let cluster = cluster(scope, "a", &[dedicated_upstream(scope)], extra);
        one_route(scope, json!({}), cluster)
    };
    Case::new(GROUP, name, 2, configuration, move |fixture| async move {
        let status = fixture.send(0, &Request::get("/")).await?.status;
        let check = || std::future::ready(minutes_to_probe(dedicated_upstream(&fixture.scope)));
        let minutes = wait_until("the connection is idle", check).await?;
        let expected = if enabled { KEEPALIVE_MINUTES } else { 0 };
        ensure!(
            minutes == expected,
            "unexpected keepalive timer of {minutes} minutes"
        );
        Ok(json!({ "status": status, "minutes": minutes }).into())
    })
}

/// Creates a test case that opens six concurrent HTTP/2 streams, with at most `limit` streams allowed per upstream
/// connection. The proxy must open exactly `connections` upstream connections for them.
fn streams(limit: u32, connections: u64) -> Case {
    let name = format!("six streams, at most {limit} per connection");
    let configuration =
        move |scope: &CaseScope| http_without_timeout(scope, at_most_streams(limit));
    Case::new(GROUP, name, 1, configuration, move |fixture| async move {
        let mut in_flight = JoinSet::new();
        for number in 0..6 {
            start_hanging_request(&fixture, number, &mut in_flight).await?;
        }
        Ok(connections_made(&fixture, connections).await?.into())
    })
}

/// Creates a test case that sets the upstream `max_connection_duration` to `max`, and sends two requests more than
/// `SHORT_DURATION` apart. The proxy must open `connections` upstream connections for them.
fn max_duration(name: &str, max: Duration, connections: u64) -> Case {
    let configuration = move |scope: &CaseScope| {
        let options = json!({
            "common_http_protocol_options": { "max_connection_duration": seconds(max) },
            "explicit_http_config": { "http_protocol_options": {} },
        });
        http_without_timeout(scope, protocol_options(options))
    };
    Case::new(GROUP, name, 1, configuration, move |fixture| async move {
        let first = fixture.send(0, &Request::get("/")).await?;
        sleep(3 * SHORT_DURATION).await;
        let second = fixture.send(1, &Request::get("/")).await?;
        let counters = connections_made(&fixture, connections).await?;
        Ok(json!({ "responses": [first.json(), second.json()], "counters": counters }).into())
    })
}

/// Creates a case in which the TCP proxy closes a connection when it reaches its maximum duration, although neither the
/// client nor the upstream has closed it.
fn tcp_max_duration() -> Case {
    let configuration = |scope: &CaseScope| {
        let proxy = json!({ "max_downstream_connection_duration": seconds(SHORT_DURATION) });
        tcp_passthrough(scope, proxy, json!({}))
    };
    let name = "TCP max_downstream_connection_duration";
    Case::new(GROUP, name, 1, configuration, |fixture| async move {
        let response = fixture.send(0, &hanging_request()).await?;
        ensure!(response.duration > SHORT_DURATION / 2, "{response:?}");
        Ok(response.json().into())
    })
}

/// Creates a case with the configuration of a sidecar that has an `egressProxy`. A TLS connection whose SNI is a known
/// host name goes to that host's server. All other traffic is forwarded unchanged to the egress proxy.
fn egress() -> Case {
    let configuration = |scope: &CaseScope| {
        let chain = |name: &str| {
            tcp(scope, json!({ "cluster": scope.cluster(name) }))["filter_chains"][0].take()
        };
        let mut known = chain("known");
        known["filter_chain_match"] = json!({ "server_names": ["a.oracle.test"] });
        let mut listener = tls_inspector_listener(scope, json!([known]));
        listener["default_filter_chain"] = chain("egress");
        Resources {
            listeners: vec![listener],
            clusters: vec![
                cluster(scope, "known", &scope.hosts[..1], json!({})),
                cluster(scope, "egress", &scope.hosts[1..], json!({})),
            ],
            ..Resources::default()
        }
    };

    let name = "HTTPS and TCP to an egress proxy";
    Case::new(GROUP, name, 2, configuration, |fixture| async move {
        for (number, name) in ["a.oracle.test", "b.oracle.test"].into_iter().enumerate() {
            let stream = tls::connect(fixture.scope.listener, name, &["http/1.1"]).await?;
            let request = Request::get("/").header("x-key", &fixture.key(number));
            send_http1(stream, &request).await?;
        }
        fixture.send(2, &Request::get("/")).await?;
        let received_requests = [0, 1, 2].map(|number| fixture.upstream_requests(number));
        let hosts: Value = received_requests
            .iter()
            .map(|it| it[0]["host"].clone())
            .collect();
        ensure!(hosts == json!([0, 1, 1]), "{hosts}");
        Ok(json!(received_requests).into())
    })
}
