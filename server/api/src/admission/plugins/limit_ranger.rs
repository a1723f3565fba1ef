//! LimitRanger admission plugin: applies LimitRange defaults and enforces LimitRange constraints.

use trireme_model::kinds::{LIMIT_RANGE, PERSISTENT_VOLUME_CLAIM, POD};
use trireme_model::meta;
use trireme_model::status::Status;
use trireme_model::typed::Typed;
use trireme_rules::limit_range::{self, Range};
use trireme_rules::qos;

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::storage::store::Stored;

const NAME: &str = "LimitRanger";

/// Sets default requests and limits on containers that omit them.
pub(super) struct Defaults;

/// Rejects pods and PVCs that violate a LimitRange.
pub(super) struct Limits;

impl BuiltinPlugin for Defaults {
    fn name(&self) -> &'static str {
        NAME
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates() && *review.kind() == *POD
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        for range in limit_ranges(review)? {
            let pod = &mut review.object;
            limit_range::apply_defaults(pod, &range);
            // The QoS class cannot change after the pod is created, so recompute it now that the default requests and
            // limits are set.
            pod["status"]["qosClass"] = qos::quality_of_service(pod).into();
        }
        Ok(())
    }
}

impl BuiltinPlugin for Limits {
    fn name(&self) -> &'static str {
        NAME
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        // Pods are checked when they are created or resized. PVCs are checked on every write, because a normal update
        // can increase a PVC's storage request. Terminating PVCs are skipped.
        let kind = review.kind();
        let grows = review.writes_main_resource() && *kind == *PERSISTENT_VOLUME_CLAIM;
        let is_terminating = meta::deletion_timestamp(review.object()).is_some();
        (grows && !is_terminating) || (review.creates() && *kind == *POD) || review.resizes()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        for range in limit_ranges(review)? {
            let violations = limit_range::violations(review.kind(), review.object(), &range)
                .map_err(|error| {
                    Status::internal(format!(
                        "failed to check the object against a LimitRange: {error}"
                    ))
                })?;
            let message = match violations.as_slice() {
                [] => continue,
                [one] => one.clone(),
                many => format!("[{}]", many.join(", ")),
            };
            return Err(Status::forbidden(review.kind(), review.name(), &message));
        }
        Ok(())
    }
}

fn limit_ranges(review: &Review<'_>) -> Result<Vec<Range>, Status> {
    let prefix = LIMIT_RANGE.prefix(Some(review.namespace()));
    let (stored, _) = review.context().store.read_prefix(&prefix)?;
    let read = |kv| {
        Range::read(Stored::new(kv).value()?).map_err(|error| {
            Status::internal(format!("failed to parse a stored LimitRange: {error}"))
        })
    };
    stored.iter().map(read).collect()
}
