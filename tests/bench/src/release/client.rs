//! REST client with one TLS connection and one request in flight.

use anyhow::{Context as _, bail};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, Response, header};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub const JSON: &str = "application/json";
/// Size of the value in each ConfigMap.
const VALUE_BYTES: usize = 1024;

pub struct Client {
    requests: SendRequest<Full<Bytes>>,
    address: String,
}

impl Client {
    pub async fn connect(tls: &TlsConnector, address: &str) -> anyhow::Result<Client> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (host, _) = address.rsplit_once(':').context("host:port")?;
        let stream = tls
            .connect(ServerName::try_from(host.to_owned())?, stream)
            .await?;
        let (requests, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // Drive the connection in the background. Its result can be ignored, because a connection error is also
        // returned to the request in flight.
        tokio::spawn(connection);
        Ok(Client {
            requests,
            address: address.to_owned(),
        })
    }

    /// Sends a request and returns the response body. A non-2xx status is an error.
    pub async fn request(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Bytes> {
        let response = self.send(JSON, method, path, body).await?;
        Ok(response.into_body().collect().await?.to_bytes())
    }

    /// Sends a request and returns the response with its body unread. A non-2xx status is an error.
    pub async fn send(
        &mut self,
        accept: &str,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Response<Incoming>> {
        let request_line = format!("{method} {path}");
        let body = body.map(ToString::to_string).unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, &self.address)
            .header(header::CONTENT_TYPE, JSON)
            .header(header::ACCEPT, accept)
            .body(Full::new(Bytes::from(body)))?;
        self.requests
            .ready()
            .await
            .with_context(|| request_line.clone())?;

        let response = self
            .requests
            .send_request(request)
            .await
            .with_context(|| request_line.clone())?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let body = response.into_body().collect().await?.to_bytes();
        bail!(
            "{request_line}: {status}: {}",
            String::from_utf8_lossy(&body)
        );
    }

    pub async fn create(&mut self, namespace: &str, name: &str) -> anyhow::Result<()> {
        let path = format!("/api/v1/namespaces/{namespace}/configmaps");
        self.request(Method::POST, &path, Some(&config_map(name, 0)))
            .await?;
        Ok(())
    }

    /// Replaces the content of a ConfigMap.
    pub async fn update(
        &mut self,
        namespace: &str,
        name: &str,
        version: usize,
    ) -> anyhow::Result<()> {
        let path = format!("/api/v1/namespaces/{namespace}/configmaps/{name}");
        self.request(Method::PUT, &path, Some(&config_map(name, version)))
            .await?;
        Ok(())
    }
}

fn config_map(name: &str, version: usize) -> Value {
    let value = format!("{version:0>VALUE_BYTES$}");
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": value}})
}
