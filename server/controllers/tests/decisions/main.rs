//! Tests of the controllers and the scheduler against a small model of the API server. The model runs the controllers
//! until they make no more writes. It can also inject stale caches, restarts, and reconciliations whose writes are only
//! partly executed.

mod addresses;
mod autoscalers;
mod budgets;
mod daemonsets;
mod dra;
mod endpoints;
mod explanations;
mod gangs;
mod golden_scripts;
mod heartbeats;
mod jobs;
mod nodes;
mod ownership;
mod preemption;
mod profiles;
mod replicas;
mod roles;
mod rollout;
mod scheduling;
mod script_files;
mod statefulsets;
mod storage;
