//! The kinds of the API group `resource.k8s.io`.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

pub(crate) const GROUP: &str = "resource.k8s.io";
const PACKAGE: &str = "io.k8s.api.resource.v1";

pub static DEVICE_CLASS: Row = Row {
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "DeviceClass",
        "deviceclasses",
        "deviceclass",
        "/registry/resource.k8s.io/deviceclasses",
        RuleSet::DeviceClass,
    )
};

pub static RESOURCE_CLAIM: Row = Row {
    subresources: &[STATUS],
    ..grouped(
        GROUP,
        PACKAGE,
        "ResourceClaim",
        "resourceclaims",
        "resourceclaim",
        "/registry/resource.k8s.io/resourceclaims",
        RuleSet::ResourceClaim,
    )
};

pub static RESOURCE_CLAIM_TEMPLATE: Row = grouped(
    GROUP,
    PACKAGE,
    "ResourceClaimTemplate",
    "resourceclaimtemplates",
    "resourceclaimtemplate",
    "/registry/resource.k8s.io/resourceclaimtemplates",
    RuleSet::ResourceClaimTemplate,
);

pub static RESOURCE_SLICE: Row = Row {
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "ResourceSlice",
        "resourceslices",
        "resourceslice",
        "/registry/resource.k8s.io/resourceslices",
        RuleSet::ResourceSlice,
    )
};
