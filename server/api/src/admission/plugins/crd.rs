//! CRD lifecycle admission: rejects the creation of custom resources whose CRD is terminating.

use trireme_model::istio::gateway_api::is_experimental_crd;
use trireme_model::kinds::CUSTOM_RESOURCE_DEFINITION;
use trireme_model::status::Status;

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;

pub(super) struct CrdLifecycle;

impl BuiltinPlugin for CrdLifecycle {
    fn name(&self) -> &'static str {
        "CustomResourceDefinitionLifecycle"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates() && review.kind().is_from_crd()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let Some(name) = review.kind().crd_name() else {
            return Ok(());
        };
        let key = CUSTOM_RESOURCE_DEFINITION.key("", name);
        // This server's cached list of CRDs may be stale and still serve a resource whose CRD has been deleted. Read
        // the CRD from the store instead.
        let stored = review.context().store.read(&key)?;
        let stored = stored.ok_or_else(Status::path_not_found)?;
        if stored.is_terminating()? {
            let message = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(review.kind(), review.name(), message));
        }
        // Commit only if the CRD is unchanged. If the CRD started terminating concurrently, the cleanup of its custom
        // resources could miss this new object.
        review.require_revision(key, stored.mod_revision);
        Ok(())
    }
}

/// Returns a warning if the CRD under review has no effect because its resource is built in.
pub(super) fn built_in_warning(review: &Review<'_>) -> Option<String> {
    let (plural, group) = review.name().split_once('.')?;
    let is_ignored = review.context().crds.kinds().is_built_in(group, plural)
        && !is_experimental_crd(review.object());
    is_ignored.then(|| format!("{plural}.{group} is built in and continues to be served unchanged: this CustomResourceDefinition has no effect"))
}
