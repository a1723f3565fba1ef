//! A watch on one server: a stream of events that lasts until the server or the caller closes it.

use std::sync::Arc;

use serde_json::Value;
use tokio::sync::watch;
use tonic::Streaming;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;

use crate::call::Repeat;
use crate::error::{Error, status_of};
use crate::pool::{Connection, Scope};
use crate::rpc::{ParseFn, decode_with, describe, resource, resources};
use crate::{Client, v1};

#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// Namespace to watch; `None` for all namespaces.
    pub namespace: Option<String>,
    pub label_selector: String,
    pub field_selector: String,
    /// Deliver changes after this version. If empty, the watch starts with an `Added` event for every existing object.
    pub resource_version: String,
    pub bookmarks: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum WatchEvent {
    Added(Value),
    Modified(Value),
    /// The object was deleted. The value is its last state, with the `resourceVersion` of the deletion.
    Deleted(Value),
    /// A watch bookmark. All changes up to the `resourceVersion` in this value have been delivered.
    Bookmark(Value),
}

pub struct Watch {
    operation: String,
    connection: Arc<Connection>,
    confirmed: watch::Receiver<Option<Arc<Connection>>>,
    /// The gRPC stream of watch events. It is set to `None`, which ends the watch, when the client fails over to
    /// another server.
    stream: Option<Streaming<v1::WatchEvent>>,
}

pub(crate) async fn open(
    client: &Client,
    kind: &Kind,
    options: &WatchOptions,
) -> Result<Watch, Error> {
    let servers = &client.servers;
    let namespace = options.namespace.clone().unwrap_or_default();
    let operation = describe("watch", kind, &namespace, "");
    let message = v1::WatchRequest {
        resource: resource(kind, ""),
        namespace,
        label_selector: options.label_selector.clone(),
        field_selector: options.field_selector.clone(),
        resource_version: options.resource_version.clone(),
        bookmarks: options.bookmarks,
    };
    let confirmed = servers.pool.confirmed.subscribe();
    let (stream, connection) = servers
        .call_in(Scope::Cluster, &operation, Repeat::Safe, |channel, _| {
            // Do not set a gRPC deadline on the watch request, because it would also end the long-lived event stream.
            let request = client.allow_omissions(tonic::Request::new(message.clone()));
            async move { resources(channel).watch(request).await }
        })
        .await?;
    Ok(Watch {
        operation,
        connection,
        confirmed,
        stream: Some(stream),
    })
}

/// Completes when the client fails over from `watch_connection` to another server. The watch must then end. The client
/// monitors only its current server, so a watch on the previous server could stall unnoticed.
pub(crate) async fn moved(
    confirmed: &mut watch::Receiver<Option<Arc<Connection>>>,
    watch_connection: &Arc<Connection>,
) {
    while confirmed.changed().await.is_ok() {
        let current = confirmed.borrow_and_update().clone();
        if current.is_some_and(|current| !Arc::ptr_eq(&current, watch_connection)) {
            return;
        }
    }
    std::future::pending().await
}

/// Converts the error that has ended a stream.
pub(crate) fn stream_error(
    operation: &str,
    connection: &Connection,
    error: &tonic::Status,
) -> Error {
    match status_of(error) {
        Some(status) => Error::Status(status),
        None => Error::Lost {
            operation: operation.to_owned(),
            server: connection.address.clone(),
            cause: format!("{:?}: {}", error.code(), error.message()),
        },
    }
}

impl Watch {
    /// Returns the next event, or `None` if the watch ended normally: after a timeout, a shutdown or a failover.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, Error>> {
        self.next_with(|json| serde_json::from_slice(json)).await
    }

    pub(crate) async fn next_with(&mut self, read: ParseFn) -> Option<Result<WatchEvent, Error>> {
        loop {
            let stream = self.stream.as_mut()?;
            let message = tokio::select! {
                biased;
                message = stream.message() => Some(message),
                () = moved(&mut self.confirmed, &self.connection) => None,
            };
            let Some(message) = message else {
                self.stream = None;
                return None;
            };

            let event = match message {
                Ok(Some(event)) => event,
                Ok(None) => return None,
                Err(error) => {
                    return Some(Err(stream_error(&self.operation, &self.connection, &error)));
                }
            };

            let kind = event.r#type();
            let object = match decode_with(read, event.object, &self.operation) {
                Ok(object) => object,
                Err(error) => return Some(Err(error)),
            };
            return Some(match kind {
                v1::watch_event::Type::Added => Ok(WatchEvent::Added(object)),
                v1::watch_event::Type::Modified => Ok(WatchEvent::Modified(object)),
                v1::watch_event::Type::Deleted => Ok(WatchEvent::Deleted(object)),
                v1::watch_event::Type::Bookmark => Ok(WatchEvent::Bookmark(object)),
                v1::watch_event::Type::Error => Err(Error::Status(
                    Status::from_value(&object).unwrap_or_else(|| {
                        Status::internal(
                            "the watch returned an ERROR event whose object is not a Status",
                        )
                    }),
                )),
                // Skip unknown event types, which newer servers may send. Such events do not describe a change to an
                // object.
                v1::watch_event::Type::Unspecified => continue,
            });
        }
    }
}
