//! Many pods bound in one call.

use futures_util::future::BoxFuture;
use tonic::Code;
use trireme_model::status::Status;

use crate::call::Repeat;
use crate::client::{Client, decode, resources, with_timeout};
use crate::error::Error;
use crate::v1;

impl Client {
    /// Gives each pod its node, if it is still the pod with the binding's uid (empty: any). Answers in their order why one was
    /// not bound.
    ///
    /// # Errors
    /// Where nothing is known of any of them. [`Error::is_unknown_call`]: the server takes bindings one by one only.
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
                .call(&operation, Repeat::Unsafe, |channel, allowed| {
                    let request = with_timeout(message.clone(), allowed);
                    async move { resources(channel).bind(request).await }
                })
                .await?;
            let malformed = || Error::Protocol {
                operation: operation.clone(),
                server: "the server".to_owned(),
                code: Code::Internal,
                message: "the response does not contain one result per binding".to_owned(),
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
