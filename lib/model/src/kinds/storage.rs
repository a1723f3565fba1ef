//! The kinds of the API group `storage.k8s.io`.

use serde_json::Value;

use super::RuleSet;
use super::row::{Row, STATUS, grouped};
use crate::meta;

pub static CSI_DRIVER: Row = Row {
    namespaced: false,
    ..grouped(
        "storage.k8s.io",
        "io.k8s.api.storage.v1",
        "CSIDriver",
        "csidrivers",
        "csidriver",
        "/registry/storage.k8s.io/csidrivers",
        RuleSet::CsiDriver,
    )
};

pub static CSI_NODE: Row = Row {
    namespaced: false,
    ..grouped(
        "storage.k8s.io",
        "io.k8s.api.storage.v1",
        "CSINode",
        "csinodes",
        "csinode",
        "/registry/storage.k8s.io/csinodes",
        RuleSet::CsiNode,
    )
};

pub static CSI_STORAGE_CAPACITY: Row = grouped(
    "storage.k8s.io",
    "io.k8s.api.storage.v1",
    "CSIStorageCapacity",
    "csistoragecapacities",
    "csistoragecapacity",
    "/registry/storage.k8s.io/csistoragecapacities",
    RuleSet::CsiStorageCapacity,
);

pub static STORAGE_CLASS: Row = Row {
    short_names: &["sc"],
    namespaced: false,
    ..grouped(
        "storage.k8s.io",
        "io.k8s.api.storage.v1",
        "StorageClass",
        "storageclasses",
        "storageclass",
        "/registry/storage.k8s.io/storageclasses",
        RuleSet::StorageClass,
    )
};

pub static VOLUME_ATTACHMENT: Row = Row {
    namespaced: false,
    subresources: &[STATUS],
    ..grouped(
        "storage.k8s.io",
        "io.k8s.api.storage.v1",
        "VolumeAttachment",
        "volumeattachments",
        "volumeattachment",
        "/registry/storage.k8s.io/volumeattachments",
        RuleSet::VolumeAttachment,
    )
};

pub static VOLUME_ATTRIBUTES_CLASS: Row = Row {
    short_names: &["vac"],
    namespaced: false,
    ..grouped(
        "storage.k8s.io",
        "io.k8s.api.storage.v1",
        "VolumeAttributesClass",
        "volumeattributesclasses",
        "volumeattributesclass",
        "/registry/storage.k8s.io/volumeattributesclasses",
        RuleSet::VolumeAttributesClass,
    )
};

/// The annotations that mark the default StorageClass, which applies to PersistentVolumeClaims that specify no class.
/// The beta annotation is still honoured.
pub const DEFAULT_CLASS_ANNOTATIONS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];

/// Returns true if this is a default StorageClass.
pub fn is_default_class(class: &Value) -> bool {
    let mut annotations = DEFAULT_CLASS_ANNOTATIONS.iter();
    annotations.any(|marker| meta::annotation(class, marker) == Some("true"))
}
