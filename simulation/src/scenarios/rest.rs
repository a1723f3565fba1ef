//! A read-only client of a live cluster's REST API. Unlike the gRPC API, it also exists in Kubernetes, and serves logs.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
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
        let result = match tokio::time::timeout(REQUEST_TIMEOUT, self.read_response(path)).await {
            Ok(result) => result,
            Err(elapsed) => Err(elapsed.into()),
        };
        result.with_context(|| format!("failed to read {path} from {}", self.access.address()))
    }

    /// Sends a GET request without a timeout, and returns the response as soon as its headers have arrived.
    pub async fn get_streaming(&self, path: &str) -> Result<Response<Incoming>> {
        let mut request = Request::get(path)
            .header("host", self.access.address())
            .body(Empty::new())?;
        let credentials = self.access.credentials().headers().await?;
        request.headers_mut().extend((*credentials).clone());

        let mut sender = self.connect().await?;
        Ok(sender.send_request(request).await?)
    }

    async fn read_response(&self, path: &str) -> Result<Response<Bytes>> {
        let (head, body) = self.get_streaming(path).await?.into_parts();
        let body = read_body(body, MAX_RESPONSE_BYTES).await?;
        Ok(Response::from_parts(head, body))
    }

    async fn connect(&self) -> Result<SendRequest<Empty<Bytes>>> {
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
