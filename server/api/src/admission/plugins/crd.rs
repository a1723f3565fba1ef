//! The life of definitions: nothing is made of a kind whose definition goes.

use trireme_model::kinds::CUSTOM_RESOURCE_DEFINITION;
use trireme_model::status::Status;

use crate::admission::InnerStage;
use crate::admission::review::Review;

pub(super) struct DefinitionLifecycle;

impl InnerStage for DefinitionLifecycle {
    fn name(&self) -> &'static str {
        "CustomResourceDefinitionLifecycle"
    }

    fn concerns(&self, review: &Review<'_>) -> bool {
        review.creates() && review.kind().is_defined()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let Some(name) = review.kind().defined_by() else {
            return Ok(());
        };
        let key = CUSTOM_RESOURCE_DEFINITION.key("", name);
        // This server may still serve what is gone.
        let stored = review.context().store.read(&key)?;
        let stored = stored.ok_or_else(Status::path_not_found)?;
        if stored.is_leaving()? {
            let why = "create not allowed while custom resource definition is terminating";
            return Err(Status::forbidden(review.kind(), review.name(), why));
        }
        // Made while there is this definition or not at all, so that whoever removes its objects has them all.
        review.expect(key, stored.mod_revision);
        Ok(())
    }
}
