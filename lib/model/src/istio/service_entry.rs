//! ServiceEntry and WorkloadEntry: services and endpoints outside the Kubernetes service registry.

use std::collections::BTreeMap;

use super::{Object, WorkloadSelector};

pub type ServiceEntry = Object<ServiceEntrySpec>;
pub type WorkloadEntry = Object<WorkloadEntrySpec>;

message! {
    pub struct ServiceEntrySpec {
        pub hosts: Vec<String>,
        pub addresses: Vec<String>,
        pub ports: Vec<ServicePort>,
        pub location: Location,
        pub resolution: Resolution,
        pub endpoints: Vec<WorkloadEntrySpec>,
        pub workload_selector: Option<WorkloadSelector>,
        /// The namespaces that the entry is visible in. Empty means all.
        pub export_to: Vec<String>,
        pub subject_alt_names: Vec<String>,
    }

    pub struct ServicePort {
        pub number: u32,
        /// If empty, the protocol is detected automatically.
        pub protocol: String,
        pub name: String,
        /// The port on the endpoints. Zero means the same as `number`.
        pub target_port: u32,
    }

    /// The spec of a WorkloadEntry, also used for the endpoints of a ServiceEntry.
    pub struct WorkloadEntrySpec {
        /// An IP address, a DNS name, or `unix://` and a path.
        pub address: String,
        /// Endpoint ports, keyed by service port name.
        pub ports: BTreeMap<String, u32>,
        pub labels: BTreeMap<String, String>,
        pub network: String,
        /// The locality as `region/zone/subzone`.
        pub locality: String,
        /// The load balancing weight. Zero means 1.
        pub weight: u32,
        pub service_account: String,
    }
}

choice! {
    pub enum Location {
        MeshExternal = "MESH_EXTERNAL",
        MeshInternal = "MESH_INTERNAL",
    }

    pub enum Resolution {
        None = "NONE",
        Static = "STATIC",
        Dns = "DNS",
        DnsRoundRobin = "DNS_ROUND_ROBIN",
        DynamicDns = "DYNAMIC_DNS",
    }
}
