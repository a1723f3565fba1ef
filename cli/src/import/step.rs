//! Decides what an import does with one object, without changing the target.

use anyhow::Result;
use clap::{Args, ValueEnum};
use serde_json::Value;
use trireme_import::{Change, SkipReason, compare, is_held};
use trireme_model::meta;

use super::results::Outcome;
use super::target::{Inspection, Target, should_retry};
use crate::rest::Rejection;

/// The flags that accept a difference between the source and the target.
#[derive(Args, Debug)]
pub struct Policy {
    /// What to do if the target has a different object with the same name
    #[arg(long, value_enum, value_name = "ACTION", default_value_t = OnConflict::Reject)]
    on_conflict: OnConflict,
    /// Import objects even if the target does not know some of their fields
    #[arg(long)]
    allow_dropped_fields: bool,
    /// Import objects that the source encrypts at rest, even if the target does not
    #[arg(long)]
    allow_unencrypted: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OnConflict {
    Reject,
    Keep,
    Replace,
}

/// A prepared object of the source.
#[derive(Default)]
pub struct Item {
    pub object: Value,
    /// The object's owner references in the source.
    pub owners: Vec<Value>,
    /// The UIDs of the owners that an earlier run has imported, and that this run leaves out.
    pub earlier_owner_uids: Vec<String>,
    pub changes: Vec<Change>,
    /// True if the source encrypts the object at rest, and the target does not.
    pub loses_encryption: bool,
    /// True for a default role, which is imported only if the target has none with its name.
    pub is_fallback: bool,
}

pub enum Action {
    Create,
    /// Replaces the target's object with this one.
    Replace(Value),
    Keep,
    Skip,
    Reject,
}

/// A summary of the target's object with the same name.
pub struct Existing {
    pub uid: String,
    pub is_held: bool,
    pub owner_count: usize,
}

pub struct Decision {
    pub action: Action,
    /// The phrases that follow the object's name in the report.
    pub notes: Vec<String>,
    pub existing: Option<Existing>,
}

impl Decision {
    pub fn new(action: Action, note: impl Into<String>) -> Decision {
        Decision {
            action,
            notes: vec![note.into()],
            existing: None,
        }
    }

    pub fn outcome(&self) -> Outcome {
        match self.action {
            Action::Create | Action::Replace(_) => Outcome::Imported,
            Action::Keep => Outcome::Exists,
            Action::Skip => Outcome::Skipped,
            Action::Reject => Outcome::Rejected,
        }
    }

    /// Returns the object to write, if any.
    pub fn to_write<'a>(&'a self, item: &'a Item) -> Option<&'a Value> {
        match &self.action {
            Action::Create => Some(&item.object),
            Action::Replace(replacement) => Some(replacement),
            Action::Keep | Action::Skip | Action::Reject => None,
        }
    }
}

pub struct Step {
    pub item: Item,
    pub decision: Decision,
}

/// Decides about `item`. Removes the addresses and ports of a Service that the target cannot allocate.
pub async fn decide(
    target: &mut Target<'_>,
    policy: &Policy,
    item: &mut Item,
    pending_crd: Option<&Value>,
) -> Result<Decision> {
    let mut attempt = 1;
    loop {
        let reply = decide_once(target, policy, item, pending_crd).await?;
        if should_retry(&reply, attempt).await {
            attempt += 1;
            continue;
        }

        let rejection = match reply {
            Ok(decision) => return Ok(decision),
            Err(rejection) => rejection,
        };
        match trireme_import::release_allocations(&mut item.object, &rejection.invalid_fields) {
            Some(change) => item.changes.push(change),
            None => return Ok(Decision::new(Action::Reject, rejection.message)),
        }
    }
}

async fn decide_once(
    target: &mut Target<'_>,
    policy: &Policy,
    item: &Item,
    pending_crd: Option<&Value>,
) -> Result<Result<Decision, Rejection>> {
    let inspection = match target.inspect(&item.object, pending_crd).await? {
        Ok(inspection) => inspection,
        Err(rejection) => return Ok(Err(rejection)),
    };
    let mut decision = choose_action(policy, item, &inspection);
    let Some(object) = decision.to_write(item) else {
        return Ok(Ok(decision));
    };
    let warnings = match target.check(object, pending_crd).await? {
        Ok(warnings) => warnings,
        Err(rejection) => return Ok(Err(rejection)),
    };

    // A replacement does not stop a workload that already runs.
    let is_object_held = is_held(object);
    let changes = item
        .changes
        .iter()
        .filter(|change| is_object_held || **change != Change::Held);
    decision.notes.extend(changes.map(ToString::to_string));
    decision.notes.extend(warnings);
    Ok(Ok(with_losses(
        decision,
        policy,
        item,
        &inspection.dropped_fields,
    )))
}

fn choose_action(policy: &Policy, item: &Item, inspection: &Inspection) -> Decision {
    let Some(existing) = &inspection.existing else {
        return Decision {
            action: Action::Create,
            notes: Vec::new(),
            existing: None,
        };
    };

    let comparison = compare(&inspection.normalized, existing);
    let fields = comparison.differences.join(", ");
    let replace = Action::Replace(comparison.replacement);
    let mut decision = match policy.on_conflict {
        _ if meta::deletion_timestamp(existing).is_some() => Decision::new(
            Action::Reject,
            "the target is deleting an object with this name",
        ),
        _ if item.is_fallback => Decision::new(Action::Skip, SkipReason::DefaultRbac.to_string()),
        _ if comparison.differences.is_empty() => Decision {
            action: Action::Keep,
            notes: Vec::new(),
            existing: None,
        },
        _ if comparison.is_safe => Decision::new(
            replace,
            format!("replaces the target's defaults for {fields}"),
        ),
        OnConflict::Replace => {
            Decision::new(replace, format!("replaces the target's values of {fields}"))
        }
        OnConflict::Keep => Decision::new(
            Action::Keep,
            format!("the target keeps its own values of {fields}"),
        ),
        OnConflict::Reject => Decision::new(
            Action::Reject,
            format!(
                "the target's object differs in {fields}; set --on-conflict to keep or replace"
            ),
        ),
    };
    decision.existing = Some(Existing {
        uid: meta::uid(existing).to_owned(),
        is_held: is_held(existing),
        owner_count: meta::owner_references(existing).len(),
    });
    decision
}

/// Notes the losses that could weaken security. Rejects the object unless their flags are set.
fn with_losses(
    mut decision: Decision,
    policy: &Policy,
    item: &Item,
    dropped_fields: &[String],
) -> Decision {
    if !dropped_fields.is_empty() {
        let loss = format!("the target drops the {}", dropped_fields.join(", "));
        if !policy.allow_dropped_fields {
            return Decision::new(
                Action::Reject,
                format!("{loss}; accept that with --allow-dropped-fields"),
            );
        }
        decision.notes.push(loss);
    }
    if item.loses_encryption {
        let loss = "loses its encryption at rest, because the target encrypts only Secrets";
        if !policy.allow_unencrypted {
            return Decision::new(
                Action::Reject,
                format!("{loss}; accept that with --allow-unencrypted"),
            );
        }
        decision.notes.push(loss.to_owned());
    }
    decision
}
