//! The annotation from which nodes measure Kubernetes' network programming latency.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use trireme_reconcile::ObjectKey;

use crate::pod::condition;
use crate::view::View;

const ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// Returns the time of the oldest change in pod readiness that is in `new` but not in `old`.
pub(super) fn of(
    view: &View,
    service: &Service,
    old: &[Endpoint],
    new: &[Endpoint],
) -> Option<Timestamp> {
    let serving = |endpoint: &Endpoint| endpoint.conditions.as_ref()?.serving;
    let known: BTreeMap<_, _> = old
        .iter()
        .map(|endpoint| (&endpoint.addresses, serving(endpoint)))
        .collect();
    let changed = new
        .iter()
        .filter(|endpoint| known.get(&endpoint.addresses) != Some(&serving(endpoint)));
    let times = changed.filter_map(|endpoint| {
        let target = endpoint.target_ref.clone()?;
        let pod = view
            .objects
            .pods
            .get(&ObjectKey::new(target.namespace?, target.name?))?;
        condition(pod, "Ready")?.last_transition_time
    });
    Some(
        times
            .min()?
            .max(service.metadata.creation_timestamp.as_ref()?.0),
    )
}

pub(super) fn annotate(slice: &mut EndpointSlice, time: Option<Timestamp>) {
    let mut annotations = slice.metadata.annotations.take().unwrap_or_default();
    annotations.remove(ANNOTATION);
    annotations.extend(time.map(|time| (ANNOTATION.to_owned(), time.to_string())));
    slice.metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
}
