//! Helpers that use a ConfigMap as a register: read, write and conditional update.

use serde_json::{Value, json};

use crate::api::{ApiResponse, Client, RequestError};

/// A value and the `resourceVersion` at which it was read.
pub struct VersionedValue {
    pub text: String,
    pub revision: String,
}

pub fn path(namespace: &str, name: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/configmaps/{name}")
}

pub fn object(name: &str, text: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": text}})
}

/// Extracts the value from a ConfigMap response. Returns the error message if the response is not a ConfigMap.
pub fn parse_value(response: &ApiResponse) -> Result<VersionedValue, String> {
    let text = response.body["data"]["value"].as_str();
    let revision = response.body["metadata"]["resourceVersion"].as_str();
    match (response.is_ok(), text, revision) {
        (true, Some(text), Some(revision)) => Ok(VersionedValue {
            text: text.to_owned(),
            revision: revision.to_owned(),
        }),
        _ => Err(response.error_message()),
    }
}

pub async fn read(
    client: &mut Client,
    namespace: &str,
    name: &str,
) -> Result<VersionedValue, String> {
    let response = client.get(&path(namespace, name)).await;
    parse_value(&response.map_err(|error| error.to_string())?)
}

/// The outcome of a write.
pub enum WriteOutcome {
    Done(u64),
    /// The write definitely did not take effect.
    Refused(String),
    Unknown(String),
}

impl From<Result<ApiResponse, RequestError>> for WriteOutcome {
    fn from(response: Result<ApiResponse, RequestError>) -> WriteOutcome {
        match response {
            Ok(response) if response.is_ok() => {
                WriteOutcome::Done(response.revision().unwrap_or(0))
            }
            Ok(response) if response.code < 500 => WriteOutcome::Refused(response.error_message()),
            // After a 5xx response, the write may still be committed by other servers.
            Ok(response) => WriteOutcome::Unknown(response.error_message()),
            Err(RequestError::NotSent(cause)) => WriteOutcome::Refused(cause),
            Err(RequestError::Unknown(cause)) => WriteOutcome::Unknown(cause),
        }
    }
}

/// Replaces the value only if the object is still at the version in `from`.
pub async fn replace(
    client: &mut Client,
    namespace: &str,
    name: &str,
    from: &VersionedValue,
    text: &str,
) -> WriteOutcome {
    let mut object = object(name, text);
    object["metadata"]["resourceVersion"] = from.revision.as_str().into();
    client.put(&path(namespace, name), &object).await.into()
}
