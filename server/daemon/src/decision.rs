//! The decisions that keep a confused machine from destroying data, as pure functions.
//!
//! A starting server first decides from its files and flags which server it is ([`startup`]). If its store then does not
//! open, it decides whether to wait, repair or stop ([`repair`]). A running server decides from the views of the other
//! servers whether it is still a member ([`membership`]). `trireme recover` decides from such views whether the cluster has
//! lost its quorum ([`recovery`]). The leader decides which machine may go down next in a rolling reboot or upgrade
//! ([`maintenance`]). `trireme status` decides which losses the cluster tolerates ([`status`], [`zone_tolerance`]). The
//! simulator runs the same functions.

pub mod maintenance;
pub mod membership;
pub mod recovery;
pub mod repair;
pub mod startup;
pub mod status;
pub mod zone_tolerance;
