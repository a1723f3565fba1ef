//! Reads from a live cluster's REST API, which Kubernetes has too and which serves logs.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use trireme_client::kubeconfig::{self, ClusterAccess, Kubeconfig};
use trireme_simulation_flags::Common;

pub const FIELD_MANAGER: &str = "trireme-chaos";
const TIMEOUT: Duration = Duration::from_secs(30);
/// Enough for as many pods as a simulation can have.
const MAX_RESPONSE_BYTES: usize = 128 << 20;

pub struct Rest {
    pub access: ClusterAccess,
    pub namespace: String,
}

impl Rest {
    /// Finds the kubeconfig as kubectl does.
    pub fn connect(flags: &Common) -> Result<Rest> {
        let config = match (
            &flags.kubeconfig,
            std::env::var_os("KUBECONFIG").filter(|it| !it.is_empty()),
        ) {
            (Some(file), _) => Kubeconfig::load(file),
            (None, Some(list)) => {
                Kubeconfig::merge(&std::env::split_paths(&list).collect::<Vec<_>>())
            }
            (None, None) => Kubeconfig::merge(
                std::env::home_dir()
                    .map(|it| it.join(".kube/config"))
                    .as_slice(),
            ),
        }?;

        let access =
            match config.is_empty() && flags.kubeconfig.is_none() && flags.context.is_none() {
                true => kubeconfig::in_cluster()?
                    .context("found no kubeconfig: set --kubeconfig or KUBECONFIG")?,
                false => config.select(flags.context.as_deref())?,
            };
        let namespace = flags
            .namespace
            .as_deref()
            .unwrap_or(access.namespace())
            .to_owned();
        ensure!(
            namespace
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || it == b'-'),
            "invalid namespace {namespace:?}"
        );
        Ok(Rest { access, namespace })
    }

    pub async fn open(&self, path: &str) -> Result<Response<Incoming>> {
        let mut request = Request::get(path)
            .header("host", self.access.address())
            .body(Empty::<Bytes>::new())?;
        request
            .headers_mut()
            .extend((*self.access.credentials().headers().await?).clone());
        let config = self.access.config(FIELD_MANAGER);
        let mut tls = rustls::ClientConfig::clone(&config.tls);
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let stream = (config.dialer)(config.servers.concat()).await?;
        let stream = tokio_rustls::TlsConnector::from(Arc::new(tls))
            .connect(self.access.server_name().clone(), stream)
            .await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // The task ends with the response.
        tokio::spawn(connection);
        Ok(sender.send_request(request).await?)
    }

    pub async fn get(&self, path: &str) -> Result<(StatusCode, Bytes)> {
        let reading = async {
            let (head, body) = self.open(path).await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES)
                .collect()
                .await
                .map_err(std::io::Error::other)?;
            anyhow::Ok((head.status, body.to_bytes()))
        };
        let result = tokio::time::timeout(TIMEOUT, reading)
            .await
            .unwrap_or_else(|it| Err(it.into()));
        result.with_context(|| format!("failed to read {path} from {}", self.access.address()))
    }
}
