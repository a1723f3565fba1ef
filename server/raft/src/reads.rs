//! Linearizable reads and watches.
//!
//! Every read is served from the local store. A [`linearizable`] read first waits for a read index, which concurrent
//! reads share ([`read_index`]). The leader has a faster way to obtain it for the etcd API ([`term_check`]).

pub mod linearizable;
mod read_index;
pub mod term_check;
pub mod watch;
