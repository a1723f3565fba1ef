//! Tests of the simulator's commands. The regression seeds have their own binary, which `scripts/` runs by name.

mod resilience;
mod scenarios;
