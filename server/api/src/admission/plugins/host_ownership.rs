//! Admission for host ownership, which decides which namespace may route a hostname. This module records the store
//! revision at which an Ingress or Istio resource first used (claimed) each hostname. It also validates the cluster's
//! host ownership settings.
//!
//! Admission does not reject an object that claims a hostname owned by another namespace. Ownership is enforced when
//! the proxy configuration is generated (`trireme-mesh`). Unlike admission, that step also covers concurrent writes and
//! objects that already exist.

use std::collections::{BTreeMap, BTreeSet};

use trireme_model::ingress::classes::{Assignment, FORMER_CLASSES_ANNOTATION, former_classes};
use trireme_model::istio::host_ownership::{
    CLAIMING_KINDS, CLAIMS_ANNOTATION, Claim, ENFORCE, MAX_CLAIMS, MODE_ANNOTATION,
    OWNERS_ANNOTATION, REPORT, Record, SETTINGS_NAMESPACE, claims, ingress_class, owners,
    recorded_claims,
};
use trireme_model::kinds::{INGRESS, NAMESPACE};
use trireme_model::status::{FieldError, Status};
use trireme_model::{Value, meta};

use super::ingress_class_history::{assignment, read_classes};
use crate::admission::BuiltinPlugin;
use crate::admission::diff::equal_ignoring_version;
use crate::admission::review::{Operation, Review};
use crate::storage::store::Stored;

/// The admission plugin that maintains [`CLAIMS_ANNOTATION`], which records the revision at which an object first
/// claimed each of its hostnames. Any value that the client sets for this annotation is discarded.
pub(super) struct HostClaims;

impl BuiltinPlugin for HostClaims {
    fn name(&self) -> &'static str {
        "HostClaims"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        (review.creates() || review.operation() == Operation::Update)
            && CLAIMING_KINDS
                .iter()
                .any(|kind| kind.storage() == review.kind().storage())
            && review
                .context()
                .crds
                .kinds()
                .is_built_in(review.kind().group(), review.kind().plural())
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let old = review.old;
        let stored = old.and_then(|old| meta::annotation(old, CLAIMS_ANNOTATION));
        set_claims(&mut review.object, stored);
        if old.is_some_and(|old| equal_ignoring_version(&review.object, old)) {
            return Ok(());
        }

        let mut known: BTreeMap<Claim, Option<u64>> = old
            .map(|old| recorded_claims(stored, meta::resource_version(old)))
            .into_iter()
            .flatten()
            .map(|(claim, revision)| (claim, Some(revision)))
            .collect();
        let new = &review.object;
        if old.is_none_or(|old| {
            old["spec"] != new["spec"] || ingress_class(old) != ingress_class(new)
        }) {
            let desired = claims(review.kind(), new).ok_or_else(|| {
                let message =
                    format!("the object has more than {MAX_CLAIMS} host and gateway combinations; split it into several objects");
                Status::forbidden(review.kind(), review.name(), &message)
            })?;
            let before = old.and_then(|old| claims(review.kind(), old));
            let added = &desired - &before.unwrap_or_default();
            let inherited = inherited_revisions(review, &added)?;
            known.retain(|claim, _| desired.contains(claim));
            for claim in added {
                let revision = inherited.get(&claim).copied();
                if revision.is_some() || old.is_some() {
                    known.insert(claim, revision);
                }
            }
        }

        let records = known.into_iter();
        let records: Vec<Record> = records
            .map(|(claim, revision)| Record { claim, revision })
            .collect();
        let encoded = serde_json::to_string(&records)
            .map_err(|error| Status::internal(format!("failed to encode host claims: {error}")))?;
        set_claims(
            &mut review.object,
            (!records.is_empty()).then_some(&encoded),
        );
        Ok(())
    }
}

fn set_claims(object: &mut Value, value: Option<&str>) {
    match value {
        Some(value) => meta::set_annotation(object, CLAIMS_ANNOTATION, value),
        None if meta::annotation(object, CLAIMS_ANNOTATION).is_some() => {
            let mut annotations = meta::annotations(object);
            annotations.remove(CLAIMS_ANNOTATION);
            meta::set_annotations(object, &annotations);
        }
        None => {}
    }
}

/// For each hostname claim in `added`, returns the earliest revision at which another object in the same namespace
/// claimed that hostname. The written object inherits these revisions, so that a namespace can replace one object with
/// another without losing ownership of its hostnames.
///
/// An earlier claim counts in only two cases: it has the same routing effect as the new claim, or it belongs to an
/// Ingress that Trireme's built-in gateway serves. Otherwise, a namespace could use an old claim that was never in
/// effect to take over a hostname later.
fn inherited_revisions(
    review: &Review<'_>,
    added: &BTreeSet<Claim>,
) -> Result<BTreeMap<Claim, u64>, Status> {
    let mut found: BTreeMap<Claim, u64> = BTreeMap::new();
    if added.is_empty() {
        return Ok(found);
    }
    let store = &review.context().store;
    let classes = read_classes(store)?;

    // The earliest revision at which an object in this namespace claimed a hostname. The key is the hostname with the
    // claim's `target` and `listener`. `None` in the key means that the entry applies to any target or listener.
    let mut earliest: BTreeMap<(String, Option<String>, Option<String>), u64> = BTreeMap::new();
    let kinds = BTreeSet::from([review.kind(), INGRESS]);
    for kind in kinds {
        for kv in store.read_prefix(&kind.prefix(Some(review.namespace())))?.0 {
            let object = Stored::new(&kv).decode_partial()?;
            let annotation = meta::annotation(&object, CLAIMS_ANNOTATION);
            let revisions = recorded_claims(annotation, &kv.mod_revision.to_string());
            let is_served = kind == INGRESS && assignment(&classes, &object) == Assignment::BuiltIn;
            for claim in claims(kind, &object).unwrap_or_default() {
                let revision = revisions.get(&claim).copied();
                let revision = revision.unwrap_or(kv.create_revision);
                let key = match is_served && claim.listener.is_empty() {
                    true if claim.host != "*" || kind == review.kind() => (claim.host, None, None),
                    false if kind == review.kind() => effect_key(&claim),
                    _ => continue,
                };
                let known = earliest.entry(key).or_insert(revision);
                *known = revision.min(*known);
            }
        }
    }

    for claim in added {
        let keys = [(claim.host.clone(), None, None), effect_key(claim)];
        let revision = keys.iter().filter_map(|key| earliest.get(key)).min();
        found.extend(revision.map(|revision| (claim.clone(), *revision)));
    }
    Ok(found)
}

/// Returns a key that is equal for two hostname claims if they affect the same traffic. A Gateway's claim for an exact
/// hostname covers all ports, so the key omits the listener. A claim for a wildcard hostname applies only to one port
/// and protocol, so the key includes the listener.
fn effect_key(claim: &Claim) -> (String, Option<String>, Option<String>) {
    let listener = claim.host.starts_with('*').then(|| claim.listener.clone());
    (claim.host.clone(), Some(claim.target.clone()), listener)
}

/// Validates the host ownership and IngressClass annotations on the `kube-system` Namespace, so that servers can always
/// parse these annotations.
pub(super) struct Settings;

impl BuiltinPlugin for Settings {
    fn name(&self) -> &'static str {
        "HostOwnershipSettings"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.operation() == Operation::Update
            && review.kind() == NAMESPACE
            && review.name() == SETTINGS_NAMESPACE
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let mut errors = Vec::new();
        let mut check = |name: &str, validate: &dyn Fn(&str) -> Option<String>| {
            let Some(value) = meta::annotation(review.object(), name) else {
                return;
            };
            let is_changed =
                review.old().and_then(|old| meta::annotation(old, name)) != Some(value);
            if let Some(message) = validate(value).filter(|_| is_changed) {
                let field = format!("metadata.annotations[{name}]");
                errors.push(FieldError::invalid(field, value, message));
            }
        };
        check(MODE_ANNOTATION, &|value| {
            (value != ENFORCE && value != REPORT).then(|| format!("must be {ENFORCE} or {REPORT}"))
        });
        check(OWNERS_ANNOTATION, &|value| {
            owners(value).err().map(|error| error.to_string())
        });
        check(FORMER_CLASSES_ANNOTATION, &|value| {
            let error = former_classes(value).err()?;
            Some(format!("must be a JSON object of IngressClasses: {error}"))
        });
        match errors.is_empty() {
            true => Ok(()),
            false => Err(Status::invalid(NAMESPACE, SETTINGS_NAMESPACE, errors)),
        }
    }
}
