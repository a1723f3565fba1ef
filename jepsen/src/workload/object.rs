//! A value in a ConfigMap: read, written, and changed only from what was read.

use serde_json::{Value, json};

use crate::api::{ApiResponse, Client, RequestError};

/// What was read: a value and the revision that it has.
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

/// What a ConfigMap holds; an answer that is no object is an error in words.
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

/// How a change ended.
pub enum WriteOutcome {
    Done(u64),
    /// Not carried out, for certain.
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
            // The server may have lost sight of a write that others carry out.
            Ok(response) => WriteOutcome::Unknown(response.error_message()),
            Err(RequestError::NotSent(cause)) => WriteOutcome::Refused(cause),
            Err(RequestError::Unknown(cause)) => WriteOutcome::Unknown(cause),
        }
    }
}

/// Writes a value in the place of what was read, and of nothing else.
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
