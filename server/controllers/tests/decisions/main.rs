//! The decisions against a small model of the API: controllers and scheduler run to a fixpoint, with
//! stale views, half-executed plans and restarts in between.

mod addresses;
mod budgets;
mod dra;
mod endpoints;
mod explanations;
mod gangs;
mod jobs;
mod nodes;
mod ownership;
mod preemption;
mod profiles;
mod replicas;
mod roles;
mod rollout;
mod scenarios;
mod scheduling;
mod statefulsets;
mod storage;
mod throughput;
