//! The decisions that keep a confused machine from destroying data, as pure functions.
//!
//! A starting server first decides from its files and flags which server it is ([`startup`]). If its store then does not
//! open, it decides whether to wait, repair or stop ([`repair`]). A running server decides from the views of the other
//! servers whether it is still a member ([`membership`]). The simulator also runs the last two.

pub mod membership;
pub mod repair;
pub mod startup;
