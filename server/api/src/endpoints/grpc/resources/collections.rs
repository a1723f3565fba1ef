//! gRPC collection verbs: list, table and delete collection.

use bytes::Bytes;
use tonic::{Response, Status as GrpcStatus};
use trireme_model::status::Status;
use trireme_proto::v1;

use super::{Call, NETWORK_VIEW_WARNING, delete_options, message, network_view_message};
use crate::endpoints::grpc::services::StreamedReply;
use crate::endpoints::list_body::protobuf::{grpc_list, grpc_table};
use crate::endpoints::streaming::{Parts, Streaming};
use crate::endpoints::transform;
use crate::filters::audit::AuditResponse;
use crate::filters::flowcontrol::Permit;
use crate::registry::verb;
use crate::registry::verb::list::{ListRequest, Listed, VersionMatch, parse_match};
use crate::request::respond::Shape;
use crate::request::{clock, offload};
use crate::storage::document::Document;

/// A page of a paginated list ends once it reaches this many bytes. The last object of a page may take the page beyond
/// this limit, but even with an object of the maximum size, the page fits in gRPC's default 4 MiB message limit.
const MAX_PAGE_BYTES: usize = 2 << 20;

/// The reply of a collection verb.
pub(super) enum Reply<T> {
    Message(T),
    /// The encoded message, which is too large to hold in memory.
    Streamed(Parts),
}

/// Finishes the call of a collection verb.
pub(super) fn finish<T: AuditResponse + Default>(
    mut call: Call,
    result: Result<(Reply<T>, Permit), Status>,
) -> Result<Response<T>, GrpcStatus> {
    let body = match result {
        Ok((Reply::Streamed(parts), permit)) => Streaming::new(&call.handler).list(parts, permit),
        Ok((Reply::Message(message), _)) => return call.finish(Ok(message)),
        Err(status) => return call.finish(Err(status)),
    };
    if let Some(mut entry) = call.audit_entry.take() {
        entry.omit_streamed_list();
        entry.complete(200, None);
    }
    let mut response = call.into_response(Ok(T::default()))?;
    response.extensions_mut().insert(StreamedReply::new(body));
    Ok(response)
}

async fn list_request(call: &mut Call, request: v1::ListRequest) -> Result<ListRequest, Status> {
    let labels = &request.label_selector;
    let fields = &request.field_selector;
    let (target, selection) = call
        .target_with_selection(&request.resource, &request.namespace, labels, fields)
        .await?;
    Ok(ListRequest {
        target,
        selection,
        limit: usize::try_from(request.limit).unwrap_or(usize::MAX),
        limit_bytes: if request.limit > 0 { MAX_PAGE_BYTES } else { 0 },
        continue_token: request.r#continue,
        resource_version: request.resource_version,
        version_match: parse_match(&request.resource_version_match)?,
        is_plain_json: false,
    })
}

/// Lists the network view of Nodes or pods. A request without a limit is read in pages too, so that only the reduced
/// objects accumulate in memory.
async fn list_network_view(call: &Call, mut request: ListRequest) -> Result<v1::ListReply, Status> {
    let wants_all_pages = request.limit == 0;
    request.limit_bytes = MAX_PAGE_BYTES;
    let mut items = Vec::new();
    loop {
        let Listed::Complete(page) = verb::list::list(&call.caller(), request.clone()).await?
        else {
            return Err(Status::internal("a page of a list exceeded its size limit"));
        };
        offload::if_large(page.items.iter().map(Document::json_bytes).sum()).await;
        for document in &page.items {
            items.push(network_view_message(&page.kind, document)?);
        }
        if !wants_all_pages || page.continue_token.is_empty() {
            return Ok(v1::ListReply {
                resource_version: page.revision.to_string(),
                r#continue: page.continue_token,
                items,
            });
        }
        request.continue_token = page.continue_token;
        request.resource_version.clear();
        request.version_match = VersionMatch::Unset;
    }
}

async fn reply(listed: Listed) -> Result<Reply<v1::ListReply>, Status> {
    Ok(match listed {
        Listed::Complete(listing) => Reply::Message(v1::ListReply {
            resource_version: listing.revision.to_string(),
            r#continue: listing.continue_token,
            items: listing.items.iter().map(message).collect(),
        }),
        Listed::Large(cursor) => Reply::Streamed(grpc_list(cursor).await?),
    })
}

pub(super) async fn list(
    call: &mut Call,
    request: v1::ListRequest,
) -> Result<Reply<v1::ListReply>, Status> {
    let mut request = list_request(call, request).await?;
    request
        .selection
        .reduce_for_node(&call.identity, &request.target.kind);
    if request.selection.is_network_view {
        call.warnings.push(NETWORK_VIEW_WARNING.to_owned());
        return list_network_view(call, request).await.map(Reply::Message);
    }
    reply(verb::list::list(&call.caller(), request).await?).await
}

pub(super) async fn table(
    call: &mut Call,
    request: v1::TableRequest,
) -> Result<Reply<v1::Object>, Status> {
    let v1::TableRequest {
        resource,
        namespace,
        name,
        include_object,
        resource_version,
        ..
    } = request;
    let now = clock::now();
    let json = if name.is_empty() {
        let request = v1::ListRequest {
            resource,
            namespace,
            label_selector: request.label_selector,
            field_selector: request.field_selector,
            limit: request.limit,
            r#continue: request.r#continue,
            resource_version,
            resource_version_match: String::new(),
        };
        let request = list_request(call, request).await?;
        match verb::list::list(&call.caller(), request).await? {
            Listed::Complete(listing) => {
                transform::list(Shape::Table, &listing, &include_object, now)?
            }
            Listed::Large(cursor) => {
                return Ok(Reply::Streamed(grpc_table(cursor, &include_object).await?));
            }
        }
    } else {
        let target = call.object(&resource, &namespace, &name).await?;
        let document = verb::get::get(&call.caller(), &target, &resource_version).await?;
        offload::if_large(document.json_bytes()).await;
        transform::object(Shape::Table, &target.kind, &document, &include_object, now)?
    };
    Ok(Reply::Message(v1::Object {
        json: Bytes::from(json),
    }))
}

pub(super) async fn delete(
    call: &mut Call,
    request: v1::DeleteCollectionRequest,
) -> Result<Reply<v1::ListReply>, Status> {
    let labels = &request.label_selector;
    let fields = &request.field_selector;
    let (target, selection) = call
        .target_with_selection(&request.resource, &request.namespace, labels, fields)
        .await?;
    let policy = &request.propagation_policy;
    let options = delete_options(request.grace_period_seconds, policy, request.dry_run)?;
    let caller = call.caller();
    let deleted = verb::delete_collection::delete_collection(&caller, &target, selection, &options);
    reply(deleted.await?).await
}
