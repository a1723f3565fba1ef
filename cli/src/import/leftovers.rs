//! Reports what a repeated import leaves in the target, such as a RoleBinding that has been deleted from the source.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use trireme_import::{Filter, controller_uid, is_target_default};
use trireme_model::meta;

use super::results::{Outcome, Results, describe};
use super::source::read_cluster;
use super::step::Step;
use crate::rest::RestClient;

/// Returns true if the target has objects from an earlier import of the same source.
pub fn is_repeated(steps: &[Step]) -> bool {
    steps.iter().any(|Step { item, decision }| {
        let existing = decision.existing.as_ref();
        existing.is_some_and(|existing| existing.uid == meta::uid(&item.object))
    })
}

/// Reports the target's objects that `filter` selects and that the source lacks, unless the target generates them.
pub async fn report(
    target: &mut RestClient<'_>,
    source_names: &BTreeSet<String>,
    filter: &Filter,
    results: &mut Results,
) -> Result<()> {
    let objects = read_cluster(target, &mut Results::silent())
        .await
        .context("failed to list the target's objects")?
        .objects;

    for (object, skip_reason) in objects.iter().zip(trireme_import::select(&objects, filter)) {
        let name = describe(object);
        let is_generated = is_target_default(object) || controller_uid(object).is_some();
        if skip_reason.is_none() && !is_generated && !source_names.contains(&name) {
            let reason = "only the target has it, and an import deletes nothing";
            results.add(Outcome::Skipped, &name, reason);
        }
    }
    Ok(())
}
