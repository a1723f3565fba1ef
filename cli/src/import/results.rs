//! The output of `trireme import`: one line for each object, and a summary.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trireme_model::meta;

use crate::output::Format;

/// The result of importing one object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Imported,
    /// The target keeps its object with that name.
    Exists,
    /// The object is deliberately left out.
    Skipped,
    /// The object could not be read from the source, or the target did not accept it.
    Rejected,
    /// `--start` has removed the object's hold.
    Started,
    /// The object stays on hold.
    Held,
}

impl Outcome {
    fn as_str(self) -> &'static str {
        match self {
            Outcome::Imported => "imported",
            Outcome::Exists => "exists",
            Outcome::Skipped => "skipped",
            Outcome::Rejected => "rejected",
            Outcome::Started => "started",
            Outcome::Held => "held",
        }
    }
}

/// Prints each result at once, so that an interrupted run has reported what it did.
pub struct Results {
    format: Option<Format>,
    counts: BTreeMap<Outcome, usize>,
}

impl Results {
    pub fn new(format: Format) -> Results {
        Results {
            format: Some(format),
            ..Results::silent()
        }
    }

    pub fn silent() -> Results {
        Results {
            format: None,
            counts: BTreeMap::new(),
        }
    }

    /// Prints and counts the outcome for the named object. `reason` can be empty.
    pub fn add(&mut self, outcome: Outcome, object: &str, reason: &str) {
        *self.counts.entry(outcome).or_default() += 1;

        let result = outcome.as_str();
        match self.format {
            None => {}
            Some(Format::Json) => {
                let line = json!({"result": result, "object": object, "reason": reason});
                println!("{line}");
            }
            Some(Format::Text) => {
                let separator = if reason.is_empty() { "" } else { ": " };
                let line = format!("{result:<8}  {object}{separator}{reason}");
                // Names and messages come from the clusters, and must not control the terminal.
                println!("{}", line.replace(char::is_control, " "));
            }
        }
    }

    pub fn count(&self, outcome: Outcome) -> usize {
        self.counts.get(&outcome).copied().unwrap_or(0)
    }

    pub fn start_summary(&self) -> String {
        format!(
            "{} started, {} still held, {} rejected",
            self.count(Outcome::Started),
            self.count(Outcome::Held),
            self.count(Outcome::Rejected)
        )
    }

    pub fn summary(&self) -> String {
        format!(
            "{} imported, {} already present, {} skipped, {} rejected",
            self.count(Outcome::Imported),
            self.count(Outcome::Exists),
            self.count(Outcome::Skipped),
            self.count(Outcome::Rejected),
        )
    }
}

/// Returns a name such as `Deployment.apps shop/web`.
pub fn describe(object: &Value) -> String {
    let kind = format!("{}.{}", meta::kind(object), trireme_import::group(object));
    let name = format!("{}/{}", meta::namespace(object), meta::name(object));
    format!(
        "{} {}",
        kind.trim_end_matches('.'),
        name.trim_start_matches('/')
    )
}
