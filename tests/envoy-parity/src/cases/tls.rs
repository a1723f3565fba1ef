//! TLS origination, termination and SNI passthrough.

use serde_json::{Value, json};

use crate::case::{Case, Fixture, Observation};
use crate::client::Request;
use crate::client::http2::{Connection, send_http1};
use crate::config::{
    Resources, any_host, cluster, http, http2, merged, route_to, tcp, tls_inspector_listener, typed,
};
use crate::loopback::CaseScope;
use crate::tls;

const GROUP: &str = "tls";
const SOCKET: &str = "envoy.transport_sockets.tls";

/// Builds a cluster's upstream TLS context, with `settings` merged in.
fn upstream(ca_pem: &str, settings: Value) -> Value {
    let base = json!({
        "sni": "a.oracle.test",
        "common_tls_context": { "validation_context": {
            "trusted_ca": { "inline_string": ca_pem },
            "match_typed_subject_alt_names": [{ "san_type": "DNS", "matcher": { "exact": "a.oracle.test" } }],
        } },
    });
    let context = typed(
        "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext",
        merged(base, settings),
    );
    json!({ "transport_socket": { "name": SOCKET, "typed_config": context } })
}

fn origination(name: &str, ca: fn() -> String, settings: Value, extra: Value) -> Case {
    managed(name, ca, settings, extra, json!({}))
}

/// Creates a test case in which the proxy connects to the upstream with TLS, like [`origination`]. The settings in
/// `manager` are merged into the HTTP connection manager.
fn managed(name: &str, ca: fn() -> String, settings: Value, extra: Value, manager: Value) -> Case {
    Case::exchanges(
        GROUP,
        format!("origination: {name}"),
        1,
        move |scope| Resources {
            listeners: vec![http(
                scope,
                any_host(json!([route_to(scope, "a", json!({}))])),
                vec![],
                manager.clone(),
            )],
            clusters: vec![cluster(
                scope,
                "a",
                &scope.hosts,
                merged(upstream(&ca(), settings.clone()), extra.clone()),
            )],
            ..Resources::default()
        },
        vec![
            Request::get("/"),
            Request::get("/").method("POST").body("x"),
        ],
    )
}

/// Builds a filter chain that proxies TCP connections to the Envoy cluster `to` if their SNI is one of `names`. If
/// `names` is empty, the chain matches all connections.
fn chain(scope: &CaseScope, names: &[&str], to: &str) -> Value {
    let listener = tcp(scope, json!({ "cluster": scope.cluster(to) }));
    let mut chain = listener["filter_chains"][0].clone();
    if !names.is_empty() {
        chain["filter_chain_match"] = json!({ "server_names": names });
    }
    chain
}

/// Connects with SNI `name` and returns the response and the upstream that served it.
async fn request_with_sni(fixture: &Fixture, number: usize, name: &str) -> anyhow::Result<Value> {
    let request = Request::get("/").header("x-key", &fixture.key(number));
    let Ok(stream) = tls::connect(fixture.scope.listener, name, &["http/1.1"]).await else {
        return Ok(json!({ "name": name, "answer": "closed" }));
    };
    let response = send_http1(stream, &request).await?;
    Ok(
        json!({ "name": name, "answer": response.json(), "upstream": fixture.upstream_requests(number) }),
    )
}

fn passthrough(name: &'static str, default: bool) -> Case {
    Case::new(
        GROUP,
        name,
        3,
        move |scope| {
            let mut chains = vec![
                chain(scope, &["a.oracle.test"], "a"),
                chain(scope, &["*.oracle.test"], "b"),
            ];
            if default {
                chains.push(chain(scope, &[], "c"));
            }
            Resources {
                listeners: vec![tls_inspector_listener(scope, chains.into())],
                clusters: ["a", "b", "c"]
                    .iter()
                    .zip(&scope.hosts)
                    .map(|(name, host)| cluster(scope, name, &[*host], json!({})))
                    .collect(),
                ..Resources::default()
            }
        },
        |fixture| async move {
            let mut list = Vec::new();
            let names = [
                "a.oracle.test",
                "b.oracle.test",
                "A.Oracle.Test",
                "oracle.test",
            ];
            for (number, name) in names.iter().enumerate() {
                list.push(request_with_sni(&fixture, number, name).await?);
            }
            Ok(Observation {
                exact: list.into(),
                ..Observation::default()
            })
        },
    )
}

/// Returns the case in which the proxy terminates TLS and the client's ALPN list selects the protocol.
fn termination() -> Case {
    Case::new(
        GROUP,
        "termination: protocol selected by ALPN",
        1,
        |scope| {
            let identity = tls::identity();
            let context = typed(
                "envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
                json!({ "common_tls_context": {
                    "alpn_protocols": ["h2", "http/1.1"],
                    "tls_certificates": [{
                        "certificate_chain": { "inline_string": identity.certificate_pem },
                        "private_key": { "inline_string": identity.key_pem },
                    }],
                } }),
            );
            let mut listener = http(
                scope,
                any_host(json!([route_to(scope, "a", json!({}))])),
                vec![],
                json!({}),
            );
            listener["filter_chains"][0]["transport_socket"] =
                json!({ "name": SOCKET, "typed_config": context });
            Resources {
                listeners: vec![listener],
                clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
                ..Resources::default()
            }
        },
        |fixture| async move {
            let mut list = Vec::new();
            let offers: [&[&str]; 4] = [&["h2", "http/1.1"], &["http/1.1"], &[], &["h2"]];
            for (number, offer) in offers.iter().enumerate() {
                let stream = tls::connect(fixture.scope.listener, "oracle.test", offer).await?;
                let chosen = stream.get_ref().1.alpn_protocol().map(<[u8]>::to_vec);
                let request = Request::get("/").header("x-key", &fixture.key(number));
                let response = if chosen.as_deref() == Some(b"h2") {
                    Connection::over(stream).await?.send(&request).await?
                } else {
                    send_http1(stream, &request).await?
                };
                list.push(json!({
                    "offered": offer,
                    "chosen": chosen.map(|name| String::from_utf8_lossy(&name).into_owned()),
                    "response": response.json(),
                    "upstream": fixture.upstream_requests(number),
                    "log": fixture.log(number).await?,
                }));
            }
            Ok(Observation {
                exact: list.into(),
                ..Observation::default()
            })
        },
    )
}

/// Creates a test case in which the proxy terminates TLS and asks for a client certificate. The case connects once
/// without a certificate, and once with a certificate from the test CA.
fn client_certificates(name: &str, required: bool, validation: Value, manager: Value) -> Case {
    Case::new(
        GROUP,
        format!("termination: {name}"),
        1,
        move |scope| {
            let identity = tls::identity();
            let trusted = json!({ "trusted_ca": { "inline_string": identity.ca_pem } });
            let context = typed(
                "envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
                json!({ "require_client_certificate": required, "common_tls_context": {
                    "validation_context": merged(trusted, validation.clone()),
                    "tls_certificates": [{
                        "certificate_chain": { "inline_string": identity.certificate_pem },
                        "private_key": { "inline_string": identity.key_pem },
                    }],
                } }),
            );
            let mut listener = http(
                scope,
                any_host(json!([route_to(scope, "a", json!({}))])),
                vec![],
                manager.clone(),
            );
            listener["filter_chains"][0]["transport_socket"] =
                json!({ "name": SOCKET, "typed_config": context });
            Resources {
                listeners: vec![listener],
                clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
                ..Resources::default()
            }
        },
        |fixture| async move {
            let mut list = Vec::new();
            for (number, presents_cert) in [false, true].into_iter().enumerate() {
                let request = Request::get("/")
                    .header("x-key", &fixture.key(number))
                    .header("x-forwarded-client-cert", "Hash=mine");
                // If the proxy rejects the client certificate, it closes the connection only after the client already
                // considers the handshake complete. The failure then appears when the request is sent.
                let attempt = async {
                    let to = fixture.scope.listener;
                    let stream = tls::connect_as(to, "oracle.test", &[], presents_cert).await?;
                    send_http1(stream, &request).await
                };
                let status = attempt.await.map_or(0, |response| response.status);
                list.push(
                    json!({ "shows": presents_cert, "status": status, "upstream": fixture.upstream_requests(number) }),
                );
            }
            Ok(Observation {
                exact: list.into(),
                ..Observation::default()
            })
        },
    )
}

/// Builds a SAN matcher for one DNS name.
fn san_matcher(name: &str) -> Value {
    json!({ "match_typed_subject_alt_names": [{ "san_type": "DNS", "matcher": { "exact": name } }] })
}

/// With `auto_san_validation`, the upstream's certificate must be valid for the request's authority.
fn auto_sni() -> Case {
    let options = typed(
        "envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
        json!({ "explicit_http_config": { "http_protocol_options": {} },
            "upstream_http_protocol_options": { "auto_sni": true, "auto_san_validation": true } }),
    );
    let ca = || tls::identity().ca_pem.clone();
    let any = json!({ "sni": null,
        "common_tls_context": { "validation_context": { "match_typed_subject_alt_names": null } } });
    Case::exchanges(
        GROUP,
        "origination: SNI and SAN from the request",
        1,
        move |scope| Resources {
            listeners: vec![http(
                scope,
                any_host(json!([route_to(scope, "a", json!({}))])),
                vec![],
                json!({}),
            )],
            clusters: vec![cluster(
                scope,
                "a",
                &scope.hosts,
                merged(
                    upstream(&ca(), any.clone()),
                    json!({ "typed_extension_protocol_options": {
                        "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": options } }),
                ),
            )],
            ..Resources::default()
        },
        ["b.oracle.test", "c.oracle.test", "a.oracle.test:8443"]
            .map(|host| Request::get("/").header("host", host))
            .to_vec(),
    )
}

pub fn cases() -> Vec<Case> {
    let trusted = || tls::identity().ca_pem.clone();
    let untrusted = || tls::untrusted_ca().unwrap_or_default();
    let alpn = |names: Value| json!({ "common_tls_context": { "alpn_protocols": names } });
    let other_name = json!({ "common_tls_context": { "validation_context": {
        "match_typed_subject_alt_names": [{ "san_type": "DNS", "matcher": { "exact": "c.oracle.test" } }],
    } } });
    vec![
        origination("HTTP/1.1", trusted, json!({}), json!({})),
        origination("HTTP/2", trusted, alpn(json!(["h2"])), http2()),
        managed(
            "HTTP/2, scheme matches the upstream",
            trusted,
            alpn(json!(["h2"])),
            http2(),
            json!({ "scheme_header_transformation": { "match_upstream": true } }),
        ),
        managed(
            "HTTP/2, scheme overwritten",
            trusted,
            alpn(json!(["h2"])),
            http2(),
            json!({ "scheme_header_transformation": { "scheme_to_overwrite": "https" } }),
        ),
        origination("without SNI", trusted, json!({ "sni": null }), json!({})),
        origination(
            "with another SNI",
            trusted,
            json!({ "sni": "b.oracle.test" }),
            json!({}),
        ),
        origination("untrusted CA", untrusted, json!({}), json!({})),
        origination("SAN mismatch", trusted, other_name, json!({})),
        passthrough("passthrough by SNI", false),
        passthrough("passthrough with a default chain", true),
        termination(),
        auto_sni(),
        client_certificates("optional client certificate", false, json!({}), json!({})),
        client_certificates("required client certificate", true, json!({}), json!({})),
        client_certificates(
            "client SAN matches",
            true,
            san_matcher("b.oracle.test"),
            json!({ "forward_client_cert_details": "SANITIZE_SET",
                "set_current_client_cert_details": { "subject": true, "cert": true, "uri": true, "dns": true } }),
        ),
        client_certificates(
            "client SAN mismatch",
            true,
            san_matcher("c.oracle.test"),
            json!({}),
        ),
        client_certificates(
            "client certificate hash mismatch",
            true,
            json!({ "verify_certificate_hash": ["00".repeat(32)] }),
            json!({}),
        ),
        client_certificates(
            "x-forwarded-client-cert appended",
            false,
            json!({}),
            json!({ "forward_client_cert_details": "APPEND_FORWARD",
                "set_current_client_cert_details": { "dns": true } }),
        ),
    ]
}
