//! CRD lifecycle admission: rejects the creation of custom resources whose CRD is terminating.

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
        // This server may still serve the resource although its CRD has been deleted, so check the CRD in the store.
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
