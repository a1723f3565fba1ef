//! gRPC collection verbs: list, table and delete collection.

use bytes::Bytes;
use trireme_model::status::Status;
use trireme_proto::v1;

use super::{Call, delete_options, message};
use crate::endpoints::transform;
use crate::registry::verb;
use crate::registry::verb::list::{ListRequest, Listing, parse_match};
use crate::request::clock;
use crate::request::respond::Shape;

/// A page of a paginated list ends once it reaches this many bytes. Controllers list all objects at startup, and
/// without this limit, building a page of large objects could stall the leader until it loses leadership. The last
/// object of a page may take the page beyond this limit, but even with an object of the maximum size, the page fits in
/// gRPC's default 4 MiB message limit.
const MAX_PAGE_BYTES: usize = 2 << 20;

async fn listing(call: &mut Call, request: v1::ListRequest) -> Result<Listing, Status> {
    let (labels, fields) = (&request.label_selector, &request.field_selector);
    let (target, selection) = call
        .target_with_selection(&request.resource, &request.namespace, labels, fields)
        .await?;
    let request = ListRequest {
        target,
        selection,
        limit: usize::try_from(request.limit).unwrap_or(usize::MAX),
        limit_bytes: if request.limit > 0 { MAX_PAGE_BYTES } else { 0 },
        continue_token: request.r#continue,
        resource_version: request.resource_version,
        version_match: parse_match(&request.resource_version_match)?,
    };
    verb::list::list(&call.caller(), &request).await
}

fn reply(listing: Listing) -> v1::ListReply {
    v1::ListReply {
        resource_version: listing.revision.to_string(),
        r#continue: listing.continue_token,
        items: listing.items.iter().map(message).collect(),
    }
}

pub(super) async fn list(
    call: &mut Call,
    request: v1::ListRequest,
) -> Result<v1::ListReply, Status> {
    listing(call, request).await.map(reply)
}

pub(super) async fn table(
    call: &mut Call,
    request: v1::TableRequest,
) -> Result<v1::Object, Status> {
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
        let listing = listing(call, request).await?;
        transform::list(Shape::Table, &listing, &include_object, now)?
    } else {
        let target = call.object(&resource, &namespace, &name).await?;
        let document = verb::get::get(&call.caller(), &target, &resource_version).await?;
        transform::object(Shape::Table, &target.kind, &document, &include_object, now)?
    };
    Ok(v1::Object {
        json: Bytes::from(json),
    })
}

pub(super) async fn delete(
    call: &mut Call,
    request: v1::DeleteCollectionRequest,
) -> Result<v1::ListReply, Status> {
    let (labels, fields) = (&request.label_selector, &request.field_selector);
    let (target, selection) = call
        .target_with_selection(&request.resource, &request.namespace, labels, fields)
        .await?;
    let policy = &request.propagation_policy;
    let options = delete_options(request.grace_period_seconds, policy, request.dry_run)?;
    let caller = call.caller();
    let deleted = verb::delete_collection::delete_collection(&caller, &target, selection, &options);
    deleted.await.map(reply)
}
