//! Pod lifecycle tests: each feeds reports to the state machine and checks the planned actions and the status.

mod devices;
mod harness;
mod manifest;
mod probes;
mod properties;
mod recovery;
mod resize;
mod resources;
mod restart_policy;
mod restarts;
mod sidecars;
mod startup;
mod status;
mod termination;
