//! Encodes a watch as an HTTP response body: JSON lines or protobuf frames.

use bytes::Bytes;
use http::{HeaderValue, Response, header};
use serde_json::{Value, json};
use trireme_model::status::Status;
use trireme_rules::table::write;

use crate::endpoints::streaming::Streaming;
use crate::endpoints::transform;
use crate::endpoints::websocket::Framing;
use crate::registry::verb::watch::{
    EventType, Item, Watcher, frame, line, partial_frame, to_protobuf,
};
use crate::request::clock;
use crate::request::respond::{Accepted, Body, BodyError, Encoding, Shape};
use crate::storage::document::Document;

/// The annotation on the bookmark that follows the last initial event.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

struct WatchEncoder {
    watcher: Watcher,
    encoding: Encoding,
    shape: Shape,
    include: String,
    /// True once the Table's column definitions have been sent. A watch in Table format sends them only once.
    columns_sent: bool,
    ended: bool,
}

pub(crate) fn respond(
    watcher: Watcher,
    Accepted {
        encoding,
        shape,
        beta,
    }: Accepted,
    include: String,
    streaming: Streaming,
) -> Result<Response<Body>, Status> {
    let starts_large = watcher.starts_large;

    // The encoder is boxed, because the stream would otherwise copy it for each event.
    let lines = Box::new(WatchEncoder {
        watcher,
        encoding,
        shape,
        include,
        columns_sent: false,
        ended: false,
    });
    let stream = futures_util::stream::unfold(lines, move |mut lines| async move {
        let bytes = match lines.next().await? {
            Ok(bytes) if beta && encoding != Encoding::Protobuf => to_v1beta1(&bytes),
            Ok(bytes) => Ok(bytes),
            Err(status) => Err(status.into()),
        };
        Some((bytes, lines))
    });

    let mut response = Response::new(match starts_large {
        true => streaming.with_stall_timeout(Box::pin(stream)),
        false => streaming.without_timeout(Box::pin(stream)),
    });
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static(match encoding {
            Encoding::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
            _ => "application/json",
        }),
    );
    response.extensions_mut().insert(match encoding {
        Encoding::Protobuf => Framing::Protobuf,
        _ => Framing::JsonLines,
    });
    Ok(response)
}

/// Re-encodes watch events for a client that requested `meta.k8s.io/v1beta1`.
fn to_v1beta1(lines: &[u8]) -> Result<Bytes, BodyError> {
    let mut out = Vec::new();
    for event in serde_json::Deserializer::from_slice(lines).into_iter::<Value>() {
        let mut event = event?;
        transform::to_v1beta1(&mut event["object"]);
        serde_json::to_writer(&mut out, &event)?;
        out.push(b'\n');
    }
    Ok(out.into())
}

impl WatchEncoder {
    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if self.ended {
            return None;
        }
        let items = self.watcher.next().await?;
        Some(self.encode_all(&items))
    }

    /// Encodes the items up to the first one that fails, and that failure as an `ERROR` event.
    fn encode_all(&mut self, items: &[Item]) -> Result<Bytes, Status> {
        let mut frames = Vec::with_capacity(items.len());
        for item in items {
            match self.encode(item) {
                Ok(frame) => frames.push(frame),
                Err(status) => {
                    frames.push(self.encode(&Item::Error(status))?);
                    break;
                }
            }
        }
        Ok(match frames.as_slice() {
            // All watchers share the frame of an event, so a single one is not copied.
            [frame] => frame.clone(),
            frames => frames.concat().into(),
        })
    }

    fn encode(&mut self, item: &Item) -> Result<Bytes, Status> {
        if self.encoding != Encoding::Protobuf {
            return self.line(item);
        }
        match (item, self.shape) {
            (Item::Event { event_type, shared }, Shape::Full) => shared.protobuf_frame(*event_type),
            (Item::Event { event_type, shared }, Shape::Metadata) => {
                shared.partial_protobuf_frame(*event_type)
            }
            _ => to_protobuf(&self.line(item)?),
        }
    }

    fn line(&mut self, item: &Item) -> Result<Bytes, Status> {
        match item {
            Item::Initial(document) => {
                let added = EventType::Added.name();
                match self.shape {
                    Shape::Full => Ok(frame(added, document)),
                    Shape::Metadata => Ok(partial_frame(added, document)),
                    Shape::Table => self.row(added, document),
                }
            }
            Item::Event { event_type, shared } => match self.shape {
                Shape::Full => shared.frame(*event_type),
                Shape::Metadata => shared.partial_frame(*event_type),
                // Unlike the other response formats, Table rows are not cached for other watchers, because the age
                // column depends on the current time.
                Shape::Table => self.row(event_type.name(), &shared.document(*event_type)?),
            },
            Item::Bookmark {
                revision,
                initial_events_end,
            } => {
                let mut metadata = json!({ "resourceVersion": revision.to_string() });
                if *initial_events_end {
                    metadata["annotations"] = json!({ INITIAL_EVENTS_END: "true" });
                }
                Ok(self.bookmark(metadata))
            }
            Item::Error(status) => Ok(self.error(status)),
        }
    }

    /// Encodes an event as a single-row Table.
    fn row(&mut self, event_type: &str, document: &Document) -> Result<Bytes, Status> {
        let kind = &self.watcher.kind;
        let include = transform::include(&self.include);
        let include_columns = !std::mem::replace(&mut self.columns_sent, true);
        let table = transform::table_of(kind, document, include, clock::now(), include_columns)?;
        Ok(line(event_type, |out| out.extend_from_slice(&table)))
    }

    fn bookmark(&self, metadata: Value) -> Bytes {
        let kind = &self.watcher.kind;
        let object = match self.shape {
            Shape::Full => {
                json!({ "kind": kind.kind(), "apiVersion": kind.api_version(), "metadata": metadata })
            }
            Shape::Metadata => {
                json!({ "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata })
            }
            Shape::Table => {
                let row = json!({
                    "cells": [],
                    "object": { "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata },
                });
                json!({
                    "kind": "Table",
                    "apiVersion": "meta.k8s.io/v1",
                    "metadata": { "resourceVersion": metadata["resourceVersion"] },
                    "columnDefinitions": null,
                    "rows": [row],
                })
            }
        };
        line("BOOKMARK", |out| write(out, &object))
    }

    fn error(&mut self, status: &Status) -> Bytes {
        self.ended = true;
        line("ERROR", |out| write(out, &status.to_value()))
    }
}
