//! The labels with which a namespace, Service or pod names its waypoint.

use std::collections::BTreeMap;

use trireme_reconcile::ObjectKey;

const NAME_LABEL: &str = "istio.io/use-waypoint";
const NAMESPACE_LABEL: &str = "istio.io/use-waypoint-namespace";

/// Returns the waypoint that the labels of an object in `namespace` name. Its name may be `none`.
pub fn named_in(labels: &BTreeMap<String, String>, namespace: &str) -> Option<ObjectKey> {
    let namespace = labels
        .get(NAMESPACE_LABEL)
        .map_or(namespace, String::as_str);
    Some(ObjectKey::new(namespace, labels.get(NAME_LABEL)?))
}
