//! Plans a whole import without changing the target. A dry run prints the plan, and a real run executes the same plan.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use serde_json::{Value, json};
use trireme_import::{Change, Filter, SkipReason, Stage, built_in_kind};
use trireme_model::istio::host_ownership::{CLAIMING_KINDS, claims};
use trireme_model::{kinds, meta};

use super::results::{Outcome, Results, describe};
use super::source::Source;
use super::step::{self, Action, Decision, Item, Policy, Step};
use super::target::Target;

const DEFAULT_CLASS_ANNOTATIONS: [&str; 3] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
    kinds::DEFAULT_INGRESS_CLASS_ANNOTATION,
];

/// Selects and prepares the objects to import, and reports the others.
pub fn select(source: Source, filter: &Filter, results: &mut Results) -> Result<Vec<Item>> {
    if let Some(pattern) = filter.unmatched(&source.objects) {
        bail!(
            "the pattern '{pattern}' matches no object of the source; use the kinds and names that --dry-run prints"
        );
    }

    let reasons = trireme_import::select(&source.objects, filter);
    let mut items = Vec::new();
    for (mut object, reason) in source.objects.into_iter().zip(reasons) {
        if let Some(reason) = reason {
            let outcome = if reason.weakens_security() {
                Outcome::Rejected
            } else {
                Outcome::Skipped
            };
            let note = match trireme_import::lost_settings(&object) {
                Some(lost) => format!("{reason}; {lost}"),
                None => reason.to_string(),
            };
            results.add(outcome, &describe(&object), &note);
            continue;
        }
        items.push(Item {
            owners: meta::owner_references(&object),
            earlier_owner_uids: Vec::new(),
            loses_encryption: source.encrypted_uids.contains(meta::uid(&object))
                && built_in_kind(&object) != "Secret",
            is_fallback: trireme_import::skip_reason(&object) == Some(SkipReason::DefaultRbac)
                && !filter.requests(&object),
            changes: trireme_import::prepare(&mut object),
            object,
        });
    }
    Ok(items)
}

/// Returns the steps of the import, in the order of their execution.
pub async fn plan(
    target: &mut Target<'_>,
    policy: &Policy,
    mut items: Vec<Item>,
) -> Result<Vec<Step>> {
    // Older objects come first, because the first object that claims a hostname owns it.
    items.sort_by_cached_key(|item| {
        (
            Stage::of(&item.object),
            meta::creation_timestamp(&item.object).to_owned(),
        )
    });

    let mut steps = decide_all(target, policy, items).await?;
    skip_unwanted_revisions(&mut steps);
    drop_missing_owners(target, &mut steps).await?;
    note_shared_hosts(&mut steps);
    demote_default_classes(target, &mut steps).await?;

    // A Service that needs a new address or port follows the others, so that it cannot take one of theirs.
    steps.sort_by_key(|step| (Stage::of(&step.item.object), needs_allocation(&step.item)));
    Ok(steps)
}

fn needs_allocation(item: &Item) -> bool {
    item.changes.iter().any(|change| {
        matches!(
            change,
            Change::NewClusterIp | Change::NewNodePort | Change::NewHealthCheckNodePort
        )
    })
}

async fn decide_all(
    target: &mut Target<'_>,
    policy: &Policy,
    items: Vec<Item>,
) -> Result<Vec<Step>> {
    let mut pending_crds = BTreeMap::new();
    let mut rejected_namespaces = BTreeSet::new();
    let mut steps = Vec::new();

    for mut item in items {
        let decision = if rejected_namespaces.contains(meta::namespace(&item.object)) {
            Decision::new(Action::Reject, "its namespace is rejected")
        } else {
            let group = trireme_import::group(&item.object).to_owned();
            let pending_crd = pending_crds.get(&(group, meta::kind(&item.object).to_owned()));
            step::decide(target, policy, &mut item, pending_crd).await?
        };

        match (Stage::of(&item.object), decision.outcome()) {
            (Stage::Definitions, Outcome::Imported) => {
                pending_crds.insert(
                    defined_group_and_kind(&item.object),
                    without_schemas(&item.object),
                );
            }
            (Stage::Namespaces, Outcome::Rejected) => {
                rejected_namespaces.insert(meta::name(&item.object).to_owned());
            }
            _ => {}
        }
        steps.push(Step { item, decision });
    }
    Ok(steps)
}

fn defined_group_and_kind(crd: &Value) -> (String, String) {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    (
        text(&crd["spec"]["group"]),
        text(&crd["spec"]["names"]["kind"]),
    )
}

/// Returns a valid CRD without its large parts, because it is sent along with each of its objects.
fn without_schemas(crd: &Value) -> Value {
    let mut crd = crd.clone();
    for version in crd["spec"]["versions"].as_array_mut().into_iter().flatten() {
        version["schema"] = json!({"openAPIV3Schema": {"type": "object"}});
    }
    let mut annotations = meta::annotations(&crd);
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    meta::set_annotations(&mut crd, &annotations);
    crd
}

/// Skips the revisions, Jobs and pods of a workload that is rejected, or that already runs and has its own.
fn skip_unwanted_revisions(steps: &mut [Step]) {
    let mut reasons = BTreeMap::new();
    for Step { item, decision } in steps.iter() {
        let reason = match (&decision.action, &decision.existing) {
            _ if Stage::of(&item.object) != Stage::Workloads => continue,
            (Action::Reject, _) => "its controller is rejected",
            (_, Some(existing)) if !existing.is_held => "its controller already runs in the target",
            _ => continue,
        };
        reasons.insert(meta::uid(&item.object).to_owned(), reason);
    }

    for Step { item, decision } in steps {
        let reason = item
            .owners
            .iter()
            .find_map(|owner| reasons.get(owner["uid"].as_str()?));
        if let Some(reason) = reason
            && Stage::of(&item.object) == Stage::Revisions
            && decision.outcome() != Outcome::Exists
        {
            *decision = Decision::new(Action::Skip, *reason);
        }
    }
}

/// Removes the references to owners that are not imported, because the garbage collector would delete their dependents.
async fn drop_missing_owners(target: &mut Target<'_>, steps: &mut [Step]) -> Result<()> {
    let present_uids: BTreeSet<String> = steps
        .iter()
        .filter(|step| matches!(step.decision.outcome(), Outcome::Imported | Outcome::Exists))
        .map(|step| meta::uid(&step.item.object).to_owned())
        .collect();

    for Step { item, decision } in steps {
        for owner in std::mem::take(&mut item.owners) {
            let uid = owner["uid"].as_str().unwrap_or_default().to_owned();
            if present_uids.contains(&uid) {
                item.owners.push(owner);
            } else if target.has_owner(&item.object, &owner).await? {
                item.earlier_owner_uids.push(uid);
                item.owners.push(owner);
            } else if decision.outcome() == Outcome::Imported {
                let name = &owner["name"];
                decision
                    .notes
                    .push(format!("loses its owner {name}, which is not imported"));
            }
        }
    }
    Ok(())
}

/// Notes the hostnames that several namespaces route, which Kubernetes allows and host ownership restricts.
fn note_shared_hosts(steps: &mut [Step]) {
    let mut first_namespaces = BTreeMap::new();
    for Step { item, decision } in steps {
        let object = &item.object;
        let namespace = meta::namespace(object);
        let kind = CLAIMING_KINDS
            .iter()
            .find(|kind| kind.is_named_by(meta::api_version(object), meta::kind(object)));

        for claim in kind
            .and_then(|kind| claims(kind, object))
            .unwrap_or_default()
        {
            let host = claim.host.clone();
            let first = *first_namespaces.entry(claim).or_insert(namespace);
            if first != namespace && decision.outcome() == Outcome::Imported {
                decision.notes.push(format!(
                    "namespace {first} also routes the host {host:?}, and may have to share it"
                ));
            }
        }
    }
}

fn is_default_class(class: &Value) -> bool {
    DEFAULT_CLASS_ANNOTATIONS
        .iter()
        .any(|annotation| meta::annotation(class, annotation) == Some("true"))
}

/// Makes the source's default StorageClass and IngressClass the defaults. The target's would win, because they are newer.
async fn demote_default_classes(target: &mut Target<'_>, steps: &mut Vec<Step>) -> Result<()> {
    for kind in [kinds::STORAGE_CLASS, kinds::INGRESS_CLASS] {
        let source_classes: Vec<&Value> = steps
            .iter()
            .filter(|step| step.decision.outcome() != Outcome::Rejected)
            .map(|step| &step.item.object)
            .filter(|object| built_in_kind(object) == kind.kind())
            .collect();
        if !source_classes.iter().copied().any(is_default_class) {
            continue;
        }

        let mut rivals = target.list(kind, is_default_class).await?;
        rivals.retain(|rival| {
            source_classes
                .iter()
                .all(|class| meta::name(class) != meta::name(rival))
        });
        steps.extend(rivals.into_iter().map(demote));
    }
    Ok(())
}

fn demote(mut class: Value) -> Step {
    let mut annotations = meta::annotations(&class);
    annotations.retain(|key, _| !DEFAULT_CLASS_ANNOTATIONS.contains(&key.as_str()));
    meta::set_annotations(&mut class, &annotations);

    let decision = if trireme_import::is_target_default(&class) {
        let note =
            "this class of the target is no longer the default, because the source has its own";
        Decision::new(Action::Replace(class.clone()), note)
    } else {
        let note = "this class of the target competes with the source's default; remove one is-default-class annotation";
        Decision::new(Action::Reject, note)
    };
    Step {
        item: Item {
            object: class,
            ..Item::default()
        },
        decision,
    }
}
