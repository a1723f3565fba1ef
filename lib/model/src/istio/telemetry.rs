//! Telemetry: the metrics, access log and tracing settings of proxies.

use std::collections::BTreeMap;

use super::{ExtensionProvider, MatchLabelsSelector, Object, PolicyTargetReference};

/// The API group of Telemetry.
pub const TELEMETRY_GROUP: &str = crate::kinds::istio::TELEMETRY_GROUP;

pub type Telemetry = Object<TelemetrySpec>;

message! {
    pub struct TelemetrySpec {
        pub selector: Option<MatchLabelsSelector>,
        pub target_ref: Option<PolicyTargetReference>,
        pub target_refs: Vec<PolicyTargetReference>,
        pub tracing: Vec<Tracing>,
        pub metrics: Vec<Metrics>,
        pub access_logging: Vec<AccessLogging>,
    }

    pub struct Tracing {
        pub r#match: ModeSelector,
        pub providers: Vec<ExtensionProvider>,
        pub random_sampling_percentage: Option<f64>,
        pub disable_span_reporting: Option<bool>,
        pub custom_tags: BTreeMap<String, CustomTag>,
    }

    pub struct ModeSelector {
        pub mode: WorkloadMode,
    }

    /// A custom span tag. Exactly one field is set.
    pub struct CustomTag {
        pub literal: Option<LiteralTag>,
        pub environment: Option<NamedTag>,
        pub header: Option<NamedTag>,
    }

    pub struct LiteralTag {
        pub value: String,
    }

    pub struct NamedTag {
        pub name: String,
        pub default_value: String,
    }

    pub struct Metrics {
        pub providers: Vec<ExtensionProvider>,
        pub overrides: Vec<MetricsOverride>,
    }

    pub struct MetricsOverride {
        pub r#match: MetricSelector,
        pub disabled: Option<bool>,
        pub tag_overrides: BTreeMap<String, TagOverride>,
    }

    pub struct MetricSelector {
        /// A standard metric such as `REQUEST_COUNT`. Empty means `ALL_METRICS`.
        pub metric: String,
        pub mode: WorkloadMode,
    }

    pub struct TagOverride {
        pub operation: TagOperation,
        pub value: String,
    }

    pub struct AccessLogging {
        pub r#match: ModeSelector,
        pub providers: Vec<ExtensionProvider>,
        pub disabled: Option<bool>,
        pub filter: Option<AccessLogFilter>,
    }

    pub struct AccessLogFilter {
        pub expression: String,
    }
}

choice! {
    /// The traffic direction that a setting applies to. A gateway counts as a client.
    pub enum WorkloadMode {
        ClientAndServer = "CLIENT_AND_SERVER",
        Client = "CLIENT",
        Server = "SERVER",
    }

    pub enum TagOperation {
        Upsert = "UPSERT",
        Remove = "REMOVE",
    }
}
