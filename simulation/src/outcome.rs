//! The result that each kind of simulation returns to the runner.

/// The result of a simulation.
#[derive(serde::Serialize)]
pub struct Outcome {
    pub trace: String,
    pub simulated_ms: u64,
    /// Named counters, which are printed and summed across seeds.
    pub counts: Vec<(&'static str, u64)>,
    pub violations: Vec<String>,
}
