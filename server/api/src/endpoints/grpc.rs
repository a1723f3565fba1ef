//! gRPC transport: maps protobuf messages to the same typed requests as the REST API.

mod error_details;
mod health;
mod members;
mod message_stream;
mod resources;
mod services;

use std::sync::Arc;

use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status as GrpcStatus};
use tonic_types::StatusExt;
use trireme_model::status::Status;
use trireme_proto::v1::resources_server::ResourcesServer;
use trireme_proto::v2::objects_server::ObjectsServer;

use super::Handler;
use crate::registry::Registry;
use crate::request::respond::{MAX_WARNING_BYTES, MAX_WARNINGS};
pub use resources::local::{LocalClient, LocalVerb, LocalWrite};
pub use services::{GrpcServices, unbuffered};

/// Metadata key that carries an error's Kubernetes Status as JSON.
const STATUS_KEY: &str = "trireme-status-bin";

/// Metadata key for response warnings, with one entry per warning.
const WARNING_KEY: &str = "trireme-warning-bin";

/// Returns all gRPC services of this server. It adds the built-in services, including reflection and health, to the
/// services that the caller passes in `others`.
pub(crate) fn services(handler: &Arc<Handler>, others: GrpcServices) -> GrpcServices {
    let limit = handler.limits.max_object_bytes + MESSAGE_OVERHEAD_BYTES;
    let resources = ResourcesServer::new(resources::Service::new(handler.clone()))
        .max_decoding_message_size(limit)
        .max_encoding_message_size(usize::MAX);
    let objects = ObjectsServer::new(resources::Service::new(handler.clone()))
        .max_decoding_message_size(trireme_raft::MAX_COMMAND_BYTES)
        .max_encoding_message_size(usize::MAX);
    let Registry { store, closing, .. } = &*handler.registry;
    let services = others
        .with(resources)
        .with(objects)
        .with(health::server(store.clone()));
    let services = services.with(members::server(store.replica().clone(), closing.clone()));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(trireme_proto::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(trireme_proto::KUBERNETES_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    services
        .with_lazy(move || reflection().build_v1())
        .with_lazy(move || reflection().build_v1alpha())
}

/// Extra bytes allowed in a gRPC message, on top of the maximum object size, for the message's other fields.
const MESSAGE_OVERHEAD_BYTES: usize = 64 * 1024;

/// Converts a Kubernetes Status to a gRPC status with the closest matching code. The original Status is attached as
/// gRPC metadata.
pub(crate) fn status(status: &Status) -> GrpcStatus {
    let code = match status.code {
        400 | 415 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        405 | 406 => Code::Unimplemented,
        409 if status.reason == "AlreadyExists" => Code::AlreadyExists,
        409 => Code::Aborted,
        410 => Code::OutOfRange,
        412 => Code::FailedPrecondition,
        413 | 429 => Code::ResourceExhausted,
        503 => Code::Unavailable,
        504 => Code::DeadlineExceeded,
        _ => Code::Internal,
    };

    let mut metadata = MetadataMap::new();
    let json = status.to_value().to_string();
    metadata.insert_bin(STATUS_KEY, MetadataValue::from_bytes(json.as_bytes()));
    add_warnings(&mut metadata, &status.warnings);
    match json.len() + status.warnings.iter().map(String::len).sum::<usize>() / 2
        <= error_details::MAX_STATUS_BYTES
    {
        true => GrpcStatus::with_error_details_and_metadata(
            code,
            &status.message,
            error_details::details(status),
            metadata,
        ),
        false => GrpcStatus::with_metadata(code, status.message.clone(), metadata),
    }
}

/// Adds API warnings to the metadata of a gRPC response. The number and length of the warnings are limited as in REST
/// responses.
fn add_warnings(metadata: &mut MetadataMap, warnings: &[String]) {
    for warning in warnings.iter().take(MAX_WARNINGS) {
        let truncated = &warning[..warning.floor_char_boundary(MAX_WARNING_BYTES)];
        metadata.append_bin(WARNING_KEY, MetadataValue::from_bytes(truncated.as_bytes()));
    }
}
