//! Filters that wrap request handling: audit logging and API Priority and Fairness.

pub(crate) mod audit;
pub(crate) mod flowcontrol;
