//! Batch binding: binds many pods to nodes in one call.

use futures_util::future::BoxFuture;
use tonic::Code;
use trireme_model::status::Status;

use crate::call::Repeat;
use crate::client::Client;
use crate::error::Error;
use crate::rpc::{decode, resources, with_timeout};
use crate::v1;

impl Client {
    /// Binds each pod to its node, provided that the pod's UID matches the UID in the binding (an empty UID matches any
    /// pod). Returns one entry per binding, in order: `None` on success, or the status with which the binding was
    /// rejected.
    ///
    /// # Errors
    /// Fails if the call as a whole fails, in which case the outcome of every binding is unknown. If
    /// [`Error::is_unknown_call`] returns true for the error, the server does not implement this batch call and can
    /// only bind pods one at a time.
    pub fn bind_all(
        &self,
        bindings: Vec<v1::Binding>,
    ) -> BoxFuture<'_, Result<Vec<Option<Status>>, Error>> {
        Box::pin(async move {
            let count = bindings.len();
            let operation = format!("bind {count} pods");
            let message = v1::BindRequest {
                bindings,
                field_manager: self.field_manager.to_string(),
            };
            let reply = self
                .servers
                .call(&operation, Repeat::Unsafe, |channel, timeout| {
                    let request = with_timeout(message.clone(), timeout);
                    async move { resources(channel).bind(request).await }
                })
                .await?;
            let malformed = || {
                Error::Protocol {
                operation: operation.clone(),
                server: "the server".to_owned(),
                code: Code::Internal,
                message: "the response to the batch of pod bindings does not contain one result per binding".to_owned(),
            }
            };
            if reply.refusals.len() != count {
                return Err(malformed());
            }
            let rejections = reply.refusals.into_iter().map(|rejection| {
                if rejection.json.is_empty() {
                    return Ok(None);
                }
                let status = decode(Some(rejection), &operation)?;
                Status::from_value(&status).map(Some).ok_or_else(malformed)
            });
            rejections.collect()
        })
    }
}
