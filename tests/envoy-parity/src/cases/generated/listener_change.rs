//! Which open connections survive a change to a listener: every kind of connection, with every change to its filter chain.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use super::GROUP;
use crate::case::{Case, Fixture, Observation};
use crate::client::Request;
use crate::config::{
    Resources, any_host, cluster, http, policy, route_to, tcp, tls_inspector_listener, typed,
};
use crate::loopback::CaseScope;
use crate::tls;

const KINDS: [&str; 3] = ["tcp", "websocket", "keep-alive"];
const CHANGES: [&str; 4] = ["unchanged", "denied", "removed", "added"];
/// When the connections are probed after the change: during and after the 45 s for which a filter chain drains.
const PROBES: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(50)];

fn server_name(kind: &str, change: &str) -> String {
    format!("{kind}-{change}.chains.test")
}

fn chain(scope: &CaseScope, kind: &str, denies: bool) -> Value {
    let deny = |layer: &str| {
        Vec::from_iter(denies.then(|| policy(layer, "rules", "DENY", json!({ "any": true }))))
    };
    if kind == "tcp" {
        let proxy =
            tcp(scope, json!({ "cluster": scope.cluster("a") }))["filter_chains"][0]["filters"][0]
                .clone();
        let filters = [deny("network"), vec![proxy]].concat();
        return json!({ "filters": filters });
    }
    let routes = any_host(json!([route_to(scope, "a", json!({ "timeout": "0s" }))]));
    let manager = json!({ "upgrade_configs": [{ "upgrade_type": "websocket" }] });
    http(scope, routes, deny("http"), manager)["filter_chains"][0].clone()
}

fn listener(scope: &CaseScope, is_changed: bool) -> Value {
    let identity = tls::identity();
    let context = typed(
        "envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
        json!({ "common_tls_context": { "tls_certificates": [{
            "certificate_chain": { "inline_string": identity.certificate_pem },
            "private_key": { "inline_string": identity.key_pem },
        }] } }),
    );
    let absent = if is_changed { "removed" } else { "added" };
    let mut chains = Vec::new();
    for kind in KINDS {
        for change in CHANGES.into_iter().filter(|change| *change != absent) {
            let mut chain = chain(scope, kind, is_changed && change == "denied");
            chain["filter_chain_match"] = json!({ "server_names": [server_name(kind, change)] });
            chain["transport_socket"] =
                json!({ "name": "envoy.transport_sockets.tls", "typed_config": context });
            chains.push(chain);
        }
    }
    tls_inspector_listener(scope, chains.into())
}

/// Sends `bytes`, and returns true if a response that ends with `end` arrives.
async fn exchange(stream: &mut TlsStream<TcpStream>, bytes: &[u8], end: &[u8]) -> bool {
    let mut received = Vec::new();
    let mut is_open = stream.write_all(bytes).await.is_ok();
    while is_open && !received.ends_with(end) {
        is_open = stream
            .read_buf(&mut received)
            .await
            .is_ok_and(|count| count > 0);
    }
    is_open
}

async fn probe(stream: &mut TlsStream<TcpStream>, kind: &str) -> bool {
    match kind {
        "websocket" => exchange(stream, b"ping", b"ping").await,
        _ => exchange(stream, &Request::get("/").bytes(), b"host 0\n").await,
    }
}

async fn observe(fixture: Fixture) -> Result<Observation> {
    let mut connections = Vec::new();
    for kind in KINDS {
        for change in CHANGES.into_iter().filter(|change| *change != "added") {
            let name = server_name(kind, change);
            let mut stream = tls::connect(fixture.scope.listener, &name, &[]).await?;
            if kind == "websocket" {
                let upgrade = Request::get("/")
                    .header("connection", "upgrade")
                    .header("upgrade", "websocket");
                exchange(&mut stream, &upgrade.bytes(), b"\r\n\r\n").await;
            }
            ensure!(
                probe(&mut stream, kind).await,
                "{name} is closed before the change"
            );
            connections.push((name, kind, stream));
        }
    }

    let listeners = vec![listener(&fixture.scope, true)];
    fixture.proxy.change(&Resources {
        listeners,
        ..Resources::default()
    })?;
    let changed_at = tokio::time::Instant::now();
    let mut survivors = Vec::new();
    for delay in PROBES {
        tokio::time::sleep_until(changed_at + delay).await;
        // A proxy may close an idle HTTP connection at any time while its filter chain drains.
        let is_certain = |kind: &str| kind != "keep-alive" || delay == PROBES[1];
        for (name, kind, stream) in connections
            .iter_mut()
            .filter(|(_, kind, _)| is_certain(kind))
        {
            if probe(stream, kind).await {
                survivors.push(format!("{name} after {} s", delay.as_secs()));
            }
        }
    }
    ensure!(survivors.len() > KINDS.len(), "only {survivors:?} survived");
    Ok(json!(survivors).into())
}

pub fn case() -> Case {
    let configuration = |scope: &CaseScope| Resources {
        listeners: vec![listener(scope, false)],
        clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
        ..Resources::default()
    };
    Case::new(
        GROUP,
        "connections that survive a listener change",
        1,
        configuration,
        observe,
    )
}
