//! Uses a credential on a port, through a new, an open or a resumed connection, or a stream.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::StreamExt;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use rustls::ClientConfig;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use trireme_client::v1;
use trireme_identity::{Credential, ReloadableCertificate};

/// Interval between the uses of a credential, which is the resolution of the measured times.
pub const INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

type Body = BoxBody<Bytes, !>;

#[derive(Clone)]
pub enum Secret {
    Certificate(Credential),
    Bearer(String),
    JoinToken(String),
}

impl Secret {
    /// Reads `NAME.pem` and `NAME-key.pem`.
    pub fn of_files(directory: &Path, name: &str) -> Result<Secret> {
        let read = |suffix| std::fs::read_to_string(directory.join(format!("{name}{suffix}.pem")));
        Ok(Secret::Certificate(Credential {
            certificate_pem: read("")?,
            key_pem: read("-key")?,
        }))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    Rest,
    Grpc,
    Xds,
    Dashboard,
    Etcd,
    Kubelet,
    /// `kubectl exec` and `port-forward`, whose connection is upgraded.
    Upgrade,
    Join,
    Raft,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    New,
    Open,
    /// New connections that offer the TLS session of an earlier one.
    Resumed,
    Stream,
}

impl Port {
    pub fn modes(self) -> &'static [Mode] {
        match self {
            Port::Rest | Port::Grpc | Port::Etcd => {
                &[Mode::New, Mode::Open, Mode::Resumed, Mode::Stream]
            }
            Port::Dashboard | Port::Kubelet | Port::Join | Port::Raft => {
                &[Mode::New, Mode::Open, Mode::Resumed]
            }
            Port::Xds | Port::Upgrade => &[Mode::Stream],
        }
    }

    fn is_grpc(self) -> bool {
        matches!(self, Port::Grpc | Port::Xds | Port::Join | Port::Raft)
    }
}

#[derive(Clone)]
pub struct Probe {
    pub secret: Secret,
    pub port: Port,
    pub address: SocketAddr,
}

enum Connection {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

fn grpc_frame(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).unwrap_or(u32::MAX);
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()]
        .concat()
        .into()
}

impl Probe {
    /// Returns a configuration with its own session cache. The server is not verified, because its CA changes.
    fn tls(&self) -> Result<Arc<ClientConfig>> {
        let mut tls = trireme_client::unverified_config()?;
        if let Secret::Certificate(credential) = &self.secret {
            tls.client_auth_cert_resolver = ReloadableCertificate::new(credential)?;
        }
        let protocol = if self.port.is_grpc() {
            "h2"
        } else {
            "http/1.1"
        };
        tls.alpn_protocols = vec![protocol.into()];
        Ok(Arc::new(tls))
    }

    async fn connect(&self, tls: Arc<ClientConfig>) -> Result<Connection> {
        let tcp = TcpStream::connect(self.address).await?;
        let connector = tokio_rustls::TlsConnector::from(tls);
        let stream = TokioIo::new(connector.connect(self.address.ip().into(), tcp).await?);
        if self.port.is_grpc() {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(connection);
            return Ok(Connection::Http2(sender));
        }
        let (sender, connection) = http1::handshake(stream).await?;
        tokio::spawn(connection.with_upgrades());
        Ok(Connection::Http1(sender))
    }

    fn request(&self, is_stream: bool) -> Result<Request<Body>> {
        let services = Some(v1::Resource {
            version: "v1".to_owned(),
            resource: "services".to_owned(),
            ..Default::default()
        });
        let (path, body) = match (self.port, is_stream) {
            (Port::Rest, false) => ("/api/v1/services?limit=1", None),
            (Port::Rest, true) => ("/api/v1/services?watch=true", None),
            (Port::Dashboard, _) => ("/dashboard/api/traffic?namespace=default", None),
            (Port::Kubelet, _) => ("/runningpods", None),
            (Port::Upgrade, _) => ("/api/v1/namespaces/default/pods/app/portforward", None),
            (Port::Etcd, false) => ("/v3/kv/range", Some(r#"{"key": "YQ=="}"#.into())),
            (Port::Etcd, true) => (
                "/v3/watch",
                Some(r#"{"create_request": {"key": "YQ=="}}"#.into()),
            ),
            (Port::Grpc, false) => {
                let list = v1::ListRequest {
                    resource: services,
                    limit: 1,
                    ..Default::default()
                };
                ("/trireme.v1.Resources/List", Some(grpc_frame(&list)))
            }
            (Port::Grpc, true) => {
                let watch = v1::WatchRequest {
                    resource: services,
                    ..Default::default()
                };
                ("/trireme.v1.Resources/Watch", Some(grpc_frame(&watch)))
            }
            (Port::Xds, _) => (
                "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources",
                Some(Bytes::new()),
            ),
            (Port::Raft, _) => ("/trireme.raft.Raft/Describe", Some(grpc_frame(&()))),
            (Port::Join, _) => ("/trireme.v1.Cluster/Join", Some(self.join_message()?)),
        };

        let mut request = match self.port.is_grpc() {
            true => Request::post(format!("https://{}{path}", self.address))
                .header("content-type", "application/grpc"),
            false if body.is_some() => Request::post(path).header("host", "cluster"),
            false => Request::get(path).header("host", "cluster"),
        };
        if self.port == Port::Upgrade {
            request = request
                .method("POST")
                .header("connection", "Upgrade")
                .header("upgrade", "SPDY/3.1")
                .header("x-stream-protocol-version", "portforward.k8s.io");
        }
        if let Secret::Bearer(token) = &self.secret {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let body = match self.port {
            // The stream stays open for as long as the client may still send a request.
            Port::Xds => BodyExt::boxed(StreamBody::new(
                futures_util::stream::pending::<Bytes>().map(|data| Ok(Frame::data(data))),
            )),
            _ => Full::new(body.unwrap_or_default()).boxed(),
        };
        Ok(request.body(body)?)
    }

    /// The request has no name, so that a server rejects it after it has accepted the token.
    fn join_message(&self) -> Result<Bytes> {
        let Secret::JoinToken(token) = &self.secret else {
            anyhow::bail!("only a join token can join");
        };
        Ok(grpc_frame(&v1::JoinRequest {
            token: token.clone(),
            role: v1::join_request::Role::Node.into(),
            ..Default::default()
        }))
    }

    /// Sends a request, and fails unless the server accepts the credential.
    async fn send(
        &self,
        connection: &mut Connection,
        is_stream: bool,
    ) -> Result<Response<Incoming>> {
        let request = self.request(is_stream)?;
        let response = match connection {
            Connection::Http1(sender) => {
                sender.ready().await?;
                sender.send_request(request).await?
            }
            Connection::Http2(sender) => sender.send_request(request).await?,
        };
        let grpc_status = response.headers().get("grpc-status");
        let is_accepted = match self.port {
            Port::Upgrade => response.status() == 101,
            Port::Join => grpc_status.is_some_and(|code| code == "3"),
            // Any response has passed the port's only check.
            Port::Raft => true,
            _ => response.status() == 200 && grpc_status.is_none(),
        };
        ensure!(
            is_accepted,
            "{} {:?}",
            response.status(),
            response.headers()
        );
        Ok(response)
    }

    async fn call(&self, connection: &mut Connection) -> Result<()> {
        self.send(connection, false).await?.collect().await?;
        Ok(())
    }

    /// Uses the credential once, on a new connection.
    pub async fn try_once(&self) -> Result<()> {
        let is_stream = self.port.modes() == [Mode::Stream];
        let trying = async {
            self.send(&mut self.connect(self.tls()?).await?, is_stream)
                .await
        };
        let sent = tokio::time::timeout(REQUEST_TIMEOUT, trying).await;
        sent.context("timed out")?.map(drop)
    }

    /// Keeps using the credential, and publishes the last time at which that worked. Returns why a connection has ended.
    pub async fn keep_using(
        self,
        mode: Mode,
        last_access: watch::Sender<Option<Instant>>,
    ) -> Result<()> {
        let grant = || last_access.send_replace(Some(Instant::now()));
        let session_cache = self.tls()?;
        let mut open = self.connect(session_cache.clone()).await?;
        if mode == Mode::Stream {
            let ended = wait_for_end(self.send(&mut open, true).await?);
            tokio::pin!(ended);
            loop {
                let result = tokio::time::timeout(INTERVAL, &mut ended).await;
                grant();
                if let Ok(result) = result {
                    return result;
                }
            }
        }

        loop {
            let calling = async {
                match mode {
                    Mode::New => self.call(&mut self.connect(self.tls()?).await?).await,
                    Mode::Resumed => {
                        self.call(&mut self.connect(session_cache.clone()).await?)
                            .await
                    }
                    _ => self.call(&mut open).await,
                }
            };
            match calling.await {
                Ok(()) => drop(grant()),
                Err(error) if last_access.borrow().is_none() => return Err(error),
                Err(_) => {}
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

async fn wait_for_end(mut response: Response<Incoming>) -> Result<()> {
    if response.status() == 101 {
        let mut upgraded = TokioIo::new(hyper::upgrade::on(&mut response).await?);
        upgraded.read_to_end(&mut Vec::new()).await?;
        return Ok(());
    }
    while response.frame().await.transpose()?.is_some() {}
    Ok(())
}
