//! `trireme import --start`: removes the import hold.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use jiff::Timestamp;
use serde_json::Value;
use trireme_import::{Filter, HELD_KINDS, controller_uid, has_finished};
use trireme_model::cron::{self, Schedule};
use trireme_model::{import_hold, kinds, meta};

use super::results::{Outcome, Results, describe};
use super::target::Target;

/// Starts the held objects that `filter` selects. Revisions, Jobs and pods follow their controllers.
pub async fn start(
    target: &mut Target<'_>,
    filter: &Filter,
    is_dry_run: bool,
    results: &mut Results,
) -> Result<()> {
    let namespaces = target.list(kinds::NAMESPACE, |_| true).await?;
    check_filter(target, filter, &namespaces).await?;
    let nodes = target.list(kinds::NODE, |_| true).await?;
    let mut started_uids = BTreeSet::new();
    let mut held_uids = BTreeSet::new();

    // A kind is listed only after its controllers have started, because they pass the hold on to new revisions.
    for kind in HELD_KINDS {
        for object in target.list(kind, is_imported).await? {
            let obstacle = match controller_uid(&object) {
                Some(uid) if held_uids.contains(uid) => Some("its controller is held".to_owned()),
                Some(uid) if started_uids.contains(uid) => None,
                _ if filter.excludes_with_namespace(&object, &namespaces) => {
                    Some("it matches --exclude".to_owned())
                }
                _ => missing_node(&object, &nodes),
            };

            let (outcome, reason) = match obstacle {
                Some(obstacle) => (Outcome::Held, obstacle),
                None => start_object(target, &object, is_dry_run).await?,
            };
            results.add(outcome, &describe(&object), &reason);
            match outcome {
                Outcome::Started => started_uids.insert(meta::uid(&object).to_owned()),
                _ => held_uids.insert(meta::uid(&object).to_owned()),
            };
        }
    }
    Ok(())
}

/// Fails if a pattern matches nothing, because a misspelled `--exclude` would start what should stay held.
async fn check_filter(
    target: &mut Target<'_>,
    filter: &Filter,
    namespaces: &[Value],
) -> Result<()> {
    if filter.exclude.is_empty() {
        if !filter.include.is_empty() {
            bail!("--include only makes exceptions; to start nothing else, add --exclude '*'");
        }
        return Ok(());
    }

    let mut held = namespaces.to_vec();
    for kind in HELD_KINDS {
        held.extend(target.list(kind, is_imported).await?);
    }
    if let Some(pattern) = filter.unmatched(&held) {
        bail!("the pattern '{pattern}' matches no held object; list them with --start --dry-run");
    }
    Ok(())
}

/// Returns true for a held object other than a placeholder pod, which its controller replaces.
fn is_imported(object: &Value) -> bool {
    meta::annotation(object, import_hold::ANNOTATION)
        .is_some_and(|value| value != import_hold::PLACEHOLDER || controller_uid(object).is_none())
}

/// Returns the reason to keep holding a pod whose node does not exist. The pod garbage collector would delete it.
fn missing_node(object: &Value, nodes: &[Value]) -> Option<String> {
    let name = object["spec"]["nodeName"].as_str()?;
    if nodes.iter().any(|node| meta::name(node) == name) {
        return None;
    }
    Some(match has_finished(object) {
        true => {
            format!("it has finished, and would be deleted because its node {name} does not exist")
        }
        false => {
            format!("its node {name} does not exist; join that node, and run the command again")
        }
    })
}

async fn start_object(
    target: &mut Target<'_>,
    object: &Value,
    is_dry_run: bool,
) -> Result<(Outcome, String)> {
    if !is_dry_run && let Err(rejection) = target.edit(object, &remove_hold).await? {
        return Ok((Outcome::Rejected, rejection.message));
    }
    let note = match has_missed_run(object) {
        true => "skips the runs that were due until now, because the source may have made them",
        false => "",
    };
    Ok((Outcome::Started, note.to_owned()))
}

fn remove_hold(object: &mut Value) {
    let mut annotations = meta::annotations(object);
    annotations.remove(import_hold::ANNOTATION);
    meta::set_annotations(object, &annotations);

    if has_missed_run(object) {
        object["status"]["lastScheduleTime"] = meta::timestamp(Timestamp::now()).into();
    }
}

/// Returns true for a CronJob that would create a Job at once.
fn has_missed_run(object: &Value) -> bool {
    next_run(object).is_some_and(|due| due <= Timestamp::now())
}

fn next_run(cron_job: &Value) -> Option<Timestamp> {
    let spec = &cron_job["spec"];
    let schedule = Schedule::parse(spec["schedule"].as_str()?).ok()?;
    let zone = cron::zone(spec["timeZone"].as_str().unwrap_or("UTC"))?;
    let last_run = cron_job["status"]["lastScheduleTime"].as_str();
    let since = last_run.unwrap_or(meta::creation_timestamp(cron_job));
    schedule.next(since.parse().ok()?, &zone)
}
