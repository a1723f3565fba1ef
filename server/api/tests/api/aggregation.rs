//! Tests for API aggregation, using a mock extension API server behind a mock node agent.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rcgen::{CertificateParams, KeyPair};
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use trireme_api::Identity;

use crate::cluster::{Cluster, SERVICES, TEST_TIMEOUT};

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const TABS: &str = "/apis/example.com/v1/namespaces/default/tabs";
const CONFIGURATION: &str =
    "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";

/// Number of delete requests that the mock extension API server has received for its one object in the namespace `old`.
/// The mock removes the object on the second request.
static DELETIONS: AtomicUsize = AtomicUsize::new(0);

type MockResponse = Response<UnsyncBoxBody<Bytes, !>>;

/// Returns a TLS acceptor with a self-signed certificate for `name`, and that certificate. `clients` is the PEM of the
/// CA for client certificates.
fn tls(name: &str, clients: Option<&str>) -> (TlsAcceptor, String) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let provider = Arc::new(trireme_identity::crypto_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = match clients {
        None => builder.with_no_client_auth(),
        Some(pem) => {
            let mut roots = RootCertStore::empty();
            for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
                roots.add(root.unwrap()).unwrap();
            }
            let verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
            builder.with_client_cert_verifier(verifier.unwrap())
        }
    };
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let config = builder
        .with_single_cert(vec![certificate.der().clone()], key)
        .unwrap();
    (TlsAcceptor::from(Arc::new(config)), certificate.pem())
}

fn document(value: &Value) -> MockResponse {
    let mut response = Response::new(Full::new(Bytes::from(value.to_string())).boxed_unsync());
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Handles a request to the mock extension API server, which serves the kind `Tab`. It returns a single Tab that is
/// named after the requesting user.
fn tabs(request: &Request<Incoming>) -> MockResponse {
    let header_values = |name: &str| -> Vec<&str> {
        let values = request.headers().get_all(name).iter();
        values.filter_map(|value| value.to_str().ok()).collect()
    };
    let tab = json!({"apiVersion": "example.com/v1", "kind": "Tab",
        "metadata": {"name": header_values("x-remote-user")[0]}, "groups": header_values("x-remote-group"),
        "uids": header_values("x-remote-uid")});
    match request.uri().path() {
        "/apis/example.com/v1" => document(&json!({"kind": "APIResourceList", "apiVersion": "v1",
            "groupVersion": "example.com/v1", "resources": [{"name": "tabs", "singularName": "tab",
                "namespaced": true, "kind": "Tab", "verbs": ["get", "list", "watch", "delete"]}]})),
        "/openapi/v3" => document(&json!({"paths": {"apis/example.com/v1": {
            "serverRelativeURL": "/openapi/v3/apis/example.com/v1?hash=1"}}})),
        "/openapi/v3/apis/example.com/v1" => document(&json!({"openapi": "3.0.0"})),
        "/openapi/v2" => {
            document(&json!({"paths": {TABS: {}}, "definitions": {"com.example.Tab": {}}}))
        }
        "/apis/example.com/v1/namespaces/old/tabs" => match DELETIONS.load(Ordering::SeqCst) {
            0 | 1 => document(&json!({"items": [{"metadata": {"name": "left"}}]})),
            _ => document(&json!({"items": []})),
        },
        "/apis/example.com/v1/namespaces/old/tabs/left" if request.method() == "DELETE" => {
            DELETIONS.fetch_add(1, Ordering::SeqCst);
            document(&tab)
        }
        TABS if request.uri().query() == Some("watch=true") => {
            let event = format!("{}\n", json!({"type": "ADDED", "object": tab}));
            let first = stream::once(ready(Ok(Frame::data(Bytes::from(event)))));
            // After the first event, keep the watch stream open without sending anything more.
            Response::new(StreamBody::new(first.chain(stream::pending())).boxed_unsync())
        }
        TABS => document(&json!({"kind": "TabList", "items": [tab]})),
        _ => {
            let mut response =
                document(&json!({"kind": "Status", "reason": "NotFound", "code": 404}));
            *response.status_mut() = StatusCode::NOT_FOUND;
            response
        }
    }
}

/// A mock node agent that only tunnels connections to the extension API server's pod.
fn tunnel(mut request: Request<Incoming>, server: TlsAcceptor) -> MockResponse {
    assert_eq!(request.uri().path(), "/tunnel/default/adapter-0/8443");
    let upgraded = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let stream = TokioIo::new(upgraded.await.unwrap());
        // The handshake fails without a trusted client certificate.
        let Ok(stream) = server.accept(stream).await else {
            return;
        };
        let service = service_fn(|request: Request<Incoming>| ready(Ok::<_, !>(tabs(&request))));
        // Ignore connection errors, because the API server closes the connection as soon as it has received the
        // response.
        let _ = http1::Builder::new()
            .serve_connection(TokioIo::new(stream), service)
            .await;
    });
    let mut response = Response::new(Empty::new().boxed_unsync());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    for (name, value) in [(header::CONNECTION, "upgrade"), (header::UPGRADE, "tcp")] {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}

/// Starts the mock node agent and returns its port. It runs until the handle is dropped.
async fn node(server: TlsAcceptor) -> (u16, AbortOnDropHandle<()>) {
    let (node_tls, _) = tls("127.0.0.1", None);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let serving = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let node_tls = node_tls.clone();
            let server = server.clone();
            tokio::spawn(async move {
                let Ok(stream) = node_tls.accept(stream).await else {
                    return;
                };
                let service =
                    service_fn(move |request| ready(Ok::<_, !>(tunnel(request, server.clone()))));
                let _ = http1::Builder::new()
                    .serve_connection(TokioIo::new(stream), service)
                    .with_upgrades()
                    .await;
            });
        }
    });
    (port, AbortOnDropHandle::new(serving))
}

/// Starts a cluster with the APIService controller running, as on a leader.
async fn cluster() -> (Cluster, AbortOnDropHandle<()>) {
    let cluster = Cluster::with(|config| {
        // The test runs a mock node agent with a self-signed certificate, so the API server must not verify node
        // certificates.
        let mut tls = trireme_client::unverified_config().unwrap();
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        config.node_tls = Arc::new(tls);
    })
    .await;
    let api = cluster.api.clone();
    let controller = tokio::spawn(async move {
        api.run_api_service_controller("clients' authority", &CancellationToken::new())
            .await;
    });
    (cluster, AbortOnDropHandle::new(controller))
}

/// Polls a path until the response satisfies `predicate`.
async fn poll_until(cluster: &Cluster, path: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    let polling = async {
        loop {
            let response = cluster.get(path).await.body;
            if predicate(&response) {
                return response;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let response = tokio::time::timeout(TEST_TIMEOUT, polling).await;
    response.unwrap_or_else(|_| panic!("timed out waiting for the expected response from {path}"))
}

fn has_reason(reason: &'static str) -> impl Fn(&Value) -> bool {
    move |api_service| api_service["status"]["conditions"][0]["reason"] == reason
}

/// Creates the Node, Service and EndpointSlice of the extension API server, but not its APIService.
async fn install(cluster: &Cluster, port: u16) {
    let node = json!({"metadata": {"name": "n1"}, "status": {
        "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}}});
    cluster.call("POST", "/api/v1/nodes", node).await.ok();
    let service = json!({"metadata": {"name": "adapter"}, "spec": {"ports": [{"name": "https", "port": 443}]}});
    cluster.call("POST", SERVICES, service).await.ok();
    let slice = json!({"metadata": {"name": "adapter", "labels": {"kubernetes.io/service-name": "adapter"}},
        "addressType": "IPv4", "ports": [{"name": "https", "port": 8443, "protocol": "TCP"}],
        "endpoints": [{"addresses": ["10.42.0.5"], "nodeName": "n1", "conditions": {"ready": true},
            "targetRef": {"kind": "Pod", "namespace": "default", "name": "adapter-0"}}]});
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    cluster.call("POST", slices, slice).await.ok();
}

fn api_service(ca: &str) -> Value {
    json!({"metadata": {"name": "v1.example.com"}, "spec": {
        "group": "example.com", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
        "caBundle": STANDARD.encode(ca), "service": {"namespace": "default", "name": "adapter"}}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extension_api_server_serves_its_group() {
    let (cluster, _controller) = cluster().await;
    let configuration = poll_until(&cluster, CONFIGURATION, |it| it["data"].is_object()).await;
    let data = &configuration["data"];
    assert_eq!(data["client-ca-file"], "clients' authority");
    let front_proxy_ca = data["requestheader-client-ca-file"].as_str().unwrap();
    let (server, ca) = tls("adapter.default.svc", Some(front_proxy_ca));
    let (port, serving) = node(server).await;

    let path = format!("{API_SERVICES}/v1.example.com");
    let object = api_service(&ca);
    cluster.call("POST", API_SERVICES, object).await.ok();
    poll_until(&cluster, &path, has_reason("ServiceNotFound")).await;
    cluster
        .get(TABS)
        .await
        .assert_error(503, "ServiceUnavailable", "v1.example.com");
    install(&cluster, port).await;
    poll_until(&cluster, &path, has_reason("Passed")).await;

    // The API server forwards requests to the extension API server only once the APIService is available, so poll. It
    // checks RBAC before forwarding, and passes on the user's identity.
    let list = poll_until(&cluster, TABS, |it| it["items"].is_array()).await;
    let tab = &list["items"][0];
    assert_eq!(tab["metadata"]["name"], "admin");
    assert_eq!(
        tab["groups"],
        json!(["system:masters", "system:authenticated"])
    );
    let jane = Identity::new("jane", ["devs"]);
    let rejected = cluster.as_user(&jane, "GET", TABS, Value::Null).await;
    rejected.assert_error(403, "Forbidden", "tabs.example.com");
    cluster
        .get(&format!("{TABS}/none"))
        .await
        .assert_error(404, "NotFound", "");
    let fetched = cluster
        .api
        .fetch_from_group("example.com", "namespaces/default/tabs", &[]);
    let fetched = fetched.await.unwrap().unwrap();
    assert_eq!(
        fetched["items"][0]["metadata"]["name"],
        "system:kube-aggregator"
    );
    assert_eq!(
        cluster
            .api
            .fetch_from_group("example.org", "tabs", &[])
            .await,
        None
    );
    let mut watch = cluster.watch(&format!("{TABS}?watch=true")).await;
    assert_eq!(watch.next_summary().await, "ADDED admin");

    let mut user = crate::cluster::admin();
    user.uid = "42".to_owned();
    let headers = [("x-remote-uid", "forged")];
    let response = cluster.send(Some(user), "GET", TABS, &headers, "").await;
    assert_eq!(response.ok()["items"][0]["uids"], json!(["42"]));

    let groups = cluster.get("/apis").await.ok();
    let groups = groups["groups"].as_array().unwrap();
    assert!(groups.iter().any(|group| group["name"] == "example.com"));
    let resources = cluster.get("/apis/example.com/v1").await.ok();
    assert_eq!(resources["resources"][0]["name"], "tabs");
    let index = cluster.get("/openapi/v3").await.ok();
    let url = index["paths"]["apis/example.com/v1"]["serverRelativeURL"].as_str();
    let openapi_document = cluster.get(url.unwrap()).await.ok();
    assert_eq!(openapi_document, json!({"openapi": "3.0.0"}));
    let merged = cluster.get("/openapi/v2").await.ok();
    assert!(merged["definitions"].get("com.example.Tab").is_some());
    assert!(
        merged["definitions"]
            .get("io.k8s.api.core.v1.Pod")
            .is_some()
    );

    // Aggregated requests go through flow control and are audited.
    let (lines, _) = crate::audit::enable_audit(&cluster, "- level: Metadata\n");
    assert!(
        cluster
            .get(TABS)
            .await
            .headers
            .contains_key("x-kubernetes-pf-flowschema-uid")
    );
    let line = lines.take().pop().unwrap();
    assert_eq!(
        [
            &line["verb"],
            &line["objectRef"]["resource"],
            &line["stage"]
        ],
        ["list", "tabs", "ResponseComplete"]
    );

    // A namespace is finalized only after the extension API server has deleted its objects.
    let old = "/api/v1/namespaces/old";
    let namespace = json!({"metadata": {"name": "old"}});
    cluster
        .call("POST", "/api/v1/namespaces", namespace.clone())
        .await
        .ok();
    cluster.call("DELETE", old, Value::Null).await.ok();
    let controller = Identity::new("system:server:s1", [trireme_api::MASTERS]);
    let finalize = format!("{old}/finalize");
    let early = cluster
        .as_user(&controller, "PUT", &finalize, namespace.clone())
        .await;
    early.assert_error(403, "Forbidden", "tabs.example.com \"left\" still exists");
    cluster
        .as_user(&controller, "PUT", &finalize, namespace)
        .await
        .ok();
    cluster.get(old).await.assert_error(404, "NotFound", "");

    // When the extension API server is down, only its group is unavailable.
    drop(serving);
    poll_until(&cluster, &path, has_reason("FailedDiscoveryCheck")).await;
    let rejected = cluster.get(TABS).await;
    rejected.assert_error(503, "ServiceUnavailable", "service unavailable");
    cluster.get("/apis/apps/v1/deployments").await.ok();
    cluster.get("/apis").await.ok();
    cluster.call("DELETE", &path, Value::Null).await.ok();
    cluster.get(TABS).await.assert_error(404, "NotFound", "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_served_group_has_an_api_service() {
    let (cluster, _controller) = cluster().await;
    let of = |name: &str| format!("{API_SERVICES}/{name}");
    for name in ["v1.", "v1.apps", "v2.autoscaling"] {
        poll_until(&cluster, &of(name), has_reason("Local")).await;
    }
    let schema = json!({"type": "object"});
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "tabs.example.com"}, "spec": {"group": "example.com", "scope": "Cluster",
        "names": {"plural": "tabs", "kind": "Tab"}, "versions": [
            {"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    cluster.create_crd(crd).await;
    poll_until(&cluster, &of("v1.example.com"), has_reason("Local")).await;

    let mut built_in = api_service("");
    built_in["metadata"]["name"] = "v1.apps".into();
    built_in["spec"]["group"] = "apps".into();
    built_in["metadata"]["resourceVersion"] =
        cluster.get(&of("v1.apps")).await.ok()["metadata"]["resourceVersion"].clone();
    let rejected = cluster.call("PUT", &of("v1.apps"), built_in).await;
    rejected.assert_error(422, "Invalid", "is built in and cannot be served");
}
