//! Cluster DNS, served by each node on a node-local address.
//!
//! The input is an immutable [`Snapshot`] of the Services, which is replaced on every change. The server implements
//! version 1.1 of the Kubernetes DNS specification (Services, named ports, headless Services, pod records and reverse
//! lookups) and forwards all other queries to the node's upstream resolvers, unless [`CustomRules`] apply.

mod custom;
mod fault_proxy;
pub mod metrics;
mod resolv;
mod resolver;
mod server;
mod snapshot;
mod upstream;

pub use custom::CustomRules;
pub use fault_proxy::{FaultProxy, FaultResponse, FaultSelector};
pub use resolv::{DnsConfig, DnsPolicy, ResolvConf, nameservers, upstreams};
#[doc(hidden)]
pub use server::answer_datagram;
pub use server::{
    DnsError, SERVER_ADDRESS, SERVER_ADDRESS_IPV6, Server, ServerConfig, Sockets, claim_address,
    release_address,
};
pub use snapshot::{EndpointRecord, PortRecord, ServiceAddress, ServiceRecord, Snapshot};
