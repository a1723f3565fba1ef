//! The network of one node: pod namespaces, routes between nodes, service
//! rules, network policies and cluster DNS.
//!
//! In: what the agent decided (a pod's uid and address, the peers' pod ranges,
//! the services with their endpoints, who may speak with whom). Out: kernel state in the network
//! namespace this process runs in, which need not be the machine's own:
//! `trireme up` runs every node in a namespace of its own.
//!
//! Invariants
//! - Every change is idempotent; whatever a killed agent left half made is
//!   either recognised as complete or removed and made again.
//! - A pod's network survives the agent: namespaces are bind-mounted files,
//!   and [`PodNetwork::list`] finds them again.
//! - Service rules change in one kernel transaction per [`ServiceRules::sync`],
//!   network policies in one per [`PolicyRules::sync`]: no packet sees half an
//!   update.
//! - Nothing is written outside the objects named here: interfaces `tp*` and
//!   `trireme-vxlan`, the nft tables `trireme` and `trireme_policies` (and `trireme_mesh` in the pods' own
//!   namespaces), routes and routing rules of protocol 84, and rules that let pods through [the host's own firewall](firewall).
//! - IPv4 and IPv6 have tables and routes of their own, made by the same code ([`Address`]); for a family that the
//!   cluster has not, the kernel gets none.
//! - The kernel never has a load balancer's address itself: whoever stops answering for it ([`arp`]) has let go of it.
//!
//! Not here: whose turn it is to answer for an address.
//!
//! Calls are short system calls (a pod takes a few milliseconds) and block;
//! async callers use `spawn_blocking`.

mod cidr;
mod elements;
mod error;
mod ip_family;
mod netfilter;
mod netlink;
mod return_path;

pub mod address;
pub mod arp;
pub mod conntrack;
pub mod dns;
pub mod firewall;
pub mod intercept;
pub mod namespace;
pub mod pod;
pub mod policy;
pub mod route;
pub mod segment;
pub mod service;
pub mod teardown;
pub mod topology;

pub use address::{AddressPool, PoolError};
pub use cidr::{Cidr, CidrError};
pub use error::NetworkError;
pub use intercept::{AnnotationError, Interception, PROBE_MARK};
pub use ip_family::{Address, Addresses};
pub use namespace::{run_in, spawn_in_netns};
pub use pod::{PodAttachment, PodNetwork, PodNetworkConfig};
pub use policy::{Policies, PolicyRules};
pub use route::{NodeRoutes, PeerRoute, RouteReport};
pub use service::{
    Affinity, Endpoint, Protocol, ServiceRule, ServiceRules, ServiceRulesConfig, SyncReport,
};
