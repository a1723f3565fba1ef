//! The kinds of the API group `k8s.cni.cncf.io`.

use super::RuleSet;
use super::row::{Row, grouped};

pub(crate) const GROUP: &str = "k8s.cni.cncf.io";

pub static NETWORK_ATTACHMENT_DEFINITION: Row = Row {
    short_names: &["net-attach-def", "nad"],
    ..grouped(
        GROUP,
        "io.cncf.cni.k8s.v1",
        "NetworkAttachmentDefinition",
        "network-attachment-definitions",
        "network-attachment-definition",
        "/registry/k8s.cni.cncf.io/network-attachment-definitions",
        RuleSet::NetworkAttachmentDefinition,
    )
};
