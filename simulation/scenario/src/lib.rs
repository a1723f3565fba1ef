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
#![warn(missing_docs)]

mod defaults;
mod diagnosis;
mod error;
mod expectation;
mod faults;
mod field;
mod file;
mod json;
mod limits;
mod location;
mod manifests;
mod mesh;
mod nodes;
mod plan;
mod report;
mod requests;
mod scenario;
mod target;
mod timeline;
mod units;
mod validation;
mod verdict;

pub use diagnosis::{Finding, diagnose};
pub use error::InputError;
pub use expectation::Expectation;
pub use faults::{Fault, FaultType};
pub use manifests::{Manifests, SIMULATED_KINDS, Source, Workload};
pub use mesh::{ClusterStatistic, EJECTED_HOSTS, MeshSampler};
pub use nodes::{NodeGroup, ZONE_LABEL};
pub use plan::PlannedFault;
pub use report::{Report, Run, ServiceResult, Summary};
pub use requests::Requests;
pub use scenario::{Application, Load, Scenario};
pub use target::{Target, TargetError};
pub use timeline::{Event, Impact, Lane, Second, Timeline};
pub use units::{Millis, Percent};
pub use verdict::Verdict;

#[cfg(test)]
mod tests;
