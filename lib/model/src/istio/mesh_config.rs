//! The mesh's options: key `mesh` of ConfigMap istio-system/istio, in Istio's MeshConfig's YAML.

mod providers;

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

pub use providers::*;

use super::{
    Duration, H2UpgradePolicy, HttpRetry, LocalityLbSetting, OutboundTrafficPolicy, TcpKeepalive,
};

pub const NAMESPACE: &str = "istio-system";
pub const CONFIG_MAP: &str = "istio";
pub const KEY: &str = "mesh";

/// Keys of `proxyMetadata`: whether HTTP/1.0 is answered, and how long certificates live.
const HTTP10: &str = "ISTIO_META_HTTP10";
const SECRET_TTL: &str = "SECRET_TTL";
/// In less, a busy proxy may not get the next one; more is over Istio's limit of 90 days.
const LIFETIMES_SECONDS: std::ops::RangeInclusive<u64> = 10..=90 * 24 * 3600;
/// Switches for what is always so here.
const ALWAYS_ENABLED: [&str; 2] = [
    "enableTracing",
    "defaultConfig.holdApplicationUntilProxyStarts",
];

/// What of MeshConfig has an effect here.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshConfig {
    /// Whose objects hold for every namespace.
    pub root_namespace: String,
    /// What identities begin with.
    pub trust_domain: String,
    /// Whether sidecars speak mutual TLS with each other where no rule says otherwise; absent is yes.
    pub enable_auto_mtls: Option<bool>,
    /// Absent means ALLOW_ANY.
    pub outbound_traffic_policy: Option<OutboundTrafficPolicy>,
    pub connect_timeout: Option<Duration>,
    /// How long a listener waits for a first byte before it takes the connection for TCP; zero is for ever.
    pub protocol_detection_timeout: Option<Duration>,
    pub default_http_retry_policy: Option<HttpRetry>,
    pub h2_upgrade_policy: H2UpgradePolicy,
    pub locality_lb_setting: Option<LocalityLbSetting>,
    pub tcp_keepalive: Option<TcpKeepalive>,
    /// Empty turns access logs off.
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

/// What of ProxyConfig has an effect here.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ProxyConfig {
    pub gateway_topology: Topology,
    /// `ISTIO_META_HTTP10: "1"` has proxies answer HTTP/1.0; `SECRET_TTL` is the life of their certificates.
    pub proxy_metadata: BTreeMap<String, String>,
    pub tracing: Sampling,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
pub struct Sampling {
    /// Per cent of requests, where no Telemetry says.
    pub sampling: Option<f64>,
}

/// What stands before the gateways.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Topology {
    /// Proxies whose word of the client's address is believed.
    pub num_trusted_proxies: u32,
    pub forward_client_cert_details: ForwardClientCertDetails,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ForwardClientCertDetails {
    /// As [`ForwardClientCertDetails::SanitizeSet`].
    #[default]
    Undefined,
    Sanitize,
    ForwardOnly,
    AppendForward,
    SanitizeSet,
    AlwaysForwardOnly,
}

/// What is done to paths before anything goes by them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct PathNormalization {
    pub normalization: Normalization,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Normalization {
    /// As [`Normalization::Base`].
    #[default]
    Default,
    None,
    /// RFC 3986, and backslashes as slashes.
    Base,
    /// And `//` as `/`.
    MergeSlashes,
    /// And `%2F` as `/` before that.
    DecodeAndMergeSlashes,
}

impl Default for MeshConfig {
    fn default() -> MeshConfig {
        MeshConfig {
            root_namespace: NAMESPACE.to_owned(),
            trust_domain: "cluster.local".to_owned(),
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
    #[error("{0}")]
    Provider(String),
}

impl MeshConfig {
    /// Reads the YAML; fields without an effect are passed over.
    pub fn parse(yaml: &str) -> Result<MeshConfig, serde_yaml_ng::Error> {
        if yaml.trim().is_empty() {
            return Ok(MeshConfig::default());
        }
        trireme_yaml::from_str(yaml)
    }

    /// The options in a ConfigMap, if it is the mesh's.
    pub fn text_of(config_map: &Value) -> Option<&str> {
        let metadata = &config_map["metadata"];
        let is_mesh_config = metadata["namespace"] == NAMESPACE && metadata["name"] == CONFIG_MAP;
        config_map["data"][KEY].as_str().filter(|_| is_mesh_config)
    }

    /// What is wrong with the YAML.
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
        providers::check(&config).map_err(MeshConfigError::Provider)
    }

    /// The paths of what the YAML says without an effect.
    pub fn unsupported_fields(yaml: &str) -> Vec<String> {
        let document: Value = trireme_yaml::from_str(yaml).unwrap_or_default();
        let mut found = Vec::new();
        collect_unsupported(&document, "", &|value| value, &mut found);
        let metadata = document["defaultConfig"]["proxyMetadata"].as_object();
        let names = metadata.into_iter().flat_map(|it| it.keys());
        let others = names.filter(|name| ![HTTP10, SECRET_TTL].contains(&name.as_str()));
        found.extend(others.map(|name| format!("defaultConfig.proxyMetadata.{name}")));
        found
    }

    pub fn provider(&self, name: &str) -> Option<&Provider> {
        self.extension_providers.iter().find(|it| it.name == name)
    }

    /// How long a workload's certificate lives: Istio's day unless set.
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

    /// Whether proxies answer HTTP/1.0.
    pub fn accepts_http10(&self) -> bool {
        let configured = self.default_config.proxy_metadata.get(HTTP10);
        configured.is_some_and(|it| it == "1" || it == "true")
    }

    /// How long a connection may take to come about: Istio's 10 s unless set.
    pub fn connect_timeout(&self) -> Duration {
        self.connect_timeout.unwrap_or(Duration::from_secs(10))
    }
}

/// The types themselves are asked: a field that takes a truth as well as a text is one that they pass over. `whole` makes
/// options that have nothing but a value at `path`.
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
            &|it| wrap(json!([it])),
            found,
        );
    }
    for (name, inner) in value.as_object().into_iter().flatten() {
        let wrap = |it: Value| wrap(json!({ name: it }));
        let accepts = |it: Value| MeshConfig::deserialize(wrap(it)).is_ok();
        let path = format!("{path}.{name}");
        let path = path.trim_start_matches('.');
        if !accepts(true.into()) || !accepts("".into()) {
            collect_unsupported(inner, path, &wrap, found);
        } else if *inner != true || !ALWAYS_ENABLED.contains(&path) {
            found.push(path.to_owned());
        }
    }
}
