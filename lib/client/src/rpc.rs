//! Conversions between objects and the messages of the gRPC API, and the settings that all requests share.

use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use trireme_model::kinds::Kind;

use crate::authentication::Channel;
use crate::error::Error;
use crate::v1;
use crate::v1::resources_client::ResourcesClient;

/// Maximum gRPC message size, enough for a page of the largest objects.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 * 1024 * 1024;

pub(crate) fn resource(kind: &Kind, subresource: &str) -> Option<v1::Resource> {
    Some(v1::Resource {
        group: kind.group().to_string(),
        version: kind.version().to_string(),
        resource: kind.plural().to_string(),
        subresource: subresource.to_string(),
    })
}

pub(crate) fn encode(object: &Value) -> Option<v1::Object> {
    Some(v1::Object {
        json: Bytes::from(object.to_string()),
    })
}

pub(crate) fn decode(object: Option<v1::Object>, operation: &str) -> Result<Value, Error> {
    decode_with(|json| serde_json::from_slice(json), object, operation)
}

/// A function that parses an object's JSON.
pub(crate) type ParseFn = fn(&[u8]) -> serde_json::Result<Value>;

pub(crate) fn decode_with(
    read: ParseFn,
    object: Option<v1::Object>,
    operation: &str,
) -> Result<Value, Error> {
    let json = object.map(|object| object.json).unwrap_or_default();
    read(&json).map_err(|error| Error::Protocol {
        operation: operation.to_string(),
        server: "the server".to_string(),
        code: tonic::Code::Internal,
        message: format!("the returned object is not valid JSON: {error}"),
    })
}

/// Describes an operation for error messages, such as `update deployments.apps default/web`.
pub(crate) fn describe(verb: &str, kind: &Kind, namespace: &str, name: &str) -> String {
    let separator = if namespace.is_empty() { "" } else { "/" };
    format!(
        "{verb} {} {namespace}{separator}{name}",
        kind.group_resource()
    )
}

pub(crate) fn resources(channel: Channel) -> ResourcesClient<Channel> {
    ResourcesClient::new(channel)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}

pub(crate) fn with_timeout<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}
