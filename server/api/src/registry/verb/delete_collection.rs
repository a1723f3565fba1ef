//! The deletecollection verb: deletes every object that matches the selectors.

use trireme_model::meta;
use trireme_model::status::Status;

use super::delete::remove;
use super::list::{ListRequest, Listing, collect};
use super::{Caller, Selection};
use crate::request::delete_options::DeleteOptions;
use crate::request::route::Target;
use crate::storage::document::Document;

pub(crate) async fn delete_collection(
    caller: &Caller<'_>,
    target: &Target,
    selection: Selection,
    options: &DeleteOptions,
) -> Result<Listing, Status> {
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
    let mut listing = collect(caller, &request).await?;
    let mut deleted = Vec::with_capacity(listing.items.len());
    for item in std::mem::take(&mut listing.items) {
        let object = item.into_value()?;
        let one = Target {
            name: meta::name(&object).to_owned(),
            ..Target::object(&target.kind, meta::namespace(&object), "")
        };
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
    }
    listing.items = deleted;
    Ok(listing)
}
