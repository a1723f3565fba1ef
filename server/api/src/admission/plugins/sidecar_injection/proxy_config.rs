//! The annotation `proxy.istio.io/config`, which sets fields of Istio's ProxyConfig for one pod.

use serde_json::{Map, Value};
use trireme_formats::duration::Duration;

const ANNOTATION: &str = "proxy.istio.io/config";
/// The annotation is parsed on the request's thread. Real values have a few hundred bytes.
const MAX_BYTES: usize = 16 * 1024;

#[derive(Default)]
pub(crate) struct ProxyConfig {
    /// Environment variables for the proxy container.
    pub variables: Vec<(&'static str, String)>,
    /// One warning for each setting that has no effect.
    pub warnings: Vec<String>,
}

/// Reads the annotation from the metadata of a pod or pod template.
pub(crate) fn read(metadata: &Value) -> ProxyConfig {
    let mut config = ProxyConfig::default();
    let Some(text) = metadata["annotations"][ANNOTATION].as_str() else {
        return config;
    };
    if text.len() > MAX_BYTES {
        config.ignore("the value", &format!("it exceeds {MAX_BYTES} bytes"));
        return config;
    }
    match trireme_yaml::from_str::<Option<Map<String, Value>>>(text) {
        Ok(fields) => fields
            .iter()
            .flatten()
            .for_each(|(name, value)| config.set(name, value)),
        Err(error) => config.ignore("the value", &error.to_string()),
    }
    config
}

impl ProxyConfig {
    fn set(&mut self, name: &str, value: &Value) {
        const UNSUPPORTED: &str = "Trireme does not support it in this annotation";
        match (name, value) {
            ("concurrency", _) => match value.as_u64().filter(|threads| *threads > 0) {
                Some(threads) => self
                    .variables
                    .push(("PROXY_CONCURRENCY", threads.to_string())),
                None => self.ignore(name, "it must be a positive integer"),
            },
            ("terminationDrainDuration", _) => {
                match value.as_str().unwrap_or("").parse::<Duration>() {
                    Ok(duration) => {
                        let seconds = duration.as_millis().div_ceil(1000).to_string();
                        self.variables
                            .push(("TERMINATION_DRAIN_DURATION_SECONDS", seconds));
                    }
                    Err(_) => self.ignore(name, "it must be a duration such as 30s"),
                }
            }
            // A native sidecar always starts before the application.
            ("holdApplicationUntilProxyStarts", Value::Bool(true)) => {}
            ("proxyMetadata", Value::Object(entries)) => {
                for key in entries.keys() {
                    self.ignore(&format!("{name}.{key}"), UNSUPPORTED);
                }
            }
            _ => self.ignore(name, UNSUPPORTED),
        }
    }

    fn ignore(&mut self, setting: &str, reason: &str) {
        self.warnings.push(format!(
            "annotation {ANNOTATION}: {setting} has no effect: {reason}"
        ));
    }
}
