//! Failure scenarios for a user's application: the logic that `trireme simulate` and `trireme chaos run` share.
//!
//! **Inputs:** manifests, a scenario file, and the [`Timeline`] of a simulated or live run. **Outputs:** the faults of
//! a seed, a [`Verdict`] for each expectation, the fields that explain a failure, and the [`Report`].
//!
//! **Invariants:** a scenario that [`Scenario::load`] accepts refers only to things that exist. Text from the inputs is
//! escaped in the report.
//!
//! Out of scope: I/O, and running anything.

#![forbid(unsafe_code)]

mod defaults;
mod diagnosis;
mod faults;
mod location;
mod manifests;
mod report;
mod scenario;
mod timeline;
mod units;
mod validation;
mod verdict;

pub use diagnosis::{Finding, diagnose};
pub use faults::PlannedFault;
pub use location::InputError;
pub use manifests::{Manifests, SIMULATED_KINDS, Source, Target, Workload};
pub use report::{Report, Run, Summary};
pub use scenario::{
    Application, Expectation, Fault, FaultType, Load, NodeGroup, Scenario, ZONE_LABEL,
};
pub use timeline::{Event, Impact, Lane, MeshSampler, Second, Timeline};
pub use units::{Millis, Percent};
pub use verdict::Verdict;

#[cfg(test)]
mod tests;
