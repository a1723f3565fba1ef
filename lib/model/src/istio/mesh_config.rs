//! Mesh-wide configuration: Istio's MeshConfig, as YAML in the key `mesh` of the ConfigMap `istio-system/istio`.

mod providers;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use providers::*;

use super::proxy_config::ProxySettings;
use super::{
    Duration, H2UpgradePolicy, HttpRetry, LocalityLbSetting, OutboundTrafficPolicy, TcpKeepalive,
    TlsProtocol,
};

pub const NAMESPACE: &str = "istio-system";
pub const CONFIG_MAP: &str = "istio";
pub const KEY: &str = "mesh";

/// Supported `proxyMetadata` keys: HTTP/1.0 support and the lifetime of workload certificates.
const HTTP10: &str = "ISTIO_META_HTTP10";
const SECRET_TTL: &str = "SECRET_TTL";
/// The valid range of workload certificate lifetimes. Below the minimum, a busy proxy may fail to renew its certificate
/// in time. The maximum is Istio's limit of 90 days.
const LIFETIMES_SECONDS: std::ops::RangeInclusive<u64> = 10..=90 * 24 * 3600;
/// Istio MeshConfig options whose behavior is always enabled in Trireme. They are not read, but setting one to true
/// does not cause the warning that other unsupported fields cause.
const ALWAYS_ENABLED: [&str; 2] = [
    "enableTracing",
    "defaultConfig.holdApplicationUntilProxyStarts",
];

/// The supported fields of Istio's MeshConfig.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshConfig {
    /// The namespace whose policies apply to the whole mesh.
    pub root_namespace: String,
    /// The trust domain of workload SPIFFE identities.
    pub trust_domain: String,
    /// Other trust domains whose identities count as the same workloads.
    pub trust_domain_aliases: Vec<String>,
    /// TLS settings of mTLS between workloads.
    #[serde(rename = "meshMTLS")]
    pub mesh_mtls: TlsConfig,
    /// TLS settings of the servers that terminate other TLS and do not specify their own.
    pub tls_defaults: TlsConfig,
    /// Whether sidecars use mTLS with each other unless a rule specifies otherwise. Defaults to true.
    pub enable_auto_mtls: Option<bool>,
    /// Whether sidecars may send traffic to hosts that are unknown to the mesh. Defaults to `ALLOW_ANY`.
    pub outbound_traffic_policy: Option<OutboundTrafficPolicy>,
    pub connect_timeout: Option<Duration>,
    /// How long a listener waits for the first byte before it treats the connection as plain TCP. Zero disables the
    /// timeout.
    pub protocol_detection_timeout: Option<Duration>,
    pub default_http_retry_policy: Option<HttpRetry>,
    pub h2_upgrade_policy: H2UpgradePolicy,
    pub locality_lb_setting: Option<LocalityLbSetting>,
    pub tcp_keepalive: Option<TcpKeepalive>,
    /// The access log path. Empty disables access logs.
    pub access_log_file: String,
    /// `TEXT` or `JSON`.
    pub access_log_encoding: String,
    pub access_log_format: String,
    pub default_service_export_to: Vec<String>,
    pub default_virtual_service_export_to: Vec<String>,
    pub default_destination_rule_export_to: Vec<String>,
    pub default_config: ProxyConfig,
    pub path_normalization: PathNormalization,
    pub extension_providers: Vec<Provider>,
    pub default_providers: DefaultProviders,
}

/// The supported fields of Istio's TLSConfig.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TlsConfig {
    pub min_protocol_version: TlsProtocol,
}

/// The supported fields of Istio's ProxyConfig.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ProxyConfig {
    pub gateway_topology: Topology,
    /// `ISTIO_META_HTTP10: "1"` enables HTTP/1.0 in proxies. `SECRET_TTL` sets the lifetime of their certificates.
    pub proxy_metadata: BTreeMap<String, String>,
    pub tracing: Sampling,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct Sampling {
    /// The percentage of requests to trace, unless a Telemetry resource overrides it.
    pub sampling: Option<f64>,
}

/// Describes the proxies and load balancers in front of the gateways.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Topology {
    /// The number of proxies that are trusted to report the client address in `X-Forwarded-For`.
    pub num_trusted_proxies: u32,
    pub forward_client_cert_details: ForwardClientCertDetails,
    /// If set, every connection to a gateway must start with a PROXY protocol header.
    pub proxy_protocol: Option<Enabled>,
}

/// A message without fields, `{}`, whose presence enables a feature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
pub struct Enabled {}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ForwardClientCertDetails {
    /// No mode is specified for the `X-Forwarded-Client-Cert` header. This behaves like
    /// [`ForwardClientCertDetails::SanitizeSet`].
    #[default]
    Undefined,
    Sanitize,
    ForwardOnly,
    AppendForward,
    SanitizeSet,
    AlwaysForwardOnly,
}

/// How request paths are normalized before routing and authorization.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct PathNormalization {
    pub normalization: Normalization,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Normalization {
    /// Same as [`Normalization::Base`].
    #[default]
    Default,
    None,
    /// Normalizes according to RFC 3986 and converts backslashes to slashes.
    Base,
    /// Like `Base`, and also merges `//` into `/`.
    MergeSlashes,
    /// Like `MergeSlashes`, but first decodes `%2F` to `/`.
    DecodeAndMergeSlashes,
}

impl Default for MeshConfig {
    fn default() -> MeshConfig {
        MeshConfig {
            root_namespace: NAMESPACE.to_owned(),
            trust_domain: "cluster.local".to_owned(),
            trust_domain_aliases: Vec::new(),
            mesh_mtls: TlsConfig::default(),
            tls_defaults: TlsConfig::default(),
            enable_auto_mtls: None,
            outbound_traffic_policy: None,
            connect_timeout: None,
            protocol_detection_timeout: None,
            default_http_retry_policy: None,
            h2_upgrade_policy: H2UpgradePolicy::Default,
            locality_lb_setting: None,
            tcp_keepalive: None,
            access_log_file: String::new(),
            access_log_encoding: String::new(),
            access_log_format: String::new(),
            default_service_export_to: Vec::new(),
            default_virtual_service_export_to: Vec::new(),
            default_destination_rule_export_to: Vec::new(),
            default_config: ProxyConfig::default(),
            path_normalization: PathNormalization::default(),
            extension_providers: Vec::new(),
            default_providers: DefaultProviders::default(),
        }
    }
}

/// The reason that a mesh configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MeshConfigError {
    #[error("{0}")]
    Parse(String),
    #[error("defaultConfig.proxyMetadata.{SECRET_TTL}: must be from 10s to 2160h")]
    SecretTtl,
    #[error("extensionProviders[{index}]: {problem}")]
    Provider { index: usize, problem: &'static str },
    #[error("defaultProviders: {0:?} is not defined in extensionProviders")]
    UndefinedProvider(String),
}

impl MeshConfig {
    /// Parses the YAML, ignoring unsupported fields.
    pub fn parse(yaml: &str) -> Result<MeshConfig, trireme_yaml::Error> {
        if yaml.trim().is_empty() {
            return Ok(MeshConfig::default());
        }
        trireme_yaml::from_str(yaml)
    }

    /// Returns the MeshConfig YAML if the object is the mesh's ConfigMap.
    pub fn text_of(config_map: &Value) -> Option<&str> {
        let metadata = &config_map["metadata"];
        let is_mesh_config = metadata["namespace"] == NAMESPACE && metadata["name"] == CONFIG_MAP;
        config_map["data"][KEY].as_str().filter(|_| is_mesh_config)
    }

    /// Validates the MeshConfig YAML.
    pub fn check(yaml: &str) -> Result<(), MeshConfigError> {
        let config =
            MeshConfig::parse(yaml).map_err(|error| MeshConfigError::Parse(error.to_string()))?;
        let is_set = config
            .default_config
            .proxy_metadata
            .contains_key(SECRET_TTL);
        if is_set && config.configured_lifetime().is_none() {
            return Err(MeshConfigError::SecretTtl);
        }
        providers::check(&config)
    }

    /// Returns the paths of the fields in the YAML that are unsupported and have no effect.
    pub fn unsupported_fields(yaml: &str) -> Vec<String> {
        let document: Value = trireme_yaml::from_str(yaml).unwrap_or_default();
        let mut found = Vec::new();
        collect_unsupported(&document, "", &|value| value, &mut found);
        let metadata = document["defaultConfig"]["proxyMetadata"].as_object();
        let names = metadata.into_iter().flat_map(|metadata| metadata.keys());
        let others = names.filter(|name| ![HTTP10, SECRET_TTL].contains(&name.as_str()));
        found.extend(others.map(|name| format!("defaultConfig.proxyMetadata.{name}")));
        // Admission applies further fields of `defaultConfig` to new pods.
        found.retain(|path| {
            let value = document.pointer(&format!("/{}", path.replace('.', "/")));
            path.strip_prefix("defaultConfig.")
                .zip(value)
                .is_none_or(|(field, value)| {
                    !ProxySettings::default().apply(field, value).is_empty()
                })
        });
        found
    }

    pub fn provider(&self, name: &str) -> Option<&Provider> {
        self.extension_providers
            .iter()
            .find(|provider| provider.name == name)
    }

    /// Returns the trust domain and its aliases.
    pub fn trust_domains(&self) -> impl Iterator<Item = &str> {
        let all = [&self.trust_domain].into_iter();
        all.chain(&self.trust_domain_aliases).map(String::as_str)
    }

    /// Returns the lifetime of workload certificates. The default is 24 hours, as in Istio.
    pub fn certificate_lifetime(&self) -> std::time::Duration {
        self.configured_lifetime()
            .unwrap_or(std::time::Duration::from_secs(24 * 3600))
    }

    fn configured_lifetime(&self) -> Option<std::time::Duration> {
        let configured = self.default_config.proxy_metadata.get(SECRET_TTL)?;
        let configured: std::time::Duration = configured.parse::<Duration>().ok()?.into();
        LIFETIMES_SECONDS
            .contains(&configured.as_secs())
            .then_some(configured)
    }

    /// Returns true if proxies accept HTTP/1.0 requests.
    pub fn accepts_http10(&self) -> bool {
        let configured = self.default_config.proxy_metadata.get(HTTP10);
        configured.is_some_and(|value| value == "1" || value == "true")
    }

    /// Returns the connect timeout. The default is 10 s, as in Istio.
    pub fn connect_timeout(&self) -> Duration {
        self.connect_timeout.unwrap_or(Duration::from_secs(10))
    }
}

/// Collects the paths of the MeshConfig fields that Trireme does not support, and that its deserializer therefore
/// ignores. To test a field, it is deserialized once as a boolean and once as a string. No supported field accepts
/// both, so a field that does is being ignored. `wrap` builds a MeshConfig document that contains only the given value
/// at `path`.
fn collect_unsupported(
    value: &Value,
    path: &str,
    wrap: &dyn Fn(Value) -> Value,
    found: &mut Vec<String>,
) {
    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
        collect_unsupported(
            item,
            &format!("{path}[{index}]"),
            &|value| wrap(json!([value])),
            found,
        );
    }
    for (name, inner) in value.as_object().into_iter().flatten() {
        let wrap = |value: Value| wrap(json!({ name: value }));
        let accepts = |value: Value| MeshConfig::deserialize(wrap(value)).is_ok();
        let path = format!("{path}.{name}");
        let path = path.trim_start_matches('.');
        if !accepts(true.into()) || !accepts("".into()) {
            collect_unsupported(inner, path, &wrap, found);
        } else if *inner != true || !ALWAYS_ENABLED.contains(&path) {
            found.push(path.to_owned());
        }
    }
}
