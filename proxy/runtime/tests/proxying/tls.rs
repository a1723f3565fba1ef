//! TLS tests: termination, origination, server verification, SNI passthrough and certificate rotation.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use trireme_proxy_core::config::{
    DownstreamTls, Filter, ForwardClientCert, ListenerFilters, RouteAction, SecretSource, Snapshot,
    StringMatch, StringMatcher, TcpProxy, UpstreamTls, ValidationContext,
};

use super::support::{
    Upstream, chain, cluster, forward, get, http, listener, manager, ok, proxy, reserve_address,
    responding, route, run, upstream,
};

struct TestCa {
    certificate: rcgen::Certificate,
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
}

impl TestCa {
    fn new() -> Self {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("key");
        let mut parameters = rcgen::CertificateParams::new(Vec::new()).expect("parameters");
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let certificate = parameters.self_signed(&key).expect("create the CA");
        Self {
            certificate,
            issuer: rcgen::Issuer::new(parameters, key),
        }
    }

    fn pem(&self) -> SecretSource {
        SecretSource::Inline(self.certificate.pem().into_bytes().into())
    }

    fn issue(&self, name: &str) -> (SecretSource, SecretSource) {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("key");
        let parameters = rcgen::CertificateParams::new(vec![name.to_owned()]).expect("parameters");
        let certificate = parameters
            .signed_by(&key, &self.issuer)
            .expect("certificate");
        let bytes = |text: String| SecretSource::Inline(text.into_bytes().into());
        (bytes(certificate.pem()), bytes(key.serialize_pem()))
    }

    fn client(&self) -> tokio_rustls::TlsConnector {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.certificate.der().clone()).expect("root");
        let config =
            rustls::ClientConfig::builder_with_provider(trireme_identity::crypto_provider().into())
                .with_safe_default_protocol_versions()
                .expect("ring supports the default TLS versions")
                .with_root_certificates(roots)
                .with_no_client_auth();
        tokio_rustls::TlsConnector::from(Arc::new(config))
    }
}

fn terminating(certificate: (SecretSource, SecretSource)) -> DownstreamTls {
    DownstreamTls {
        certificates: vec![certificate],
        validation: None,
        require_client_certificate: false,
        alpn: vec![Arc::from("h2"), Arc::from("http/1.1")],
        min_version: None,
        max_version: None,
        cipher_suites: Vec::new(),
    }
}

fn originating(ca: &TestCa, names: &[&str]) -> UpstreamTls {
    UpstreamTls {
        sni: Some(Arc::from("back.test")),
        auto_sni: false,
        auto_san_validation: false,
        certificate: None,
        validation: Some(ValidationContext {
            trusted_ca: Some(ca.pem()),
            subject_alt_names: names
                .iter()
                .map(|name| StringMatcher {
                    pattern: StringMatch::Exact(Arc::from(*name)),
                    ignore_case: false,
                })
                .collect(),
            ..ValidationContext::default()
        }),
        alpn: Vec::new(),
        min_version: None,
        max_version: None,
    }
}

/// Starts a second proxy that terminates TLS in front of a plaintext upstream.
async fn tls_upstream(
    ca: &TestCa,
    plaintext: &Upstream,
) -> (super::support::Proxy, std::net::SocketAddr) {
    let address = reserve_address();
    let list = vec![route("/", RouteAction::Forward(Box::new(forward("plain"))))];
    let mut secured = chain(Filter::Http(Arc::new(manager(list))));
    secured.tls = Some(Arc::new(terminating(ca.issue("back.test"))));
    let snapshot = Snapshot::default()
        .with_listener(listener("tls", address, vec![secured]))
        .with_cluster(cluster("plain", &[plaintext.address]));
    (proxy(snapshot, address).await, address)
}

#[test]
fn originates_and_terminates_tls() {
    run(async {
        let ca = TestCa::new();
        let back = responding(|request| {
            ok(if request.contains("x-forwarded-proto: ") {
                "seen"
            } else {
                ""
            })
        })
        .await;
        let (_inner, secured) = tls_upstream(&ca, &back).await;
        let mut backend = cluster("back", &[secured]);
        backend.tls = Some(Arc::new(originating(&ca, &["back.test"])));
        let outer = http(
            vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
            vec![backend],
        )
        .await;
        let response = get(outer.address, "/").await;
        assert_eq!(
            (response.status, &*response.body),
            (200, "seen"),
            "{response:?}"
        );
    });
}

#[test]
fn server_with_wrong_san_or_ca_is_rejected() {
    run(async {
        let ca = TestCa::new();
        let back = responding(|_| ok("")).await;
        let (_inner, secured) = tls_upstream(&ca, &back).await;
        for (trusted, names) in [(&ca, ["other.test"]), (&TestCa::new(), ["back.test"])] {
            let mut backend = cluster("back", &[secured]);
            backend.tls = Some(Arc::new(originating(trusted, &names)));
            let outer = http(
                vec![route("/", RouteAction::Forward(Box::new(forward("back"))))],
                vec![backend],
            )
            .await;
            let response = get(outer.address, "/").await;
            assert_eq!(response.status, 503);
            assert!(
                response
                    .body
                    .ends_with("reset reason: remote connection failure"),
                "{}",
                response.body
            );
        }
        assert!(back.requests.borrow().is_empty());
    });
}

#[test]
fn tls_client_is_served() {
    run(async {
        let ca = TestCa::new();
        let backend = responding(|_| ok("well")).await;
        let (_inner, secured) = tls_upstream(&ca, &backend).await;
        let stream = TcpStream::connect(secured).await.expect("connect");
        let name = ServerName::try_from("back.test").expect("name");
        let mut stream = ca.client().connect(name, stream).await.expect("handshake");
        stream
            .write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
            .await
            .expect("write");
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response).await;
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    });
}

#[test]
fn passthrough_routes_by_sni() {
    run(async {
        let ca = TestCa::new();
        let plain = responding(|_| ok("through")).await;
        let (_inner, secured) = tls_upstream(&ca, &plain).await;
        let closing_upstream = upstream(|stream, _| async move { drop(stream) }).await;
        let address = reserve_address();
        let tcp = |name: &str| {
            Filter::Tcp(Arc::new(TcpProxy {
                stat_prefix: Arc::from(name),
                cluster: Arc::from(name),
                weighted: Vec::new(),
                metadata_match: Vec::new(),
                idle_timeout: Duration::from_secs(60),
                max_connection_duration: None,
                max_connect_attempts: 1,
                hash_policy: Vec::new(),
                access_logs: Vec::new(),
            }))
        };
        let mut named = chain(tcp("named"));
        named.matches.server_names = vec![Arc::from("*.test")];
        let mut passing = listener("sni", address, vec![named]);
        passing.default_filter_chain = Some(chain(tcp("other")));
        passing.listener_filters = ListenerFilters {
            tls_inspector: true,
            ..ListenerFilters::default()
        };
        let snapshot = Snapshot::default()
            .with_listener(passing)
            .with_cluster(cluster("named", &[secured]))
            .with_cluster(cluster("other", &[closing_upstream.address]));
        let _proxy = proxy(snapshot, address).await;
        let stream = TcpStream::connect(address).await.expect("connect");
        let name = ServerName::try_from("back.test").expect("name");
        let mut stream = ca.client().connect(name, stream).await.expect("handshake");
        stream
            .write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
            .await
            .expect("write");
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response).await;
        assert!(response.ends_with("through"), "{response}");
        let stream = TcpStream::connect(address).await.expect("connect");
        let other = ServerName::try_from("elsewhere.example").expect("name");
        assert!(ca.client().connect(other, stream).await.is_err());
        assert_eq!(closing_upstream.connections.get(), 1);
    });
}

#[test]
fn active_pool_presents_rotated_certificate() {
    run(async {
        let ca = TestCa::new();
        let back = responding(ok_with_certificate).await;
        let address = reserve_address();
        let list = vec![route("/", RouteAction::Forward(Box::new(forward("plain"))))];
        let mut hcm = manager(list);
        hcm.forward_client_cert = ForwardClientCert::SanitizeSet;
        hcm.client_cert_details.dns = true;
        // Use a new connection for each request.
        hcm.max_requests_per_connection = Some(1);
        let mut secured = chain(Filter::Http(Arc::new(hcm)));
        let mut termination = terminating(ca.issue("back.test"));
        termination.require_client_certificate = true;
        termination.validation = Some(ValidationContext {
            trusted_ca: Some(ca.pem()),
            ..ValidationContext::default()
        });
        secured.tls = Some(Arc::new(termination));
        let inner = Snapshot::default()
            .with_listener(listener("tls", address, vec![secured]))
            .with_cluster(cluster("plain", &[back.address]));
        let _inner = proxy(inner, address).await;
        let mut backend = cluster("back", &[address]);
        let mut beginning = originating(&ca, &["back.test"]);
        let own = SecretSource::Sds(Arc::from("default"));
        beginning.certificate = Some((own.clone(), own));
        backend.tls = Some(Arc::new(beginning));
        let list = vec![route("/", RouteAction::Forward(Box::new(forward("back"))))];
        let outer_address = reserve_address();
        let outer = Snapshot::default()
            .with_listener(listener(
                "http",
                outer_address,
                vec![chain(Filter::Http(Arc::new(manager(list))))],
            ))
            .with_cluster(backend);
        let outer = proxy(outer, outer_address).await;
        let bytes = |source: SecretSource| match source {
            SecretSource::Inline(bytes) => bytes,
            other => panic!("{other:?}"),
        };
        for name in ["first.test", "second.test"] {
            let (certificate, key) = ca.issue(name);
            let secret = trireme_proxy::Secret {
                revocation_lists: None,
                certificate_chain: bytes(certificate),
                private_key: bytes(key),
                trusted_ca: Arc::from([].as_slice()),
            };
            let secrets = [(Arc::from("default"), Arc::new(secret))];
            outer.shared.set_secrets(&secrets.into_iter().collect());
            let response = get(outer_address, "/").await;
            assert!(
                response.body.ends_with(&format!("DNS={name}")),
                "{response:?}"
            );
        }
    });
}

fn ok_with_certificate(request: &str) -> String {
    let xfcc = request
        .lines()
        .find_map(|line| line.strip_prefix("x-forwarded-client-cert: "));
    ok(xfcc.unwrap_or("nobody"))
}
