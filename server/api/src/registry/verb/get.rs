//! The get verb.

use trireme_model::scale;
use trireme_model::status::Status;

use super::{Caller, parse_version};
use crate::conversion;
use crate::registry::{component_status, resource_metrics};
use crate::request::route::Target;
use crate::storage::document::Document;
use crate::storage::store::Freshness;

pub(crate) async fn get(
    caller: &Caller<'_>,
    target: &Target,
    resource_version: &str,
) -> Result<Document, Status> {
    caller.authorize("get", target, None).await?;
    if target.kind.is_metrics() {
        return resource_metrics::get(&caller.registry.resource_metrics, target).await;
    }
    if target.kind.is_computed() {
        return component_status::get(&caller.registry.store, target).await;
    }

    let freshness = match parse_version(resource_version)? {
        None => Freshness::Linearizable,
        Some(0) => Freshness::Any,
        Some(revision) => Freshness::NotOlderThan(revision),
    };
    let store = &caller.registry.store;
    store.ensure_fresh(freshness).await?;

    let stored = store
        .read(&target.key())?
        .ok_or_else(|| Status::not_found(&target.kind, &target.name))?;
    let document = conversion::document(&caller.registry.egress, &target.kind, stored).await?;
    match target.subresource_name() {
        "" | "status" | "approval" | "ephemeralcontainers" | "resize" => Ok(document),
        "scale" => {
            let object = document.into_value()?;
            scale::check_scale(&target.kind, &object)?;
            Ok(Document::Value(scale::scale_of(&target.kind, &object)))
        }
        _ => Err(Status::method_not_allowed_here()),
    }
}
