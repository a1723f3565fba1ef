//! Istio's EnvoyFilter resource, limited to rate limits and request header limits.
//!
//! Validation (`validate::istio`) accepts four types of patch. The first adds the Envoy cluster of a rate limit
//! service. The second adds the HTTP filter `envoy.filters.http.local_ratelimit` or `envoy.filters.http.ratelimit`. The
//! third adds the settings and descriptors of those filters to routes and virtual hosts. The fourth sets the header
//! limits of the HTTP connection manager.

use serde_json::{Map, Value};

use super::{Object, WorkloadSelector};

pub type EnvoyFilter = Object<EnvoyFilterSpec>;

message! {
    pub struct EnvoyFilterSpec {
        /// If absent, the filter applies to every workload in its namespace, or to the whole mesh if it is in the root
        /// namespace.
        pub workload_selector: Option<WorkloadSelector>,
        pub config_patches: Vec<ConfigPatch>,
        pub priority: i32,
    }

    pub struct ConfigPatch {
        pub apply_to: ApplyTo,
        pub r#match: Option<ObjectMatch>,
        pub patch: Option<Patch>,
    }

    pub struct ObjectMatch {
        pub context: PatchContext,
        pub listener: Option<ListenerMatch>,
        pub route_configuration: Option<RouteConfigurationMatch>,
        pub cluster: Option<ClusterMatch>,
    }

    pub struct ClusterMatch {
        pub port_number: u32,
        pub service: String,
        pub subset: String,
        pub name: String,
    }

    pub struct RouteConfigurationMatch {
        pub port_number: u32,
        pub port_name: String,
        pub gateway: String,
        pub vhost: Option<VirtualHostMatch>,
        pub name: String,
    }

    pub struct VirtualHostMatch {
        pub name: String,
        pub domain_name: String,
        pub route: Option<RouteMatch>,
    }

    pub struct RouteMatch {
        pub name: String,
        pub action: RouteAction,
    }

    pub struct ListenerMatch {
        pub port_number: u32,
        pub port_name: String,
        pub filter_chain: Option<FilterChainMatch>,
        pub listener_filter: String,
        pub name: String,
    }

    pub struct FilterChainMatch {
        pub name: String,
        pub sni: String,
        pub transport_protocol: String,
        pub application_protocols: String,
        pub filter: Option<FilterMatch>,
        pub destination_port: u32,
    }

    pub struct FilterMatch {
        pub name: String,
        pub sub_filter: Option<SubFilterMatch>,
    }

    pub struct SubFilterMatch {
        pub name: String,
    }

    pub struct Patch {
        pub operation: Operation,
        /// Envoy configuration in protobuf JSON. Field names may be snake_case or camelCase.
        pub value: Map<String, Value>,
    }
}

choice! {
    pub enum ApplyTo {
        Invalid = "INVALID",
        Listener = "LISTENER",
        FilterChain = "FILTER_CHAIN",
        NetworkFilter = "NETWORK_FILTER",
        HttpFilter = "HTTP_FILTER",
        RouteConfiguration = "ROUTE_CONFIGURATION",
        VirtualHost = "VIRTUAL_HOST",
        HttpRoute = "HTTP_ROUTE",
        Cluster = "CLUSTER",
        ExtensionConfig = "EXTENSION_CONFIG",
        Bootstrap = "BOOTSTRAP",
        ListenerFilter = "LISTENER_FILTER",
    }

    pub enum PatchContext {
        Any = "ANY",
        SidecarInbound = "SIDECAR_INBOUND",
        SidecarOutbound = "SIDECAR_OUTBOUND",
        Gateway = "GATEWAY",
        Waypoint = "WAYPOINT",
    }

    pub enum RouteAction {
        Any = "ANY",
        Route = "ROUTE",
        Redirect = "REDIRECT",
        DirectResponse = "DIRECT_RESPONSE",
    }

    pub enum Operation {
        Invalid = "INVALID",
        Merge = "MERGE",
        Add = "ADD",
        Remove = "REMOVE",
        InsertBefore = "INSERT_BEFORE",
        InsertAfter = "INSERT_AFTER",
        InsertFirst = "INSERT_FIRST",
        Replace = "REPLACE",
        MergeAndReplaceList = "MERGE_AND_REPLACE_LIST",
    }
}

/// The limits on request headers that a patch of the HTTP connection manager sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HeaderLimits {
    pub kib: Option<u32>,
    pub count: Option<u32>,
}

impl HeaderLimits {
    /// Envoy's maximum.
    pub const MAX_KIB: u32 = 8192;
    /// The proxy finds a header by linear search.
    pub const MAX_COUNT: u32 = 1000;

    /// Returns `None` if the patch does anything else, or if a limit is out of range.
    pub fn read(patch: &Patch) -> Option<HeaderLimits> {
        let mut limits = HeaderLimits::default();
        limits.collect("", &patch.value)?;
        (patch.operation == Operation::Merge && limits != HeaderLimits::default()).then_some(limits)
    }

    fn collect(&mut self, parent: &str, fields: &Map<String, Value>) -> Option<()> {
        for (name, value) in fields {
            // Envoy accepts snake case and camel case.
            let name = name.replace('_', "").to_lowercase();
            let number = |max| {
                u32::try_from(value.as_u64()?)
                    .ok()
                    .filter(|number| (1..=max).contains(number))
            };
            match (parent, name.as_str()) {
                ("", "name") => {}
                ("typedconfig", "@type") if value.as_str()?.ends_with(".HttpConnectionManager") => {
                }
                ("", "typedconfig") | ("typedconfig", "commonhttpprotocoloptions") => {
                    self.collect(&name, value.as_object()?)?
                }
                ("typedconfig", "maxrequestheaderskb") => self.kib = Some(number(Self::MAX_KIB)?),
                ("commonhttpprotocoloptions", "maxheaderscount") => {
                    self.count = Some(number(Self::MAX_COUNT)?)
                }
                _ => return None,
            }
        }
        Some(())
    }
}
