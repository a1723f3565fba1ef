//! Keeps a record of IngressClasses that belonged to a third-party ingress controller and were then changed or deleted.
//! Without the record, Trireme's built-in gateway would start serving the Ingresses of such a class. The record is
//! committed in the same transaction as the change to the IngressClass, so no server sees the change without the
//! record.

use trireme_model::ingress::classes::{
    Assignment, Class, Classes, FORMER_CLASSES_ANNOTATION, former_classes,
};
use trireme_model::ingress::is_built_in;
use trireme_model::istio::host_ownership::{SETTINGS_NAMESPACE, ingress_class};
use trireme_model::kinds::{DEFAULT_INGRESS_CLASS_ANNOTATION, INGRESS_CLASS, NAMESPACE};
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_state::Operation as Change;

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::request::clock;
use crate::storage::store::{Store, Stored};

/// Maximum number of changed or deleted IngressClasses that are recorded. The limit is needed because the record is
/// stored in an annotation. An entry takes at most 600 bytes, and an object's annotations are limited to 256 KiB in
/// total.
const MAX_FORMER_CLASSES: usize = 256;

pub(super) struct FormerIngressClasses;

fn class_of(object: &Value) -> Class {
    let controller = object["spec"]["controller"].as_str();
    Class {
        controller: controller.unwrap_or_default().to_owned(),
        is_default: meta::annotation(object, DEFAULT_INGRESS_CLASS_ANNOTATION) == Some("true"),
    }
}

impl BuiltinPlugin for FormerIngressClasses {
    fn name(&self) -> &'static str {
        "FormerIngressClasses"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.kind() == INGRESS_CLASS && review.subresource().is_empty()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let store = &review.context().store;
        let key = NAMESPACE.key("", SETTINGS_NAMESPACE);
        let Some(stored) = store.read(&key)? else {
            return Ok(());
        };
        let mut settings = stored.value()?;
        let before = meta::annotation(&settings, FORMER_CLASSES_ANNOTATION);
        let before = before.and_then(|annotation| former_classes(annotation).ok());
        let before = before.unwrap_or_default();
        let mut former = before.clone();
        match review.old().map(class_of) {
            Some(old) if !is_built_in(&old.controller) => {
                let entry = former.entry(review.name().to_owned()).or_default();
                entry.controller = old.controller;
                if old.is_default {
                    entry.default_until = Some(clock::now().as_second());
                }
            }
            // The IngressClass is being created with Trireme's built-in gateway as its controller. Remove any record of
            // an earlier third-party class with this name, so that the gateway may serve the class's Ingresses.
            None if is_built_in(&class_of(review.object()).controller) => {
                former.remove(review.name());
            }
            _ => {}
        }

        if former == before {
            return Ok(());
        }
        if former.len() > MAX_FORMER_CLASSES.max(before.len()) {
            let message = format!(
                "cannot record another former IngressClass because the limit of {MAX_FORMER_CLASSES} is reached: \
                 edit annotation {FORMER_CLASSES_ANNOTATION} of Namespace {SETTINGS_NAMESPACE} and remove the \
                 classes that no Ingress references"
            );
            return Err(Status::forbidden(INGRESS_CLASS, review.name(), &message));
        }

        let encoded = serde_json::to_string(&former).map_err(|error| {
            Status::internal(format!("failed to encode former IngressClasses: {error}"))
        })?;
        meta::set_annotation(&mut settings, FORMER_CLASSES_ANNOTATION, &encoded);
        meta::clear_resource_version(&mut settings);

        let value = store.encode(&settings)?;
        review.require_revision(key.clone(), stored.mod_revision);
        review.txn.success.push(Change::Put {
            key: key.into(),
            value,
        });
        Ok(())
    }
}

/// Reads the existing IngressClasses from the store. Also reads the record of third-party IngressClasses that were
/// changed or deleted, which is kept in an annotation on the `kube-system` Namespace.
pub(super) fn read_classes(store: &Store) -> Result<Classes, Status> {
    let mut classes = Classes::default();
    for kv in store.read_prefix(&INGRESS_CLASS.prefix(None))?.0 {
        let class = Stored::new(&kv).decode_partial()?;
        let name = meta::name(&class).to_owned();
        classes.present.insert(name, class_of(&class));
    }
    if let Some(settings) = store.read_value(&NAMESPACE.key("", SETTINGS_NAMESPACE))?
        && let Some(former) = meta::annotation(&settings, FORMER_CLASSES_ANNOTATION)
    {
        classes.former = former_classes(former).unwrap_or_default();
    }
    Ok(classes)
}

/// Returns the controller that is responsible for an Ingress.
pub(super) fn assignment<'a>(classes: &'a Classes, ingress: &Value) -> Assignment<'a> {
    let created = meta::creation_timestamp(ingress).parse().ok();
    classes.assignment(ingress_class(ingress), created)
}
