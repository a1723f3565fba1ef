//! Admission for the import verb: only the plugins that keep the store consistent, and warnings.
//!
//! Apart from the object's namespace and CRD, no plugin needs another object of the same import. A dry run therefore has
//! the same result as the real run.

use trireme_model::kinds::{NAMESPACE, STORAGE_CLASS};
use trireme_model::status::Status;
use trireme_rules::validate;

use super::{
    crd, host_ownership, ingress_class_history, ingress_warnings, istio_warnings, metallb,
    namespace_lifecycle, priority, service, validation,
};
use crate::admission::{BuiltinPlugin, Review};

pub(crate) fn admit(review: &mut Review<'_>) -> Result<(), Status> {
    // In a dry run, the import has not created the namespace and the CRD.
    let namespace_key = NAMESPACE.key("", review.namespace());
    if !review.dry_run() || review.context().store.read(&namespace_key)?.is_some() {
        run(&namespace_lifecycle::NamespaceLifecycle, review)?;
    }
    if !review.dry_run() || review.kind().is_terminating() {
        run(&crd::CrdLifecycle, review)?;
    }

    run(&host_ownership::HostClaims, review)?;
    run(&service::ServiceAllocator, review)?;
    validate_object(review)?;
    istio_warnings::add_object_warnings(review);
    ingress_warnings::add_import_warnings(review);
    run(&metallb::LoadBalancerConfiguration, review)?;
    run(&priority::PriorityClasses, review)?;
    run(&host_ownership::Settings, review)?;
    run(&ingress_class_history::FormerIngressClasses, review)
}

fn run(plugin: &dyn BuiltinPlugin, review: &mut Review<'_>) -> Result<(), Status> {
    if plugin.handles(review) {
        plugin.admit(review)?;
    }
    Ok(())
}

fn validate_object(review: &mut Review<'_>) -> Result<(), Status> {
    if review.kind().is_from_crd() {
        return Ok(());
    }
    if review.kind() != STORAGE_CLASS {
        return run(&validation::Validation, review);
    }

    // The immutable fields of a StorageClass can be replaced, because that equals deleting and creating it.
    let errors = validate::create(STORAGE_CLASS, review.object());
    if !errors.is_empty() {
        return Err(Status::invalid(STORAGE_CLASS, review.name(), errors));
    }
    Ok(())
}
