//! The NamespaceLifecycle admission plugin: rejects the creation of objects in missing or terminating namespaces, and
//! protects system namespaces from deletion.

use serde_json::json;
use trireme_model::kinds::NAMESPACE;
use trireme_model::status::Status;

use crate::admission::BuiltinPlugin;
use crate::admission::review::{Operation, Review};
use crate::request::errors;

/// Namespaces that cannot be deleted because system components depend on them.
pub(crate) const PERMANENT: [&str; 4] =
    ["default", "kube-node-lease", "kube-public", "kube-system"];

pub(super) struct NamespaceLifecycle;

impl BuiltinPlugin for NamespaceLifecycle {
    fn name(&self) -> &'static str {
        "NamespaceLifecycle"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        match review.operation() {
            Operation::Create => review.creates() && review.kind().is_namespaced(),
            Operation::Delete => *review.kind() == *NAMESPACE,
            Operation::Update | Operation::Connect => false,
        }
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if review.operation() == Operation::Delete {
            return check_deletable(review);
        }
        let key = NAMESPACE.key("", review.namespace());
        let Some(stored) = review.context().store.read_cached(&key)? else {
            return Err(errors::namespace_not_found(review.namespace()));
        };
        if stored.is_terminating()? {
            return Err(terminating_error(review));
        }
        // Commit only if the namespace is unchanged, in case it starts terminating concurrently.
        review.require_revision(key, stored.mod_revision);
        Ok(())
    }
}

fn terminating_error(review: &Review<'_>) -> Status {
    let namespace = review.namespace();
    let message = format!(
        "unable to create new content in namespace {namespace} because it is being terminated"
    );
    let target = review.write.target;
    let mut status = Status::forbidden(&target.kind, &target.name, &message);
    if let Some(details) = &mut status.details {
        details["causes"] = json!([{
            "reason": "NamespaceTerminating",
            "message": format!("namespace {namespace} is being terminated"),
            "field": "metadata.namespace",
        }]);
    }
    status
}

fn check_deletable(review: &Review<'_>) -> Result<(), Status> {
    let name = review.name();
    if !PERMANENT.contains(&name) {
        return Ok(());
    }
    let message = "this namespace may not be deleted";
    Err(Status::forbidden(review.kind(), name, message))
}
