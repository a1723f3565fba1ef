//! The `VolumeZone` plugin: keeps a pod in the zones and regions that the labels of its PVs name.

use crate::node::{REGION_LABEL, ZONE_LABEL};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Each label, with the one that replaces it on a node that does not have it.
const LABELS: [(&str, &str); 4] = [
    (ZONE_LABEL, ZONE_LABEL),
    (REGION_LABEL, REGION_LABEL),
    ("failure-domain.beta.kubernetes.io/zone", ZONE_LABEL),
    ("failure-domain.beta.kubernetes.io/region", REGION_LABEL),
];
/// Separates the zones of a volume that is in several.
const SEPARATOR: &str = "__";

fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// Returns true unless the volume is in another zone or region. A node without any such label can use every volume.
pub(super) fn matches(volume: &PersistentVolume, node: &Node) -> bool {
    let of_node = |key| label(&node.metadata, key);
    if LABELS.iter().all(|(key, _)| of_node(key).is_none()) {
        return true;
    }
    LABELS.iter().all(|(key, replacement)| {
        let Some(allowed) = label(&volume.metadata, key) else {
            return true;
        };
        let actual = of_node(key).or_else(|| of_node(replacement));
        // As in kube-scheduler, a malformed label is ignored.
        let mut allowed = allowed.split(SEPARATOR);
        allowed.any(|value| value.is_empty() || Some(value) == actual)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labelled(labels: &[(&str, &str)]) -> ObjectMeta {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        ObjectMeta {
            labels: Some(labels.iter().map(owned).collect()),
            ..ObjectMeta::default()
        }
    }

    #[test]
    fn a_volume_is_usable_only_in_its_zones() {
        let legacy_zone = LABELS[2].0;
        for (of_volume, of_node, expected) in [
            ((ZONE_LABEL, "a"), (ZONE_LABEL, "a"), true),
            ((ZONE_LABEL, "a"), (ZONE_LABEL, "b"), false),
            ((ZONE_LABEL, "a__b"), (ZONE_LABEL, "b"), true),
            ((legacy_zone, "a"), (ZONE_LABEL, "a"), true),
            ((legacy_zone, "a"), (ZONE_LABEL, "b"), false),
            ((ZONE_LABEL, "a"), (REGION_LABEL, "north"), false),
            ((ZONE_LABEL, "a"), ("rack", "1"), true),
            (("rack", "1"), (ZONE_LABEL, "a"), true),
        ] {
            let volume = PersistentVolume {
                metadata: labelled(&[of_volume]),
                ..PersistentVolume::default()
            };
            let node = Node {
                metadata: labelled(&[of_node]),
                ..Node::default()
            };
            assert_eq!(
                matches(&volume, &node),
                expected,
                "{of_volume:?} on {of_node:?}"
            );
        }
    }
}
