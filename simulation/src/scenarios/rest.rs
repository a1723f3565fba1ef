//! A client of a live cluster's REST API. Unlike the gRPC API, it also exists in Kubernetes, and serves logs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::{Method, Request, Response};
use hyper::body::Incoming;
use serde_json::Value;
use trireme_client::kubeconfig::{self, ClusterAccess, Kubeconfig};
use trireme_model::validate::name;
use trireme_rest_client::{BufferedResponse, handshake_http1, http1_tls, json_body};
use trireme_simulation_flags::Common;

/// The field manager of the objects that a live run writes.
pub const FIELD_MANAGER: &str = "trireme-chaos";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Enough for a list of as many pods as a simulation can have.
const MAX_RESPONSE_BYTES: usize = 128 << 20;

/// Sends each request on a new HTTP/1.1 connection.
pub struct RestClient {
    pub access: ClusterAccess,
    /// The namespace of the application.
    pub namespace: String,
}

impl RestClient {
    /// Selects the cluster and the namespace as kubectl does.
    pub fn from_flags(flags: &Common) -> Result<RestClient> {
        let access = select_cluster(flags)?;
        let namespace = flags.namespace.as_deref().unwrap_or(access.namespace());

        // The namespace becomes part of request paths.
        let is_valid = name::label(namespace).is_empty();
        ensure!(is_valid, "invalid namespace {namespace:?}");
        let namespace = namespace.to_owned();
        Ok(RestClient { access, namespace })
    }

    /// Returns the API path of the pods in the application's namespace.
    pub fn pods_path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods", self.namespace)
    }

    /// Sends a GET request, and returns the response with its complete body.
    pub async fn get(&self, path: &str) -> Result<BufferedResponse> {
        self.exchange(Method::GET, path, None).await
    }

    /// Sends a request, and returns the object in a successful response.
    pub async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let response = self.exchange(method, path, body).await?;
        ensure!(response.status.is_success(), error_message(&response));
        Ok(response.json_or_null())
    }

    /// Sends a request without a timeout, and returns the response as soon as its headers have arrived.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        let mut builder = Request::builder()
            .method(method)
            .uri(path)
            .header("host", self.access.address());
        if body.is_some() {
            builder = builder.header("content-type", "application/json");
        }
        let mut request = builder.body(json_body(body))?;
        let credentials = self.access.credentials().headers().await?;
        request.headers_mut().extend((*credentials).clone());

        let config = self.access.config(FIELD_MANAGER);
        let server_name = self.access.server_name().clone();
        let stream = (config.dialer)(config.servers.concat()).await?;
        let mut sender = handshake_http1(&http1_tls(&config.tls), server_name, stream).await?;
        Ok(sender.send_request(request).await?)
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<BufferedResponse> {
        let exchange = async {
            let response = self.send(method, path, body).await?;
            anyhow::Ok(BufferedResponse::read(response, MAX_RESPONSE_BYTES).await?)
        };
        tokio::time::timeout(REQUEST_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("failed to read {path} from {}", self.access.address()))
    }
}

/// Returns the message of a failed request's Status, or else its status code.
pub fn error_message(response: &BufferedResponse) -> String {
    let message = response.status_message();
    message.unwrap_or_else(|| response.status.as_str().into())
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
