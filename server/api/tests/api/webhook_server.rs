//! A mock webhook server. Like many real webhooks, it uses a self-signed certificate.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rcgen::{CertificateParams, KeyPair};
use rustls_pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

pub struct Server {
    /// The `clientConfig` that points to this server.
    pub config: Value,
    _server: AbortOnDropHandle<()>,
}

impl Server {
    /// Starts a server that responds with the result of `respond`, or hangs if that returns `None`.
    pub async fn start(respond: impl Fn(Value) -> Option<Value> + Send + Sync + 'static) -> Server {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let provider = Arc::new(trireme_identity::crypto_provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
            )
            .unwrap();

        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/ask", listener.local_addr().unwrap());
        let respond = Arc::new(respond);
        let server = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let respond = respond.clone();
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else {
                        return;
                    };
                    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                        let respond = respond.clone();
                        async move {
                            let body = request.into_body().collect().await.unwrap().to_bytes();
                            let Some(reply) = respond(serde_json::from_slice(&body).unwrap())
                            else {
                                return std::future::pending().await;
                            };
                            let body = Full::new(Bytes::from(reply.to_string()));
                            Ok::<_, !>(Response::new(body))
                        }
                    });
                    // Ignore connection errors, because the API server closes the connection as soon as it has received
                    // the webhook's response.
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        Server {
            config: json!({"url": url, "caBundle": STANDARD.encode(certificate.pem())}),
            _server: AbortOnDropHandle::new(server),
        }
    }
}
