//! DestinationRule: the traffic policy and the subsets of a host.

use std::collections::BTreeMap;

use super::{MatchLabelsSelector, Object, TrafficPolicy};

pub type DestinationRule = Object<DestinationRuleSpec>;

message! {
    pub struct DestinationRuleSpec {
        pub host: String,
        pub traffic_policy: Option<TrafficPolicy>,
        pub subsets: Vec<Subset>,
        /// The namespaces that the rule is visible in. Empty means all.
        pub export_to: Vec<String>,
        /// Selects the workloads whose outbound traffic the rule applies to. Absent means all.
        pub workload_selector: Option<MatchLabelsSelector>,
    }

    pub struct Subset {
        pub name: String,
        pub labels: BTreeMap<String, String>,
        /// Overrides the rule's traffic policy. Unset fields are inherited.
        pub traffic_policy: Option<TrafficPolicy>,
    }
}
