//! Tests of the API over real sockets: TLS, HTTP/1.1, HTTP/2 and gRPC on one port.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use trireme_proto::v1;
use trireme_proto::v1::resources_client::ResourcesClient;

use crate::cluster::{CONFIG_MAPS, Cluster, PODS, TEST_TIMEOUT, config_map, pod};

pub struct TestCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

pub struct Pair {
    certificate: rcgen::Certificate,
    key: KeyPair,
}

impl TestCa {
    fn new() -> TestCa {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(DnType::CommonName, "test CA");
        TestCa {
            issuer: CertifiedIssuer::self_signed(
                params,
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            )
            .unwrap(),
        }
    }

    pub fn issue(&self, user: &str, group: &str) -> Pair {
        self.issue_from_year(user, group, 1975)
    }

    fn issue_from_year(&self, user: &str, group: &str, year: i32) -> Pair {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.not_before = rcgen::date_time_ymd(year, 1, 1);
        params.distinguished_name.push(DnType::CommonName, user);
        params
            .distinguished_name
            .push(DnType::OrganizationName, group);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        Pair { certificate, key }
    }

    fn roots(&self) -> Arc<rustls::RootCertStore> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        Arc::new(roots)
    }
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(trireme_identity::crypto_provider())
}

fn chain(pair: &Pair) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let key = PrivateKeyDer::try_from(pair.key.serialize_der()).unwrap();
    (vec![pair.certificate.der().clone()], key)
}

pub struct TestServer {
    pub cluster: Cluster,
    pub ca: TestCa,
    address: SocketAddr,
    pub shutdown: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

async fn serve(adjust: impl FnOnce(&mut trireme_api::ApiConfig)) -> TestServer {
    serve_cluster(Cluster::with(adjust).await).await
}

pub async fn serve_cluster(cluster: Cluster) -> TestServer {
    let ca = TestCa::new();
    let verifier =
        rustls::server::WebPkiClientVerifier::builder_with_provider(ca.roots(), provider())
            .allow_unauthenticated()
            .build()
            .unwrap();
    serve_with_verifier(cluster, ca, verifier).await
}

async fn serve_with_verifier(
    cluster: Cluster,
    ca: TestCa,
    verifier: Arc<dyn rustls::server::danger::ClientCertVerifier>,
) -> TestServer {
    let (certificates, key) = chain(&ca.issue("server", "servers"));
    let mut tls = rustls::ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(certificates, key)
        .unwrap();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let shutdown = CancellationToken::new();
    let server = tokio::spawn(trireme_api::serve(
        listener,
        Arc::new(tls),
        cluster.api.clone(),
        shutdown.clone(),
    ));
    TestServer {
        cluster,
        ca,
        address,
        shutdown,
        server,
    }
}

impl TestServer {
    pub async fn request(
        &self,
        client: Option<&Pair>,
        http2: bool,
        method: &str,
        path: &str,
        body: impl Into<Bytes>,
    ) -> (u16, Value) {
        let stream = self.dial(client, http2).await;
        let io = TokioIo::new(stream);
        let uri = if http2 {
            format!("https://{}{path}", self.address)
        } else {
            path.to_owned()
        };
        let request = http::Request::builder()
            .method(method)
            .uri(uri)
            .header("host", self.address.to_string())
            .header("content-type", "application/json")
            .body(Full::new(body.into()))
            .unwrap();

        let response = if http2 {
            let (mut sender, connection) =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), io)
                    .await
                    .unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await.unwrap()
        } else {
            let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await.unwrap();
            tokio::spawn(connection);
            sender.send_request(request).await.unwrap()
        };

        assert!(response.headers().contains_key("date"), "{response:?}");
        let code = response.status().as_u16();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        (code, serde_json::from_slice(&bytes).unwrap_or(Value::Null))
    }

    pub async fn dial(
        &self,
        client: Option<&Pair>,
        http2: bool,
    ) -> tokio_rustls::client::TlsStream<tokio::net::TcpStream> {
        let builder = rustls::ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(self.ca.roots());
        let mut tls = match client {
            Some(pair) => {
                let (certificates, key) = chain(pair);
                builder.with_client_auth_cert(certificates, key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        tls.alpn_protocols = vec![if http2 {
            b"h2".to_vec()
        } else {
            b"http/1.1".to_vec()
        }];
        let tcp = tokio::net::TcpStream::connect(self.address).await.unwrap();
        let name = ServerName::try_from("127.0.0.1").unwrap();
        tokio_rustls::TlsConnector::from(Arc::new(tls))
            .connect(name, tcp)
            .await
            .unwrap()
    }

    /// Returns a gRPC channel that uses a single connection.
    pub async fn channel(&self, client: Option<&Pair>) -> Channel {
        let mut stream = Some(TokioIo::new(self.dial(client, true).await));
        let connector = tower::service_fn(move |_| {
            let stream = stream
                .take()
                .ok_or_else(|| std::io::Error::other("one connection only"));
            async move { stream }
        });
        Endpoint::from_static("http://server")
            .connect_with_connector(connector)
            .await
            .unwrap()
    }
}

pub fn resource(plural: &str) -> Option<v1::Resource> {
    Some(v1::Resource {
        resource: plural.to_owned(),
        version: "v1".to_owned(),
        ..v1::Resource::default()
    })
}

fn message(value: &Value) -> Option<v1::Object> {
    Some(v1::Object {
        json: value.to_string().into(),
    })
}

fn decode(object: &v1::Object) -> Value {
    serde_json::from_slice(&object.json).unwrap()
}

#[tokio::test]
async fn both_http_versions_carry_the_certificates_identity() {
    let server = serve(|_| {}).await;
    let admin = server.ca.issue("root", "system:masters");
    let eve = server.ca.issue("eve", "people");
    for http2 in [false, true] {
        let name = format!("over-{http2}");
        let body = config_map(&name, "1").to_string();
        let (code, created) = server
            .request(Some(&admin), http2, "POST", CONFIG_MAPS, body)
            .await;
        assert_eq!(
            (code, created["metadata"]["name"].as_str()),
            (201, Some(name.as_str()))
        );

        let (code, rejected) = server
            .request(Some(&eve), http2, "GET", CONFIG_MAPS, "")
            .await;
        assert_eq!(code, 403);
        assert!(
            rejected["message"]
                .as_str()
                .unwrap()
                .contains("User \"eve\"")
        );
        assert_eq!(
            server.request(None, http2, "GET", CONFIG_MAPS, "").await.0,
            401
        );
        assert_eq!(
            server.request(None, http2, "GET", "/readyz", "").await.0,
            200
        );

        let big = config_map("big", &"x".repeat(1_600_000)).to_string();
        let (code, rejected) = server
            .request(Some(&admin), http2, "POST", CONFIG_MAPS, big)
            .await;
        assert_eq!(
            (code, rejected["reason"].as_str()),
            (413, Some("RequestEntityTooLarge"))
        );
    }

    // A certificate from an untrusted CA fails the TLS handshake.
    let untrusted = TestCa::new().issue("root", "system:masters");
    let rejected = tokio::spawn(async move {
        server
            .request(Some(&untrusted), false, "GET", CONFIG_MAPS, "")
            .await
    })
    .await;
    assert!(rejected.is_err());
}

#[tokio::test]
async fn grpc_writes_pass_through_admission() {
    let cluster =
        Cluster::with_admission_plugins(crate::admission_plugins::rejecting_plugins(), |_| {})
            .await;
    let server = serve_cluster(cluster).await;
    let admin = server.ca.issue("admin", "system:masters");
    let mut client = ResourcesClient::new(server.channel(Some(&admin)).await);
    let create = v1::CreateRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        object: message(&config_map("a", "1")),
        ..Default::default()
    };
    let rejected = client.create(create).await.unwrap_err();
    assert_eq!(rejected.code(), tonic::Code::InvalidArgument);
    assert_eq!(
        rejected.message(),
        "admission \"never\" denied the request: never"
    );
}

#[tokio::test]
async fn grpc_supports_warnings_tables_and_delete_collection() {
    let server = serve(|_| {}).await;
    let admin = server.ca.issue("root", "system:masters");
    let mut client = ResourcesClient::new(server.channel(Some(&admin)).await);
    let mut odd = config_map("a", "1");
    odd["dada"] = json!({"key": "1"});
    let mut create = v1::CreateRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        object: message(&odd),
        ..Default::default()
    };
    let rejected = client.create(create.clone()).await.unwrap_err();
    assert_eq!(rejected.code(), tonic::Code::InvalidArgument);
    create.validation = v1::Validation::Warn.into();
    let created = client.create(create).await.unwrap();
    let warned = created.metadata().get_bin("trireme-warning-bin").unwrap();
    let warned = warned.to_bytes().unwrap();
    assert_eq!(&warned[..], b"unknown field \"dada\"");

    let selected = v1::TableRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        field_selector: "metadata.name=a".into(),
        ..Default::default()
    };
    let one = v1::TableRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        name: "a".into(),
        include_object: "None".into(),
        ..Default::default()
    };
    for (request, has_object) in [(selected, true), (one, false)] {
        let table = decode(&client.table(request).await.unwrap().into_inner());
        assert_eq!(table["kind"], "Table");
        assert_eq!(table["rows"][0]["cells"][0], "a");
        assert_eq!(table["rows"][0]["object"].is_object(), has_object);
    }

    let get = v1::GetRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        name: "a".into(),
        ..Default::default()
    };
    let mut delete = v1::DeleteCollectionRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        field_selector: "metadata.name=a".into(),
        dry_run: true,
        ..Default::default()
    };
    for dry_run in [true, false] {
        delete.dry_run = dry_run;
        let deleted = client.delete_collection(delete.clone()).await.unwrap();
        assert_eq!(deleted.into_inner().items.len(), 1);
        assert_eq!(client.get(get.clone()).await.is_ok(), dry_run);
    }
}

#[tokio::test]
async fn grpc_matches_rest_semantics() {
    let server = serve(|_| {}).await;
    let admin = server.ca.issue("root", "system:masters");
    let mut client = ResourcesClient::new(server.channel(Some(&admin)).await);
    let watch = v1::WatchRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        bookmarks: true,
        ..Default::default()
    };
    let mut watch = client.watch(watch).await.unwrap().into_inner();
    let first = watch.message().await.unwrap().unwrap();
    assert_eq!(first.r#type(), v1::watch_event::Type::Bookmark);

    let create = v1::CreateRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        object: message(&config_map("a", "1")),
        ..Default::default()
    };
    let created = decode(&client.create(create.clone()).await.unwrap().into_inner());
    let again = client.create(create).await.unwrap_err();
    assert_eq!(again.code(), tonic::Code::AlreadyExists);
    let status = again
        .metadata()
        .get_bin("trireme-status-bin")
        .unwrap()
        .to_bytes()
        .unwrap();
    let status: Value = serde_json::from_slice(&status).unwrap();
    assert_eq!(
        (status["code"].as_u64(), status["reason"].as_str()),
        (Some(409), Some("AlreadyExists"))
    );
    let event = watch.message().await.unwrap().unwrap();
    assert_eq!(event.r#type(), v1::watch_event::Type::Added);
    assert_eq!(decode(event.object.as_ref().unwrap()), created);

    let patch = v1::PatchRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        name: "a".into(),
        r#type: v1::patch_request::Type::Merge.into(),
        patch: json!({"data": {"key": "2"}}).to_string().into(),
        ..Default::default()
    };
    let patched = decode(&client.patch(patch).await.unwrap().into_inner());
    assert_eq!(patched["data"]["key"], "2");
    let list = v1::ListRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        ..Default::default()
    };
    let list = client.list(list).await.unwrap().into_inner();
    assert_eq!(list.items.len(), 1);
    assert_eq!(decode(&list.items[0]), patched);
    let delete = v1::DeleteRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        name: "a".into(),
        uid: "other".into(),
        ..Default::default()
    };
    assert_eq!(
        client.delete(delete.clone()).await.unwrap_err().code(),
        tonic::Code::Aborted
    );
    let delete = v1::DeleteRequest {
        uid: String::new(),
        ..delete
    };
    assert!(client.delete(delete).await.unwrap().into_inner().deleted);
    let get = v1::GetRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        name: "a".into(),
        ..Default::default()
    };
    assert_eq!(
        client.get(get.clone()).await.unwrap_err().code(),
        tonic::Code::NotFound
    );

    let mut anonymous = ResourcesClient::new(server.channel(None).await);
    assert_eq!(
        anonymous.get(get.clone()).await.unwrap_err().code(),
        tonic::Code::Unauthenticated
    );
    let eve = server.ca.issue("eve", "people");
    let mut eve = ResourcesClient::new(server.channel(Some(&eve)).await);
    assert_eq!(
        eve.get(get).await.unwrap_err().code(),
        tonic::Code::PermissionDenied
    );

    // The health service allows anonymous calls.
    let mut health = tonic_health::pb::health_client::HealthClient::new(server.channel(None).await);
    let serving = health
        .check(tonic_health::pb::HealthCheckRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        serving.status(),
        tonic_health::pb::health_check_response::ServingStatus::Serving
    );
}

#[tokio::test]
async fn grpc_calls_go_through_flow_control() {
    let server = serve(|config| config.limits.max_requests = 0).await;
    crate::flowcontrol::assign_to_catch_all(&server.cluster, "eve").await;
    let eve = server.ca.issue("eve", "people");
    let mut client = ResourcesClient::new(server.channel(Some(&eve)).await);
    let list = v1::ListRequest {
        resource: resource("configmaps"),
        ..Default::default()
    };
    let rejected = client.list(list).await.unwrap_err();
    assert_eq!(rejected.code(), tonic::Code::ResourceExhausted);
}

#[tokio::test]
async fn grpc_binds_many_pods_in_one_call() {
    let server = serve(|_| {}).await;
    let admin = server.ca.issue("root", "system:masters");
    let mut client = ResourcesClient::new(server.channel(Some(&admin)).await);
    for name in ["a", "b"] {
        server.cluster.call("POST", PODS, pod(name)).await.ok();
    }

    let binding = |name: &str, node: &str| v1::Binding {
        namespace: "default".into(),
        name: name.into(),
        node: node.into(),
        ..Default::default()
    };
    let request = v1::BindRequest {
        bindings: vec![
            binding("a", "n1"),
            binding("none", "n1"),
            binding("b", "n2"),
            binding("a", "n2"),
        ],
        ..Default::default()
    };

    let reply = client.bind(request).await.unwrap().into_inner();
    let codes = reply.refusals.iter().map(|rejection| {
        if rejection.json.is_empty() {
            return 0;
        }
        decode(rejection)["code"].as_u64().unwrap()
    });
    let mut codes: Vec<u64> = codes.collect();

    // Two bindings competed for the same pod, and either may have won, so compare the sorted result codes. Code 0 means
    // success, and the loser gets 409.
    codes.sort_unstable();
    assert_eq!(codes, [0, 0, 404, 409]);
    let path = format!("{PODS}/b");
    let bound = server.cluster.call("GET", &path, Value::Null).await.ok();
    assert_eq!(bound["spec"]["nodeName"], "n2");
}

#[tokio::test]
async fn grpc_pages_of_large_objects_are_short() {
    let server = serve(|_| {}).await;
    let admin = server.ca.issue("root", "system:masters");
    let mut client = ResourcesClient::new(server.channel(Some(&admin)).await);
    let large = "x".repeat(1_000_000);
    for number in 0..6 {
        let create = v1::CreateRequest {
            resource: resource("configmaps"),
            namespace: "default".into(),
            object: message(&config_map(&format!("large-{number}"), &large)),
            ..Default::default()
        };
        client.create(create).await.unwrap();
    }

    let mut request = v1::ListRequest {
        resource: resource("configmaps"),
        namespace: "default".into(),
        limit: 500,
        ..Default::default()
    };
    let mut pages = Vec::new();
    loop {
        let page = client.list(request.clone()).await.unwrap().into_inner();
        pages.push(page.items.len());
        request.r#continue = page.r#continue;
        if request.r#continue.is_empty() {
            break;
        }
    }
    assert_eq!(pages, [3, 3]);
}

#[tokio::test]
async fn shutdown_ends_open_watches() {
    let server = serve(|_| {}).await;
    let admin = server.ca.issue("root", "system:masters");
    let mut client = ResourcesClient::new(server.channel(Some(&admin)).await);
    let watch = v1::WatchRequest {
        resource: resource("pods"),
        bookmarks: true,
        ..Default::default()
    };
    let mut watch = client.watch(watch).await.unwrap().into_inner();
    watch.message().await.unwrap().unwrap();
    server.shutdown.cancel();
    tokio::time::timeout(TEST_TIMEOUT, server.server)
        .await
        .unwrap()
        .unwrap();
    assert!(!matches!(watch.message().await, Ok(Some(_))));
    server.cluster.replica.shutdown().await;
}

#[tokio::test]
async fn connections_beyond_the_limit_are_queued() {
    let server = serve(|config| config.limits.max_connections = 1).await;
    let first_connection = server.dial(None, false).await;
    let tcp = tokio::net::TcpStream::connect(server.address)
        .await
        .unwrap();
    let mut tls = rustls::ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(server.ca.roots())
        .with_no_client_auth();
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(tls));
    let mut waiting = std::pin::pin!(connector.connect(name, tcp));
    let early = tokio::time::timeout(std::time::Duration::from_millis(200), &mut waiting).await;
    assert!(
        early.is_err(),
        "the second connection was served while the first was still open"
    );
    drop(first_connection);
    tokio::time::timeout(TEST_TIMEOUT, waiting)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test]
async fn connection_with_a_misdated_certificate_is_closed() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let ca = TestCa::new();
    let trust = trireme_identity::TrustStore::of(&ca.issuer.pem()).unwrap();
    let verifier = trireme_identity::OptionalClientAuth::new(trust);
    let cluster = Cluster::with(|config| {
        config.client_verifier = Some(verifier.clone());
        config.limits.header_timeout = TEST_TIMEOUT * 2;
    });
    let server = serve_with_verifier(cluster.await, ca, verifier.clone()).await;

    let client = server.ca.issue_from_year("root", "system:masters", 3000);
    let mut stream = server.dial(Some(&client), false).await;
    let request = format!("GET {CONFIG_MAPS} HTTP/1.1\r\nhost: server\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let closed = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut response)).await;
    assert!(closed.is_ok(), "the connection is still open");
    assert!(response.starts_with(b"HTTP/1.1 401"));
}

#[tokio::test]
async fn idle_anonymous_client_is_disconnected() {
    use tokio::io::AsyncReadExt;
    let limit = std::time::Duration::from_millis(500);
    let server = serve(|config| config.limits.header_timeout = limit).await;
    // Test a client that never starts the TLS handshake, and then a client that completes the handshake but sends no
    // request.
    let mut silent = tokio::net::TcpStream::connect(server.address)
        .await
        .unwrap();
    let ended = tokio::time::timeout(TEST_TIMEOUT, silent.read(&mut [0; 16]))
        .await
        .unwrap();
    assert!(matches!(ended, Ok(0) | Err(_)));
    for http2 in [false, true] {
        let mut idle = server.dial(None, http2).await;
        tokio::time::timeout(TEST_TIMEOUT, idle.read_to_end(&mut Vec::new()))
            .await
            .unwrap()
            .ok();
    }

    // An authenticated client may keep an idle connection open.
    let admin = server.ca.issue("root", "system:masters");
    let channel = server.channel(Some(&admin)).await;
    tokio::time::sleep(limit * 3).await;
    let get = v1::GetRequest {
        resource: resource("nodes"),
        name: "x".into(),
        ..Default::default()
    };
    let response = ResourcesClient::new(channel).get(get).await;
    assert_eq!(response.unwrap_err().code(), tonic::Code::NotFound);
}

/// A gRPC service that neither reads its requests nor responds.
#[derive(Clone)]
struct Stalled;

impl tonic::server::NamedService for Stalled {
    const NAME: &'static str = "test.Stalled";
}

impl tower::Service<http::Request<tonic::body::Body>> for Stalled {
    type Response = http::Response<tonic::body::Body>;
    type Error = !;
    type Future = futures_util::future::BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(
        &mut self,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Result<(), Self::Error>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        Box::pin(async move {
            let _unread = request;
            std::future::pending().await
        })
    }
}

#[tokio::test]
async fn unread_request_bodies_do_not_block_their_http2_connection() {
    use futures_util::StreamExt as _;
    const STALLED_STREAMS: usize = 16;
    /// Number of 16 KiB chunks that the client sends on each stalled HTTP/2 stream. Together they fit in the stream's
    /// flow control window.
    const CHUNKS: usize = 12;

    let server = serve(|config| config.extra_grpc = config.extra_grpc.clone().with(Stalled)).await;
    let admin = server.ca.issue("root", "system:masters");
    let io = TokioIo::new(server.dial(Some(&admin), true).await);
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), io);
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let post = |path: &str, content_type: &str| {
        http::Request::post(format!("https://{}{path}", server.address))
            .header("content-type", content_type)
    };
    let exchange = async {
        let mut stalled = Vec::new();
        for _ in 0..STALLED_STREAMS {
            // Count the body chunks that the HTTP/2 client takes. The count shows how much was sent, because the client
            // takes a chunk only after flow control has allowed it to send the previous one.
            let (progress, mut sent) = tokio::sync::watch::channel(0);
            let chunks = futures_util::stream::repeat(Bytes::from_static(&[0; 16 * 1024]));
            let frames = chunks.map(move |chunk| {
                progress.send_modify(|count| *count += 1);
                Ok::<_, !>(http_body::Frame::data(chunk))
            });
            let body = http_body_util::StreamBody::new(frames).boxed_unsync();
            let request = post("/test.Stalled/Call", "application/grpc").body(body);
            stalled.push(sender.send_request(request.unwrap()));
            sent.wait_for(|count| *count > CHUNKS).await.unwrap();
        }
        let object = config_map("large", &"x".repeat(600_000)).to_string();
        let body = Full::new(Bytes::from(object)).boxed_unsync();
        let request = post(CONFIG_MAPS, "application/json").body(body);
        sender.send_request(request.unwrap()).await.unwrap()
    };
    let response = tokio::time::timeout(TEST_TIMEOUT, exchange).await.unwrap();
    assert_eq!(response.status(), 201);
}
