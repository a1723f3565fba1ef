//! Storage admission plugins: DefaultStorageClass, StorageObjectInUseProtection and PersistentVolumeClaimResize.

use trireme_model::kinds::{
    Kind, PERSISTENT_VOLUME, PERSISTENT_VOLUME_CLAIM, STORAGE_CLASS, VOLUME_ATTRIBUTES_CLASS,
    is_default_class,
};
use trireme_model::quantity::Quantity;
use trireme_model::status::Status;
use trireme_model::volumes::{ATTRIBUTES_PROTECTION, CLAIM_PROTECTION, VOLUME_PROTECTION};
use trireme_model::{Value, meta};

use crate::admission::BuiltinPlugin;
use crate::admission::review::{Operation, Review};
use crate::storage::store::{Store, Stored};

const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

/// Assigns the default StorageClass to a PVC that specifies no class.
pub(super) struct DefaultStorageClass;

impl BuiltinPlugin for DefaultStorageClass {
    fn name(&self) -> &'static str {
        "DefaultStorageClass"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let claim = review.object();
        review.creates()
            && *review.kind() == *PERSISTENT_VOLUME_CLAIM
            && claim["spec"]["storageClassName"].is_null()
            && meta::annotation(claim, CLASS_ANNOTATION).is_none()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if let Some(class) = default_class(&review.context().store)? {
            review.object["spec"]["storageClassName"] = class.into();
        }
        Ok(())
    }
}

/// Returns the default StorageClass. If there are several, uses the newest, with ties broken by name.
fn default_class(store: &Store) -> Result<Option<String>, Status> {
    let (classes, _) = store.read_prefix(&STORAGE_CLASS.prefix(None))?;
    let mut default: Option<Value> = None;
    for class in &classes {
        let class = Stored::new(class).value()?;
        let is_newer =
            |than: &Value| meta::creation_timestamp(&class) > meta::creation_timestamp(than);
        if is_default_class(&class) && default.as_ref().is_none_or(is_newer) {
            default = Some(class);
        }
    }
    Ok(default.map(|class| meta::name(&class).to_owned()))
}

/// Adds the finalizer that prevents the deletion of a storage object while it is in use. A controller removes the
/// finalizer when the object is no longer in use.
pub(super) struct StorageObjectInUseProtection;

impl BuiltinPlugin for StorageObjectInUseProtection {
    fn name(&self) -> &'static str {
        "StorageObjectInUseProtection"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates() && protection_finalizer(review.kind()).is_some()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let Some(finalizer) = protection_finalizer(review.kind()) else {
            return Ok(());
        };
        let mut finalizers = meta::finalizers(&review.object);
        if !finalizers.iter().any(|entry| entry == finalizer) {
            finalizers.push(finalizer.to_owned());
            meta::set_finalizers(&mut review.object, &finalizers);
        }
        Ok(())
    }
}

/// Returns the in-use protection finalizer for a kind.
fn protection_finalizer(kind: &Kind) -> Option<&'static str> {
    let kinds = [
        (PERSISTENT_VOLUME_CLAIM, CLAIM_PROTECTION),
        (PERSISTENT_VOLUME, VOLUME_PROTECTION),
        (VOLUME_ATTRIBUTES_CLASS, ATTRIBUTES_PROTECTION),
    ];
    let entry = kinds.into_iter().find(|(known, _)| *known == kind);
    entry.map(|(_, finalizer)| finalizer)
}

/// Allows a PVC to be expanded only if its StorageClass permits it.
pub(super) struct PersistentVolumeClaimResize;

impl BuiltinPlugin for PersistentVolumeClaimResize {
    fn name(&self) -> &'static str {
        "PersistentVolumeClaimResize"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.operation() == Operation::Update
            && review.writes_main_resource()
            && *review.kind() == *PERSISTENT_VOLUME_CLAIM
            && review
                .old()
                .is_some_and(|old| size(review.object()) > size(old))
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let reject = |message| Err(Status::forbidden(review.kind(), review.name(), message));
        let claim = review.object();
        if claim["status"]["phase"] != "Bound" {
            return reject("Only bound persistent volume claims can be expanded");
        }
        let spec_class = claim["spec"]["storageClassName"].as_str();
        let name = meta::annotation(claim, CLASS_ANNOTATION).or(spec_class);
        let class = match name.filter(|name| !name.is_empty()) {
            Some(name) => review
                .context()
                .store
                .read_value(&STORAGE_CLASS.key("", name))?,
            None => None,
        };
        if class.is_some_and(|class| class["allowVolumeExpansion"] == true) {
            return Ok(());
        }
        reject(
            "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must \
             support resize",
        )
    }
}

fn size(claim: &Value) -> Option<Quantity> {
    let size = claim["spec"]["resources"]["requests"]["storage"].as_str()?;
    Quantity::parse(size).ok()
}
