//! Per-pod proxy settings. They come from `defaultConfig` in the MeshConfig, from ProxyConfig resources and from the
//! annotation `proxy.istio.io/config`, and are fixed when the pod is created.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Duration;
use super::mesh_config::ForwardClientCertDetails;

const ANNOTATION: &str = "proxy.istio.io/config";
/// The pod annotation in which admission records the [`Overrides`], as JSON.
pub const OVERRIDES_ANNOTATION: &str = "trireme.dev/proxy-overrides";
pub const DNS_CAPTURE: &str = "ISTIO_META_DNS_CAPTURE";
/// The annotation is parsed on the request's thread. Real values have a few hundred bytes.
const MAX_BYTES: usize = 16 * 1024;
const UNSUPPORTED: &str = "Trireme does not support it";

/// The settings that change a pod's xDS configuration. `None` leaves a setting to the MeshConfig.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Overrides {
    pub dns_capture: bool,
    pub dns_auto_allocate: Option<bool>,
    pub http10: Option<bool>,
    pub num_trusted_proxies: Option<u32>,
    pub forward_client_cert_details: Option<ForwardClientCertDetails>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub proxy_protocol: bool,
    /// Traced requests per million.
    pub sampling: Option<u32>,
}

/// The merged settings. Each `apply` method overrides earlier values, and returns one warning for each setting that has
/// no effect.
#[derive(Debug, Default)]
pub struct ProxySettings {
    /// Environment variables for the proxy container.
    pub variables: BTreeMap<&'static str, String>,
    pub overrides: Overrides,
}

impl ProxySettings {
    /// Applies the MeshConfig's `defaultConfig`, without the settings that running proxies follow.
    pub fn from_mesh_config(default_config: &Value) -> ProxySettings {
        let mut settings = ProxySettings::default();
        settings.apply("", default_config);
        let Overrides {
            dns_capture,
            dns_auto_allocate,
            ..
        } = settings.overrides;
        settings.overrides = Overrides {
            dns_capture,
            dns_auto_allocate,
            ..Overrides::default()
        };
        settings
    }

    /// Applies the `spec` of a ProxyConfig.
    pub fn apply_resource(&mut self, spec: &Value) -> Vec<String> {
        let fields = spec
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(name, _)| *name != "selector");
        fields
            .flat_map(|(name, value)| self.apply(name, value))
            .map(|warning| format!("spec.{warning}"))
            .collect()
    }

    /// Applies the annotation in the metadata of a pod or pod template.
    pub fn apply_annotation(&mut self, metadata: &Value) -> Vec<String> {
        let warnings = match metadata["annotations"][ANNOTATION].as_str() {
            None => Vec::new(),
            Some(text) if text.len() > MAX_BYTES => vec![format!(
                "the value has no effect: it exceeds {MAX_BYTES} bytes"
            )],
            Some(text) => match trireme_yaml::from_str::<Option<Map<String, Value>>>(text) {
                Ok(fields) => self.apply("", &fields.into()),
                Err(error) => vec![format!("the value has no effect: {error}")],
            },
        };
        warnings
            .iter()
            .map(|warning| format!("annotation {ANNOTATION}: {warning}"))
            .collect()
    }

    pub(super) fn apply(&mut self, path: &str, value: &Value) -> Vec<String> {
        match (path, value) {
            (_, Value::Null) => Vec::new(),
            (
                "" | "proxyMetadata" | "environmentVariables" | "gatewayTopology" | "tracing",
                Value::Object(fields),
            ) => {
                let separator = if path.is_empty() { "" } else { "." };
                fields
                    .iter()
                    .flat_map(|(name, value)| {
                        self.apply(&format!("{path}{separator}{name}"), value)
                    })
                    .collect()
            }
            _ => Vec::from_iter(
                self.set(path, value)
                    .err()
                    .map(|reason| format!("{path} has no effect: {reason}")),
            ),
        }
    }

    fn set(&mut self, path: &str, value: &Value) -> Result<(), &'static str> {
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        let flag = match text.to_ascii_lowercase().as_str() {
            "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err("it must be true or false"),
        };
        let ProxySettings {
            variables,
            overrides,
        } = self;
        match path.split_once('.').unwrap_or(("", path)) {
            ("", "concurrency") => match text.parse() {
                Ok(1..=64_u8) => _ = variables.insert("PROXY_CONCURRENCY", text),
                _ => return Err("it must be an integer from 1 to 64"),
            },
            ("", "terminationDrainDuration") => {
                let duration: Duration = text
                    .parse()
                    .map_err(|_| "it must be a duration such as 30s")?;
                variables.insert(
                    "TERMINATION_DRAIN_DURATION_SECONDS",
                    duration.as_millis().div_ceil(1000).to_string(),
                );
            }
            // A native sidecar always starts before the application.
            ("", "holdApplicationUntilProxyStarts") if flag == Ok(true) => {}
            ("gatewayTopology", "numTrustedProxies") => {
                overrides.num_trusted_proxies = Some(
                    text.parse()
                        .map_err(|_| "it must be a non-negative integer")?,
                )
            }
            ("gatewayTopology", "forwardClientCertDetails") => {
                overrides.forward_client_cert_details =
                    Option::deserialize(value).map_err(|_| "it must be a mode such as SANITIZE")?
            }
            ("gatewayTopology", "proxyProtocol") if value.is_object() => {
                overrides.proxy_protocol = true
            }
            ("gatewayTopology", "proxyProtocol") => return Err("it must be {}"),
            ("tracing", "sampling") => match text.parse::<f64>() {
                Ok(percent @ 0.0..=100.0) => {
                    overrides.sampling = Some((percent * 10_000.0).round() as u32)
                }
                _ => return Err("it must be a number from 0 to 100"),
            },
            ("proxyMetadata" | "environmentVariables", name) => match name {
                DNS_CAPTURE => {
                    overrides.dns_capture = flag?;
                    variables.insert(DNS_CAPTURE, flag?.to_string());
                }
                "ISTIO_META_DNS_AUTO_ALLOCATE" => overrides.dns_auto_allocate = Some(flag?),
                "ISTIO_META_HTTP10" => overrides.http10 = Some(flag?),
                _ => return Err(UNSUPPORTED),
            },
            _ => return Err(UNSUPPORTED),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn later_sources_override_and_invalid_values_warn() {
        let mut settings =
            ProxySettings::from_mesh_config(&json!({"concurrency": 2, "tracing": {"sampling": 5}}));
        assert_eq!(settings.overrides, Overrides::default());
        let text = "{concurrency: 65, proxyMetadata: {ISTIO_META_HTTP10: 1, OTHER: a}}";
        let warnings = settings.apply_annotation(&json!({"annotations": {ANNOTATION: text}}));
        assert!(
            warnings.len() == 2 && warnings[1].contains("proxyMetadata.OTHER has no effect"),
            "{warnings:?}"
        );
        assert_eq!(settings.variables["PROXY_CONCURRENCY"], "2");
        assert!(
            settings
                .apply_resource(&json!({"concurrency": 3}))
                .is_empty()
        );
        assert_eq!(settings.variables["PROXY_CONCURRENCY"], "3");
        assert_eq!(settings.overrides.http10, Some(true));
    }
}
