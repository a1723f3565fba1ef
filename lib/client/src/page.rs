//! Plain HTTP GET requests for non-resource paths, such as the dashboard's query endpoints.

use std::future::poll_fn;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use tower_service::Service as _;
use trireme_model::status::Status;

use crate::authentication::Channel;
use crate::call::Repeat;
use crate::client::Client;
use crate::error::Error;

/// Maximum response size, the same as for gRPC messages.
const MAX_BODY_BYTES: usize = 64 * 1024 * 1024;

async fn fetch(
    mut channel: Channel,
    path: &str,
) -> Result<(http::StatusCode, Bytes), Box<dyn std::error::Error + Send + Sync>> {
    let request = http::Request::get(path).body(tonic::body::Body::empty())?;
    poll_fn(|context| channel.poll_ready(context)).await?;
    let (head, body) = channel.call(request).await?.into_parts();
    let body = Limited::new(body, MAX_BODY_BYTES).collect().await?;
    Ok((head.status, body.to_bytes()))
}

impl Client {
    /// Gets `path`, which may include a query string, from the first server that responds, and returns the body.
    pub fn page<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Bytes, Error>> {
        Box::pin(async move {
            let operation = path.split('?').next().unwrap_or(path);
            let calling = self
                .servers
                .call(operation, Repeat::Safe, |channel, _| async move {
                    match fetch(channel, path).await {
                        Ok(response) => Ok(tonic::Response::new(response)),
                        Err(error) => Err(tonic::Status::from_error(error)),
                    }
                });
            let (code, body) = calling.await?;
            if code.is_success() {
                return Ok(body);
            }
            let status = Status::from_value(&serde_json::from_slice(&body).unwrap_or_default());
            let bare = || Status::new(code.as_u16(), "", format!("{operation}: {code}"), None);
            Err(Error::Status(status.unwrap_or_else(bare)))
        })
    }
}
