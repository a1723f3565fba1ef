//! Each certificate of `certificates.sh` as that of a client, and as that of a listener and an upstream.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::GROUP;
use crate::case::{Case, Fixture};
use crate::client::Request;
use crate::config::{Resources, any_host, cluster, http, route_to, tls_inspector_listener, typed};
use crate::loopback::CaseScope;

const NAMES: [&str; 17] = [
    "version-1",
    "pkcs1",
    "p256",
    "p384",
    "marked-as-ca",
    "server-only",
    "client-only",
    "revoked",
    "revoked-version-1",
    "untrusted",
    "untrusted-version-1",
    "chain",
    "issued-by-leaf",
    "issued-by-version-1",
    "expired",
    "expired-version-1",
    "self-signed",
];
const OPERATORS: [&str; 12] = [
    "SUBJECT",
    "ISSUER",
    "SERIAL",
    "URI_SAN",
    "DNS_SAN",
    "EMAIL_SAN",
    "IP_SAN",
    "FINGERPRINT_256",
    "FINGERPRINT_1",
    "CERT",
    "CERT_V_START",
    "CERT_V_END(%s)",
];

/// Returns the path of a file that the script creates. The script runs once for each pair of proxies.
fn path(scope: &CaseScope, name: &str) -> PathBuf {
    let directory = Path::new(&scope.access_log).with_file_name("certificates");
    if std::fs::create_dir(&directory).is_ok() {
        let mut script = Command::new("sh");
        let output = script
            .args(["-c", include_str!("certificates.sh")])
            .current_dir(&directory)
            .output();
        let output = output.expect("failed to run sh");
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    directory.join(name)
}

fn socket(direction: &str, context: Value) -> Value {
    let name = format!("envoy.extensions.transport_sockets.tls.v3.{direction}TlsContext");
    json!({ "name": "envoy.transport_sockets.tls", "typed_config": typed(&name, context) })
}

fn serving(scope: &CaseScope, name: &str) -> Value {
    let file = |extension: &str| json!({ "filename": path(scope, &format!("{name}.{extension}")) });
    json!({ "tls_certificates": [{ "certificate_chain": file("crt"), "private_key": file("key") }] })
}

fn validation(scope: &CaseScope, checks_revocation: bool) -> Value {
    let mut context = json!({ "trusted_ca": { "filename": path(scope, "trusted.crt") } });
    if checks_revocation {
        context["crl"] = json!({ "filename": path(scope, "ca.crl") });
    }
    context
}

/// Sends a request with OpenSSL, which also presents the certificates that rustls would not.
fn present(fixture: &Fixture, number: usize, name: &str) -> anyhow::Result<Value> {
    let output = Command::new("curl")
        .args([
            "--silent",
            "--insecure",
            "--noproxy",
            "*",
            "--max-time",
            "20",
            "--header",
        ])
        .arg(format!("x-key: {}", fixture.key(number)))
        .arg("--cert")
        .arg(path(&fixture.scope, &format!("{name}.crt")))
        .arg("--key")
        .arg(path(&fixture.scope, &format!("{name}.key")))
        .arg(format!("https://{}/", fixture.scope.listener))
        .output()?;
    Ok(
        json!({ "body": String::from_utf8_lossy(&output.stdout), "upstream": fixture.upstream_requests(number) }),
    )
}

fn clients(checks_revocation: bool) -> Case {
    let configuration = move |scope: &CaseScope| {
        let mut route = route_to(scope, "a", json!({}));
        let header = |(index, name)| json!({ "header": { "key": format!("x-{index}"), "value": format!("%DOWNSTREAM_PEER_{name}%") } });
        route["request_headers_to_add"] = OPERATORS.iter().enumerate().map(header).collect();
        let mut context = serving(scope, "p256");
        context["validation_context"] = validation(scope, checks_revocation);

        let mut listener = http(scope, any_host(json!([route])), vec![], json!({}));
        let context = json!({ "require_client_certificate": true, "common_tls_context": context });
        listener["filter_chains"][0]["transport_socket"] = socket("Downstream", context);
        Resources {
            listeners: vec![listener],
            clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
            ..Resources::default()
        }
    };
    let name = format!(
        "client certificates, {} a CRL",
        if checks_revocation { "with" } else { "without" }
    );
    Case::new(GROUP, name, 1, configuration, |fixture| async move {
        let present_all = move || {
            let each = NAMES.iter().enumerate();
            each.map(|(number, name)| Ok(((*name).to_owned(), present(&fixture, number, name)?)))
                .collect()
        };
        let observed: anyhow::Result<serde_json::Map<_, _>> =
            tokio::task::spawn_blocking(present_all).await?;
        Ok(Value::from(observed?).into())
    })
}

/// The proxy originates TLS to its own listener, which serves the certificate.
fn server(name: &'static str, checks_revocation: bool) -> Case {
    let configuration = move |scope: &CaseScope| {
        let chain = |to: &str| {
            let routes = any_host(json!([route_to(scope, to, json!({}))]));
            http(scope, routes, vec![], json!({}))["filter_chains"][0].clone()
        };
        let mut inner = chain("a");
        inner["filter_chain_match"] = json!({ "transport_protocol": "tls" });
        inner["transport_socket"] = socket(
            "Downstream",
            json!({ "common_tls_context": serving(scope, name) }),
        );
        let context = json!({ "common_tls_context": { "validation_context": validation(scope, checks_revocation) } });
        let originating = json!({ "transport_socket": socket("Upstream", context) });
        Resources {
            listeners: vec![tls_inspector_listener(scope, json!([inner, chain("self")]))],
            clusters: vec![
                cluster(scope, "a", &scope.hosts, json!({})),
                cluster(scope, "self", &[scope.listener], originating),
            ],
            ..Resources::default()
        }
    };
    let name = format!(
        "server certificate {name}, {} a CRL",
        if checks_revocation { "with" } else { "without" }
    );
    Case::new(GROUP, name, 1, configuration, |fixture| async move {
        Ok(json!(fixture.send(0, &Request::get("/")).await?.status).into())
    })
}

pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for checks_revocation in [false, true] {
        cases.push(clients(checks_revocation));
        cases.extend(NAMES.map(|name| server(name, checks_revocation)));
    }
    cases
}
