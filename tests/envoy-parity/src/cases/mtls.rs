//! Parity tests for mTLS listeners, with `openssl s_client` as the client. They check which client certificates the
//! proxy accepts, and which identity it derives from each.

use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use rcgen::{CertificateParams, KeyPair, SanType};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::case::{Case, Fixture};
use crate::config::{Resources, any_host, cluster, http, policy, route_to, typed};
use crate::loopback::CaseScope;
use crate::tls;

const GROUP: &str = "identities";
/// The only TLS 1.2 cipher suite that the listener allows.
const SUITE: &str = "ECDHE-ECDSA-AES128-GCM-SHA256";
const WEB: &str = "spiffe://cluster.local/ns/shop/sa/web";

#[derive(Clone, Copy)]
enum Signer {
    TrustedCa,
    /// An untrusted CA with the same name as the trusted one.
    UntrustedCa,
    SelfSigned,
}

/// Returns a PEM certificate and key. `minutes` gives the start and end of its validity, relative to the current time.
fn credential(identity: &str, signer: Signer, minutes: [i64; 2]) -> Result<String> {
    let now_s = UNIX_EPOCH.elapsed()?.as_secs();
    let mut params = CertificateParams::default();
    [params.not_before, params.not_after] = minutes.map(|it| {
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now_s.saturating_add_signed(it * 60))
    });
    params.subject_alt_names = vec![SanType::URI(identity.try_into()?)];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate = match signer {
        Signer::TrustedCa => params.signed_by(&key, &tls::identity().issuer)?,
        Signer::UntrustedCa => params.signed_by(&key, &tls::generate()?.issuer)?,
        Signer::SelfSigned => params.self_signed(&key)?,
    };
    Ok(certificate.pem() + &key.serialize_pem())
}

/// Configures a listener that accepts connections from the trust domain and authorizes requests from the namespace
/// `shop`.
fn strict(scope: &CaseScope) -> Resources {
    let identity = tls::identity();
    let context = json!({ "require_client_certificate": true, "common_tls_context": {
        "tls_params": { "cipher_suites": [SUITE] },
        "tls_certificates": [{ "certificate_chain": { "inline_string": identity.certificate_pem }, "private_key": { "inline_string": identity.key_pem } }],
        "validation_context": { "trusted_ca": { "inline_string": identity.ca_pem },
            "match_typed_subject_alt_names": [{ "san_type": "URI", "matcher": { "prefix": "spiffe://cluster.local/" } }] },
    } });
    let of_shop = json!({ "authenticated": { "principal_name": { "safe_regex": { "regex": ".*/ns/shop/.*" } } } });
    let manager = json!({ "forward_client_cert_details": "SANITIZE_SET", "set_current_client_cert_details": { "uri": true } });
    let routes = any_host(json!([route_to(scope, "a", json!({}))]));
    let mut listener = http(
        scope,
        routes,
        vec![policy("http", "rules", "ALLOW", of_shop)],
        manager,
    );
    let context = typed(
        "envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext",
        context,
    );
    listener["filter_chains"][0]["transport_socket"] =
        json!({ "name": "envoy.transport_sockets.tls", "typed_config": context });
    Resources {
        listeners: vec![listener],
        clusters: vec![cluster(scope, "a", &scope.hosts, json!({}))],
        ..Resources::default()
    }
}

/// Sends a request with `openssl s_client` and returns all of its output.
async fn s_client(
    fixture: &Fixture,
    number: usize,
    options: &[&str],
    credential: &str,
) -> Result<String> {
    let file = format!("{}.{}.pem", fixture.scope.access_log, fixture.scope.name);
    let mut command = Command::new("openssl");
    command.args([
        "s_client",
        "-quiet",
        "-connect",
        &fixture.scope.listener.to_string(),
    ]);
    command.args(options);
    if !credential.is_empty() {
        tokio::fs::write(&file, credential).await?;
        command.args(["-cert", &file]);
    }

    // Do not load the system CA bundle, because loading the bundle would take longer than the rest of this `openssl
    // s_client` run.
    command
        .args(["-no-CAfile", "-no-CApath"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    let mut client = command
        .kill_on_drop(true)
        .spawn()
        .context("failed to run openssl")?;
    let request = format!(
        "GET / HTTP/1.1\r\nhost: a\r\nx-key: {}\r\nconnection: close\r\n\r\n",
        fixture.key(number)
    );

    // Ignore write errors, because openssl may already have exited if the proxy rejected the TLS handshake.
    let _ = client
        .stdin
        .take()
        .context("openssl has no stdin")?
        .write_all(request.as_bytes())
        .await;
    let output = client.wait_with_output().await?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// Creates a test case that connects with the client certificate and key in `credential`, once with TLS 1.2 and once
/// with TLS 1.3. `status` is the expected HTTP status, or `None` if the handshake must fail.
fn case(name: &str, credential: Result<String>, status: Option<&'static str>) -> Case {
    let credential = credential.map_err(|error| error.to_string());
    Case::new(GROUP, name, 1, strict, move |fixture| {
        let credential = credential.clone();
        async move {
            let credential = credential.map_err(anyhow::Error::msg)?;
            for (number, version) in ["-tls1_2", "-tls1_3"].into_iter().enumerate() {
                let output_text = s_client(&fixture, number, &[version], &credential).await?;
                let actual = output_text
                    .strip_prefix("HTTP/1.1 ")
                    .and_then(|rest| rest.get(..3));
                // `depth=0` in openssl's output shows that the handshake got far enough for the client to receive the
                // server's certificate.
                ensure!(
                    actual == status && output_text.contains("depth=0"),
                    "{version}: {output_text}"
                );
            }
            Ok(json!([fixture.upstream_requests(0), fixture.upstream_requests(1)]).into())
        }
    })
}

pub fn cases() -> Vec<Case> {
    let now = [-5, 60];
    let issued_to = |identity| credential(identity, Signer::TrustedCa, now);
    vec![
        case("authorized identity", issued_to(WEB), Some("200")),
        case(
            "another namespace",
            issued_to("spiffe://cluster.local/ns/bank/sa/web"),
            Some("403"),
        ),
        case(
            "another trust domain",
            issued_to("spiffe://cluster.local.test/ns/shop/sa/web"),
            None,
        ),
        case(
            "expired certificate",
            credential(WEB, Signer::TrustedCa, [-60, -2]),
            None,
        ),
        case(
            "certificate not yet valid",
            credential(WEB, Signer::TrustedCa, [15, 60]),
            None,
        ),
        case(
            "untrusted CA",
            credential(WEB, Signer::UntrustedCa, now),
            None,
        ),
        case(
            "self-signed",
            credential(WEB, Signer::SelfSigned, now),
            None,
        ),
        Case::new(
            GROUP,
            "disallowed cipher suite",
            1,
            strict,
            move |fixture| async move {
                let credential = credential(WEB, Signer::TrustedCa, now)?;
                for (number, suite) in [SUITE, "ECDHE-ECDSA-AES256-GCM-SHA384"]
                    .into_iter()
                    .enumerate()
                {
                    let output_text = s_client(
                        &fixture,
                        number,
                        &["-tls1_2", "-cipher", suite],
                        &credential,
                    )
                    .await?;
                    ensure!(
                        output_text.starts_with("HTTP/1.1 200") == (suite == SUITE),
                        "{suite}: {output_text}"
                    );
                }
                Ok(fixture.upstream_requests(1).into())
            },
        ),
        case("none", Ok(String::new()), None),
    ]
}
