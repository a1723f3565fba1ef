//! The deletecollection verb: deletes every object that matches the selectors.

use std::collections::VecDeque;

use trireme_model::kinds::Kind;
use trireme_model::meta;
use trireme_model::status::Status;

use super::delete::remove;
use super::list::{Cursor, ListRequest, Listed, MAX_BUFFERED_BYTES};
use super::{Caller, Selection};
use crate::request::delete_options::DeleteOptions;
use crate::request::route::Target;
use crate::storage::document::Document;

/// The response of a large deletion leaves out the objects beyond this total size. It is held in memory, because the
/// deleted objects may be compacted before it has been sent.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// Deletes the matching objects, and returns each object's state after its deletion. If they are too many to encode at
/// once, returns the objects as they were listed before the deletion, as Kubernetes does.
///
/// The deletion does not depend on the history, which is compacted every second while the store is short of space.
pub(crate) async fn delete_collection(
    caller: &Caller<'_>,
    target: &Target,
    selection: Selection,
    options: &DeleteOptions,
) -> Result<Listed, Status> {
    caller
        .authorize("deletecollection", target, Some(&selection))
        .await?;
    if !target.kind.has_verb("deletecollection") {
        return Err(Status::method_not_allowed_here());
    }
    let request = ListRequest {
        target: target.clone(),
        selection,
        ..ListRequest::of(target.clone())
    };
    let cursor = Cursor::open(caller.registry, request).await?;
    let mut cursor = cursor.without_snapshot();
    if cursor.fill(MAX_BUFFERED_BYTES).await? {
        let mut listing = cursor.next_chunk().await?;
        listing.items = delete_each(caller, &target.kind, listing.items, options).await?;
        return Ok(Listed::Complete(listing));
    }

    let mut response = VecDeque::new();
    while !cursor.is_done() {
        let chunk = cursor.next_chunk().await?;
        let fits = response.is_empty() || cursor.matched_bytes() <= MAX_RESPONSE_BYTES;
        if fits && !chunk.items.is_empty() {
            response.push_back(chunk.items.clone());
        }
        delete_each(caller, &target.kind, chunk.items, options).await?;
    }
    Ok(Listed::Large(cursor.replay(response)))
}

/// Deletes the listed objects one by one, and returns those that still existed.
async fn delete_each(
    caller: &Caller<'_>,
    kind: &Kind,
    items: Vec<Document>,
    options: &DeleteOptions,
) -> Result<Vec<Document>, Status> {
    let mut deleted = Vec::with_capacity(items.len());
    for item in items {
        let object = item.into_value()?;
        let one = Target::object(kind, meta::namespace(&object), meta::name(&object));
        // Use a UID precondition, so that a newer object with the same name is not deleted.
        let options = DeleteOptions {
            uid: meta::uid(&object).to_owned(),
            ..options.clone()
        };
        match remove(caller, &one, &options).await {
            Ok(outcome) => deleted.push(Document::Value(outcome.document.into_value()?)),
            // The object was deleted or replaced concurrently.
            Err(status) if matches!(status.code, 404 | 409) => {}
            Err(status) => return Err(status),
        }
        // A dry run never waits for a commit, so it must yield explicitly to let other requests run.
        if options.dry_run {
            tokio::task::yield_now().await;
        }
    }
    Ok(deleted)
}
