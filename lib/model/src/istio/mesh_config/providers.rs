//! MeshConfig `extensionProviders`: external authorizers, trace collectors and access logs. AuthorizationPolicies and
//! Telemetry resources refer to these providers by name.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::MeshConfig;
use super::MeshConfigError;
use crate::istio::Duration;

/// Names of the built-in telemetry providers. `trireme` sends trace spans to the Trireme servers, which store them.
/// `envoy` writes access logs to the proxy's standard output. `prometheus` exposes the proxy's own metrics.
pub const BUILT_IN_TRACING: &str = "trireme";
pub const BUILT_IN_ACCESS_LOG: &str = "envoy";
pub const BUILT_IN_METRICS: &str = "prometheus";

message! {
    /// An entry of MeshConfig's `extensionProviders`. Besides `name`, exactly one field is set, which determines the
    /// type of the provider.
    pub struct Provider {
        pub name: String,
        pub envoy_ext_authz_http: Option<Authorizer>,
        pub envoy_ext_authz_grpc: Option<Authorizer>,
        pub opentelemetry: Option<Collector>,
        pub envoy_file_access_log: Option<FileLog>,
    }

    /// The providers to use when a Telemetry resource specifies no providers, or when there is no Telemetry resource.
    pub struct DefaultProviders {
        pub tracing: Vec<String>,
        pub access_logging: Vec<String>,
    }

    /// An ext_authz server for AuthorizationPolicies with the action `CUSTOM`. The path and header options apply only
    /// to HTTP servers.
    pub struct Authorizer {
        /// `HOST` or `NAMESPACE/HOST`.
        pub service: String,
        #[serde(deserialize_with = "number")]
        pub port: u32,
        pub timeout: Option<Duration>,
        pub fail_open: bool,
        #[serde(deserialize_with = "number")]
        pub status_on_error: u32,
        pub include_request_body_in_check: Option<CheckedBody>,
        pub path_prefix: String,
        #[serde(alias = "includeHeadersInCheck")]
        pub include_request_headers_in_check: Vec<String>,
        pub include_additional_headers_in_check: BTreeMap<String, String>,
        pub headers_to_upstream_on_allow: Vec<String>,
        pub headers_to_downstream_on_deny: Vec<String>,
        pub headers_to_downstream_on_allow: Vec<String>,
    }

    pub struct CheckedBody {
        pub max_request_bytes: u32,
        pub allow_partial_message: bool,
        pub pack_as_bytes: bool,
    }

    /// An OTLP trace collector. Spans are exported over gRPC unless `http` is set.
    pub struct Collector {
        pub service: String,
        #[serde(deserialize_with = "number")]
        pub port: u32,
        pub max_tag_length: u32,
        pub http: Option<HttpExport>,
    }

    pub struct HttpExport {
        pub path: String,
        pub timeout: Option<Duration>,
        pub headers: Vec<ExportHeader>,
    }

    pub struct ExportHeader {
        pub name: String,
        pub value: String,
    }

    pub struct FileLog {
        pub path: String,
        pub log_format: LogFormat,
    }

    pub struct LogFormat {
        pub text: String,
        /// The fields of a JSON log entry. If empty, the default fields are used.
        pub labels: Option<BTreeMap<String, String>>,
    }
}

/// Deserializes a number that may be quoted, as protobuf JSON allows.
fn number<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    let raw = Value::deserialize(from)?.to_string();
    let parsed = raw.trim_matches('"').parse();
    parsed.map_err(|_| D::Error::custom(format!("{raw} is not a number")))
}

impl Provider {
    pub fn authorizer(&self) -> Option<&Authorizer> {
        self.envoy_ext_authz_grpc
            .as_ref()
            .or(self.envoy_ext_authz_http.as_ref())
    }

    fn raw_service(&self) -> Option<(&String, u32)> {
        let authorizer = self
            .authorizer()
            .map(|authorizer| (&authorizer.service, authorizer.port));
        let collector = self
            .opentelemetry
            .as_ref()
            .map(|collector| (&collector.service, collector.port));
        authorizer.or(collector)
    }

    /// Returns the namespace of the provider's service, if specified.
    pub fn namespace(&self) -> Option<&str> {
        Some(self.raw_service()?.0.split_once('/')?.0)
    }

    /// Returns the host and port of a provider that is reached over the network.
    pub fn service(&self) -> Option<(&str, u32)> {
        let (service, port) = self.raw_service()?;
        Some((service.rsplit('/').next()?, port))
    }
}

pub(super) fn check(config: &MeshConfig) -> Result<(), MeshConfigError> {
    let mut names = BTreeSet::new();
    for (index, provider) in config.extension_providers.iter().enumerate() {
        let is_invalid_address =
            |(host, port): (&str, u32)| host.is_empty() || !(1..=65535).contains(&port);
        let status = provider
            .authorizer()
            .map_or(0, |authorizer| authorizer.status_on_error);
        let body = provider
            .authorizer()
            .and_then(|authorizer| authorizer.include_request_body_in_check.as_ref());
        let problem = if provider.name.is_empty() || !names.insert(provider.name.as_str()) {
            "must have a unique, non-empty name"
        } else if provider.service().is_some_and(is_invalid_address) {
            "must specify a service name and a port number from 1 to 65535"
        } else if status != 0 && !(200..=511).contains(&status) {
            "statusOnError must be from 200 to 511"
        } else if body.is_some_and(|body| body.max_request_bytes == 0) {
            "includeRequestBodyInCheck requires maxRequestBytes"
        } else {
            continue;
        };
        return Err(MeshConfigError::Provider { index, problem });
    }

    let defaults = &config.default_providers;
    names.extend([BUILT_IN_TRACING, BUILT_IN_ACCESS_LOG]);
    let mut referenced = defaults.tracing.iter().chain(&defaults.access_logging);
    match referenced.find(|name| !names.contains(name.as_str())) {
        Some(name) => Err(MeshConfigError::UndefinedProvider(name.clone())),
        None => Ok(()),
    }
}
