//! Istio's metrics merging: points a pod's `prometheus.io` annotations at the sidecar, which serves the application's
//! metrics together with its own.

use serde_json::{Value, json};
use trireme_model::meta;

use super::template::{AGENT_PORT, PROXY_PORTS};

const MERGE: &str = "prometheus.istio.io/merge-metrics";
const VARIABLE: &str = "ISTIO_PROMETHEUS_ANNOTATIONS";
/// The spellings that Go's `strconv.ParseBool` reads as false.
const FALSE: [&str; 6] = ["0", "f", "F", "false", "False", "FALSE"];

/// Rewrites the annotations. Returns the environment variable that tells the proxy their original values, if the
/// application has metrics.
pub(crate) fn redirect_scrapes(pod: &mut Value) -> Option<(&'static str, String)> {
    let annotations = meta::annotations(pod);
    let get = |name: &str| annotations.get(name).map_or("", String::as_str);
    let [scrape, port, path, scheme] =
        ["scrape", "port", "path", "scheme"].map(|name| get(&format!("prometheus.io/{name}")));
    let has_metrics = annotations
        .keys()
        .any(|name| name.starts_with("prometheus.io/"));
    // Leave a target alone if the proxy cannot scrape it. Without a port, Prometheus tries all of the pod's ports.
    let is_app_port = port
        .parse::<u16>()
        .is_ok_and(|port| port != 0 && !PROXY_PORTS.contains(&port.into()));
    let can_merge = is_app_port && scheme != "https";
    if FALSE.contains(&scrape) || FALSE.contains(&get(MERGE)) || (has_metrics && !can_merge) {
        return None;
    }
    for (name, value) in [
        ("scrape", "true"),
        ("port", AGENT_PORT),
        ("path", "/stats/prometheus"),
    ] {
        pod["metadata"]["annotations"][format!("prometheus.io/{name}")] = value.into();
    }
    has_metrics.then(|| {
        (
            VARIABLE,
            json!({"scrape": scrape, "port": port, "path": path}).to_string(),
        )
    })
}

/// Points Prometheus at a proxy that cannot merge metrics, unless the pod has scrape annotations of its own.
pub(super) fn advertise_proxy(pod: &mut Value) {
    if !meta::annotations(pod)
        .keys()
        .any(|name| name.starts_with("prometheus.io/"))
    {
        redirect_scrapes(pod);
    }
}
