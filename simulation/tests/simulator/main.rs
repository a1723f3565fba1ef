//! Tests of the simulator's commands.

mod command;
mod corpus;
mod failover;
mod pull_requests;
mod resilience;
mod scenarios;
mod verdicts;
mod workspace;
