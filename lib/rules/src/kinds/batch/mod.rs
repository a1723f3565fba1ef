//! Kinds of the group `batch`.

mod conditions;
pub(super) mod cronjob;
pub(super) mod job;
mod status;
