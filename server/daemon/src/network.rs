//! Networking: listening sockets, the addresses of the API, the Pod and Service CIDRs, and the network feed for nodes.

pub(crate) mod dual_stack_cidr;
pub(crate) mod endpoint;
pub(crate) mod listener;
pub(crate) mod network_feed;
