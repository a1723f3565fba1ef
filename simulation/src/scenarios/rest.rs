//! A client of a live cluster's REST API. Unlike the gRPC API, it also exists in Kubernetes, and serves logs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use serde_json::Value;
use trireme_client::kubeconfig::{self, ClusterAccess, Kubeconfig};
use trireme_rest::{handshake_http1, http1_tls, read_body};
use trireme_simulation_flags::Common;

/// The field manager of the objects that a live run writes.
pub const FIELD_MANAGER: &str = "trireme-chaos";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Enough for a list of as many pods as a simulation can have.
const MAX_RESPONSE_BYTES: usize = 128 << 20;

/// Sends each request on a new HTTP/1.1 connection.
pub struct RestClient {
    /// The address and credentials of the cluster.
    pub access: ClusterAccess,
    /// The namespace of the application.
    pub namespace: String,
}

impl RestClient {
    /// Selects the cluster and the namespace as kubectl does.
    pub fn from_flags(flags: &Common) -> Result<RestClient> {
        let access = select_cluster(flags)?;
        let namespace = flags
            .namespace
            .as_deref()
            .unwrap_or(access.namespace())
            .to_owned();

        // The namespace becomes part of request paths.
        let is_valid = namespace
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        ensure!(is_valid, "invalid namespace {namespace:?}");
        Ok(RestClient { access, namespace })
    }

    /// Returns the API path of a subresource of a pod in the application's namespace.
    pub fn pod_path(&self, pod: &str, subresource: &str) -> String {
        format!(
            "/api/v1/namespaces/{}/pods/{pod}/{subresource}",
            self.namespace
        )
    }

    /// Sends a GET request, and returns the response with its complete body.
    pub async fn get(&self, path: &str) -> Result<Response<Bytes>> {
        self.exchange(Method::GET, path, &Value::Null).await
    }

    /// Sends a request with a JSON body, or without one for `Null`. Returns the object in a successful response.
    pub async fn call(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        let response = self.exchange(method, path, body).await?;
        let status = response.status();
        let object: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        ensure!(
            status.is_success(),
            "{}",
            object["message"].as_str().unwrap_or(status.as_str())
        );
        Ok(object)
    }

    /// Sends a GET request without a timeout, and returns the response as soon as its headers have arrived.
    pub async fn get_streaming(&self, path: &str) -> Result<Response<Incoming>> {
        self.send(Method::GET, path, &Value::Null).await
    }

    async fn exchange(&self, method: Method, path: &str, body: &Value) -> Result<Response<Bytes>> {
        let exchange = async {
            let (head, body) = self.send(method, path, body).await?.into_parts();
            let body = read_body(body, MAX_RESPONSE_BYTES).await?;
            anyhow::Ok(Response::from_parts(head, body))
        };
        let result = match tokio::time::timeout(REQUEST_TIMEOUT, exchange).await {
            Ok(result) => result,
            Err(elapsed) => Err(elapsed.into()),
        };
        result.with_context(|| format!("failed to read {path} from {}", self.access.address()))
    }

    async fn send(&self, method: Method, path: &str, body: &Value) -> Result<Response<Incoming>> {
        let builder = Request::builder()
            .method(method)
            .uri(path)
            .header("host", self.access.address());
        let mut request = match body {
            Value::Null => builder.body(Full::default())?,
            _ => builder
                .header("content-type", "application/json")
                .body(body.to_string().into())?,
        };
        let credentials = self.access.credentials().headers().await?;
        request.headers_mut().extend((*credentials).clone());

        let mut sender = self.connect().await?;
        Ok(sender.send_request(request).await?)
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>> {
        let config = self.access.config(FIELD_MANAGER);
        let tls = http1_tls(&config.tls);
        let name = self.access.server_name().clone();

        let stream = (config.dialer)(config.servers.concat()).await?;
        Ok(handshake_http1(&tls, name, stream).await?)
    }
}

/// Returns the cluster of the selected kubeconfig context or, without any kubeconfig, the cluster of this pod.
fn select_cluster(flags: &Common) -> Result<ClusterAccess> {
    let config = load_kubeconfig(flags)?;
    if config.is_empty() && flags.kubeconfig.is_none() && flags.context.is_none() {
        return kubeconfig::in_cluster()?
            .context("found no kubeconfig: set --kubeconfig or KUBECONFIG");
    }
    Ok(config.select(flags.context.as_deref())?)
}

/// Loads `--kubeconfig`, or else the files in `KUBECONFIG`, or else `~/.kube/config`.
fn load_kubeconfig(flags: &Common) -> Result<Kubeconfig> {
    if let Some(file) = &flags.kubeconfig {
        return Ok(Kubeconfig::load(file)?);
    }

    let files = match std::env::var_os("KUBECONFIG") {
        Some(list) if !list.is_empty() => std::env::split_paths(&list).collect(),
        _ => Vec::from_iter(std::env::home_dir().map(|home| home.join(".kube/config"))),
    };
    Ok(Kubeconfig::merge(&files)?)
}
