//! The result that each kind of simulation returns to the runner.

use serde::{Deserialize, Serialize};

use crate::determinism;
use crate::record::Recorded;

/// The result of a simulation.
#[derive(Default, Serialize, Deserialize)]
pub struct Outcome<Name = &'static str> {
    pub trace: String,
    pub simulated_ms: u64,
    /// Named counters, which are printed and summed across seeds.
    pub counts: Vec<(Name, u64)>,
    pub violations: Vec<String>,
}

impl Outcome {
    /// Returns the outcome of a simulation that ends now.
    pub fn new(recorded: Recorded, counts: Vec<(&'static str, u64)>) -> Outcome {
        Outcome {
            trace: recorded.trace,
            simulated_ms: determinism::elapsed_ms(),
            counts,
            violations: recorded.violations,
        }
    }
}
