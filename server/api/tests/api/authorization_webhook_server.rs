//! A mock authorization webhook. It requires a client certificate and records what it receives.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

/// The mock's response to a review.
pub enum Reply {
    Allow,
    Deny,
    NoOpinion,
    Raw(u16, &'static str),
    Hang,
}

pub struct Received {
    pub uri: String,
    pub authorization: String,
    pub review: Value,
}

type Respond = Arc<dyn Fn(&Value) -> Reply + Send + Sync>;

struct State {
    respond: Mutex<Respond>,
    received: Mutex<Vec<Received>>,
    connections: AtomicUsize,
}

pub struct MockWebhook {
    pub kubeconfig: PathBuf,
    state: Arc<State>,
    _directory: tempfile::TempDir,
    _server: AbortOnDropHandle<()>,
}

fn issue(ca: &CertifiedIssuer<'_, KeyPair>) -> (rcgen::Certificate, KeyPair) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    (params.signed_by(&key, ca).unwrap(), key)
}

fn acceptor(ca: &CertifiedIssuer<'_, KeyPair>) -> tokio_rustls::TlsAcceptor {
    let provider = Arc::new(trireme_identity::crypto_provider());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.der().clone()).unwrap();
    let verifier =
        rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let (certificate, key) = issue(ca);
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![certificate.der().clone()], key)
        .unwrap();
    Arc::new(tls).into()
}

pub fn new_ca() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "CA");
    CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap()
}

async fn serve(state: Arc<State>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let review: Value = serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap();
    let reply = state.respond.lock().unwrap()(&review["spec"]);
    let authorization = head.headers["authorization"].to_str().unwrap();
    state.received.lock().unwrap().push(Received {
        uri: head.uri.to_string(),
        authorization: authorization.to_owned(),
        review,
    });
    let (code, body) = match reply {
        Reply::Allow => (
            200,
            r#"{"status": {"allowed": true, "reason": "on the list"}}"#,
        ),
        Reply::Deny => (
            200,
            r#"{"status": {"denied": true, "reason": "not today"}}"#,
        ),
        Reply::NoOpinion => (200, r#"{"status": {"allowed": false}}"#),
        Reply::Raw(code, body) => (code, body),
        Reply::Hang => std::future::pending().await,
    };
    Response::builder().status(code).body(body.into()).unwrap()
}

impl MockWebhook {
    /// Starts a webhook that responds with the result of `respond` for the review's `spec`.
    pub async fn start(respond: impl Fn(&Value) -> Reply + Send + Sync + 'static) -> MockWebhook {
        let ca = new_ca();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let (certificate, key) = issue(&ca);
        let kubeconfig = json!({
            "current-context": "webhook",
            "contexts": [{"name": "webhook", "context": {"cluster": "policy", "user": "server"}}],
            "clusters": [{"name": "policy", "cluster": {
                "server": format!("https://{}/authorize", listener.local_addr().unwrap()),
                "certificate-authority": "ca.pem",
            }}],
            "users": [{"name": "server", "user": {
                "client-certificate-data": STANDARD.encode(certificate.pem()),
                "client-key-data": STANDARD.encode(key.serialize_pem()),
                "token": "sesame",
            }}],
        });
        let path = directory.path().join("kubeconfig");
        std::fs::write(&path, kubeconfig.to_string()).unwrap();
        std::fs::write(directory.path().join("ca.pem"), ca.pem()).unwrap();

        let state = Arc::new(State {
            respond: Mutex::new(Arc::new(respond)),
            received: Mutex::default(),
            connections: AtomicUsize::new(0),
        });
        let server = tokio::spawn(accept(listener, acceptor(&ca), state.clone()));
        MockWebhook {
            kubeconfig: path,
            state,
            _directory: directory,
            _server: AbortOnDropHandle::new(server),
        }
    }

    pub fn respond_with(&self, respond: impl Fn(&Value) -> Reply + Send + Sync + 'static) {
        *self.state.respond.lock().unwrap() = Arc::new(respond);
    }

    /// Returns and clears the requests received so far.
    pub fn take(&self) -> Vec<Received> {
        std::mem::take(&mut *self.state.received.lock().unwrap())
    }

    pub fn connections(&self) -> usize {
        self.state.connections.load(Ordering::SeqCst)
    }

    /// Returns an entry of `authorizers` for this webhook. It has no cache, unless `overrides` enables it.
    pub fn authorizer(&self, overrides: Value) -> Value {
        let mut webhook = json!({
            "timeout": "15s",
            "subjectAccessReviewVersion": "v1",
            "matchConditionSubjectAccessReviewVersion": "v1",
            "failurePolicy": "Deny",
            "cacheAuthorizedRequests": false,
            "cacheUnauthorizedRequests": false,
            "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": self.kubeconfig},
        });
        for (field, value) in overrides.as_object().unwrap() {
            webhook[field] = value.clone();
        }
        json!({"type": "Webhook", "name": "policy", "webhook": webhook})
    }
}

async fn accept(
    listener: tokio::net::TcpListener,
    acceptor: tokio_rustls::TlsAcceptor,
    state: Arc<State>,
) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        state.connections.fetch_add(1, Ordering::SeqCst);
        let accepting = acceptor.accept(stream);
        let state = state.clone();
        connections.spawn(async move {
            let Ok(stream) = accepting.await else {
                return;
            };
            let service = hyper::service::service_fn(move |request| {
                let response = serve(state.clone(), request);
                async move { Ok::<_, !>(response.await) }
            });
            // The API server may close the connection at any time.
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

/// Returns an entry of `authorizers` for a type other than Webhook.
pub fn builtin(type_name: &str) -> Value {
    json!({"type": type_name, "name": type_name.to_lowercase()})
}

pub fn config(authorizers: &[Value]) -> String {
    let file = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AuthorizationConfiguration",
        "authorizers": authorizers,
    });
    file.to_string()
}
