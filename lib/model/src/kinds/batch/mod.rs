//! Kinds of the group batch.

pub(super) mod cronjob;
mod finished;
pub(super) mod job;
mod status;
