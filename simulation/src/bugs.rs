//! Lookups in the tables that list planted bugs with their `--planted` names.

use anyhow::{Context, Result};
use clap::builder::PossibleValue;

/// Returns the `--planted` values of the bugs.
pub fn values<B>(bugs: &[(B, &'static str)]) -> Vec<PossibleValue> {
    bugs.iter().map(|(_, name)| (*name).into()).collect()
}

/// Returns the bug that has this name, if a name is given.
pub fn find<B: Copy>(bugs: &[(B, &str)], name: Option<&str>) -> Result<Option<B>> {
    let Some(name) = name else {
        return Ok(None);
    };
    let known = bugs.iter().find(|(_, known)| *known == name);
    let (bug, _) = known.with_context(|| format!("unknown planted bug {name}"))?;
    Ok(Some(*bug))
}
