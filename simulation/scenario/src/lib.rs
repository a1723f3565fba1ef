//! Failure scenarios for a user's application: the logic that `trireme simulate` and `trireme chaos run` share.
//!
//! **Inputs:** manifests, a scenario file, and the [`Timeline`] of a simulated or live run. **Outputs:** the faults of
//! a seed, a [`Verdict`] for each expectation, the fields that explain a failure, and the [`Report`].
//!
//! **Invariants:** a scenario that [`Scenario::load`] accepts refers only to things that exist. Every failed expectation
//! has a finding. Text from the inputs is escaped in the report.
//!
//! Out of scope: I/O, and running anything.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod access;
mod cause;
mod config;
mod defaults;
mod diagnosis;
mod error;
mod expectation;
mod fault_type;
mod faults;
mod field;
mod file;
mod finding;
mod idle;
mod inference;
mod json;
mod limits;
mod location;
mod manifests;
mod mesh;
mod nodes;
mod plan;
mod profile;
mod report;
mod requests;
mod rule;
mod run;
mod scenario;
mod size;
mod suppression;
mod symptom;
mod target;
mod timeline;
mod units;
mod validation;
mod verdict;
mod wiring;

pub use access::{OutsideClient, namespace_labels};
pub use diagnosis::{Outcome, evaluate};
pub use error::InputError;
pub use expectation::{Check, Expectation};
pub use fault_type::FaultType;
pub use faults::Fault;
pub use file::LoadOptions;
pub use finding::Finding;
pub use location::Origin;
pub use manifests::{
    EntryPoint, GATEWAY_SERVICE, INJECT_LABEL, MESH_NAMESPACE, Manifests, SIMULATED_KINDS, Source,
    VolumeTopology, WEBHOOK_KINDS, Workload, hook_time, is_shared_claim, pod_spec_pointer,
    resolve_port, sleep_time,
};
pub use mesh::{ClusterStatistic, EJECTED_HOSTS, MeshSampler};
pub use nodes::{NodeGroup, ZONE_LABEL};
pub use plan::PlannedFault;
pub use profile::Profile;
pub use report::{Detail, Report, Status, Summary};
pub use requests::Requests;
pub use rule::{Rule, Severity};
pub use run::{Run, ServiceResult};
pub use scenario::{Application, Load, Mode, ProbeHandling, Scenario};
pub use size::{Metric, Size};
pub use suppression::Suppression;
pub use symptom::{Connection, ProbeName, Symptom, SymptomKind};
pub use target::{Target, TargetError};
pub use timeline::{Event, Impact, Lane, Second, Timeline};
pub use units::{Bytes, Millis, Percent};
pub use verdict::Verdict;

#[cfg(test)]
mod tests;
