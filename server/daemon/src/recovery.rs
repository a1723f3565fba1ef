//! Disaster recovery after a permanent loss of quorum, and the checks that guard it.

pub(crate) mod disaster_recovery;
pub(crate) mod recovery_guard;
