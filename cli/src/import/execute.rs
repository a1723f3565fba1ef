//! Executes a plan. The plan is made from the target's state, so a repeated run continues an interrupted one.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::Value;
use trireme_model::meta;

use super::results::{Outcome, Results, describe};
use super::step::{self, Action, Decision, Item, Policy, Step};
use super::target::{Target, should_retry};

/// Reports a step as it is planned.
pub fn report(step: &Step, results: &mut Results) {
    let Step { item, decision } = step;
    results.add(
        decision.outcome(),
        &describe(&item.object),
        &decision.notes.join("; "),
    );
}

/// Executes and reports each step. Fails only if the target is unreachable.
pub async fn execute(
    target: &mut Target<'_>,
    policy: &Policy,
    steps: Vec<Step>,
    results: &mut Results,
) -> Result<()> {
    // The UID in the target for each UID in the source. They differ if the target already had the object.
    let mut target_uids = BTreeMap::new();
    let mut dependents = Vec::new();

    for mut step in steps {
        write(target, policy, &mut step).await?;
        report(&step, results);
        if !matches!(step.decision.outcome(), Outcome::Imported | Outcome::Exists) {
            continue;
        }

        let source_uid = meta::uid(&step.item.object);
        let existing = step.decision.existing.as_ref();
        let target_uid = existing.map_or(source_uid, |existing| &existing.uid);
        target_uids.insert(source_uid.to_owned(), target_uid.to_owned());
        for uid in &step.item.earlier_owner_uids {
            target_uids.insert(uid.clone(), uid.clone());
        }

        // An object of the target's own gets no owner, whose deletion would delete it.
        let is_from_source =
            target_uid == source_uid || step.decision.outcome() == Outcome::Imported;
        let owner_count = existing.map_or(0, |existing| existing.owner_count);
        if is_from_source && owner_count < step.item.owners.len() {
            dependents.push(step.item);
        }
    }

    for item in dependents {
        restore_owners(target, &item, &target_uids, results).await?;
    }
    Ok(())
}

/// Writes the object of a step. Changes the step's decision if the target rejects the object.
async fn write(target: &mut Target<'_>, policy: &Policy, step: &mut Step) -> Result<()> {
    let Step { item, decision } = step;
    let mut object = decision.to_write(item).cloned();
    let mut attempt = 1;

    while let Some(current) = object {
        let reply = target.write(&current).await?;
        if !should_retry(&reply, attempt).await {
            if let Err(rejection) = reply {
                *decision = Decision::new(Action::Reject, rejection.message);
            }
            break;
        }

        // The object has changed since the plan. For example, a new namespace has got its default ServiceAccount.
        let revised = step::decide(target, policy, item, None).await?;
        object = revised.to_write(item).cloned();
        if object.is_none() && !revised.notes.is_empty() {
            *decision = revised;
        } else {
            decision.existing = revised.existing;
        }
        attempt += 1;
    }
    Ok(())
}

async fn restore_owners(
    target: &mut Target<'_>,
    item: &Item,
    target_uids: &BTreeMap<String, String>,
    results: &mut Results,
) -> Result<()> {
    let mut owners = Vec::new();
    for owner in &item.owners {
        if let Some(target_uid) = owner["uid"].as_str().and_then(|uid| target_uids.get(uid)) {
            let mut owner = owner.clone();
            owner["uid"] = target_uid.as_str().into();
            owners.push(owner);
        }
    }

    let set_owners = |object: &mut Value| meta::set_owner_references(object, owners.clone());
    if let Err(rejection) = target.edit(&item.object, &set_owners).await? {
        let reason = format!("failed to set its owners: {rejection}");
        results.add(Outcome::Rejected, &describe(&item.object), &reason);
    }
    Ok(())
}
