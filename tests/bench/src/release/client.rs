//! REST client with one TLS connection and one request in flight.

use anyhow::{Context as _, bail};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::{Method, Request, Response, header};
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use tokio_rustls::TlsConnector;
use trireme_rest_client::{
    BufferedResponse, NO_LIMIT, connect_tcp, handshake_http1, json_request, read_body,
};

pub const JSON: &str = "application/json";
/// Size of the value in each ConfigMap.
const VALUE_BYTES: usize = 1024;

pub struct Client {
    requests: SendRequest<Full<Bytes>>,
    address: String,
}

impl Client {
    pub async fn connect(tls: &TlsConnector, address: &str) -> anyhow::Result<Client> {
        let stream = connect_tcp(address).await?;
        let (host, _) = address.rsplit_once(':').context("host:port")?;
        let name = ServerName::try_from(host.to_owned())?;
        let requests = handshake_http1(tls, name, stream).await?;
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
        Ok(read_body(response.into_body(), NO_LIMIT).await?)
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
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, &self.address)
            .header(header::ACCEPT, accept);
        let request = json_request(request, JSON, body)?;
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

        let response = BufferedResponse::read(response, NO_LIMIT).await?;
        bail!("{request_line}: {status}: {}", response.text());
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
