//! Tests for Telemetry precedence across mesh, namespace and workload levels, on the client and server side.

use trireme_mesh::{Kind, Subscription};
use trireme_proxy_xds::pb::envoy::config::listener::v3::{Listener, filter::ConfigType};
use trireme_proxy_xds::pb::envoy::extensions::filters::network::http_connection_manager::v3::HttpConnectionManager;
use trireme_proxy_xds::pb::stats::PluginConfig;
use trireme_proxy_xds::unpack;

use super::cluster;
use super::scripts::workload;

const LEVELS: &str = "
kind: Telemetry
metadata: {name: mesh, namespace: istio-system}
spec:
  tracing: [{randomSamplingPercentage: 10}]
  accessLogging: [{providers: [{name: envoy}]}]
  metrics: [{overrides: [{disabled: true}]}]
---
kind: Telemetry
metadata: {name: namespace}
spec:
  tracing: [{match: {mode: SERVER}, randomSamplingPercentage: 50}]
  accessLogging: [{filter: {expression: 'response.code >= 500 || request.url_path != \"/up\" && request.method == \"PUT\"'}}]
---
kind: Telemetry
metadata: {name: shop}
spec:
  selector: {matchLabels: {app: shop}}
  tracing: [{match: {mode: CLIENT}, disableSpanReporting: true}]
  accessLogging: [{match: {mode: CLIENT}, disabled: true}]
  metrics: [{overrides: [{match: {metric: REQUEST_COUNT, mode: SERVER}, disabled: false}]}]";

#[test]
fn most_specific_level_wins() {
    let mesh = cluster(LEVELS);
    // This closure returns three telemetry settings of a pod's listener: the trace sampling percentage, a flag per
    // access log that tells whether the log has a filter, and the number of dropped metrics.
    let settings = |pod: &str, listener: &str| {
        let names = Subscription::Names([listener.to_owned()].into());
        let generated = mesh.generate(&workload(&mesh, pod), Kind::Listener, &names);
        let listener: Listener = unpack(&generated[0].body).unwrap();
        listener.filter_chains.iter().find_map(|chain| {
            let Some(ConfigType::TypedConfig(any)) = &chain.filters.last()?.config_type else {
                return None;
            };
            let manager: HttpConnectionManager = unpack(any).ok()?;
            let stats: PluginConfig =
                unpack(&chain.metadata.as_ref()?.typed_filter_metadata["istio.stats"]).ok()?;
            let logs: Vec<bool> = manager
                .access_log
                .iter()
                .map(|it| it.filter.is_some())
                .collect();
            let traced = manager
                .tracing
                .and_then(|it| it.random_sampling)
                .map(|it| it.value);
            Some((
                traced,
                logs,
                stats.metrics.iter().filter(|it| it.drop).count(),
            ))
        })
    };
    assert_eq!(
        settings("far", "0.0.0.0_80"),
        Some((Some(10.0), vec![false], 8))
    );
    assert_eq!(
        settings("web", "0.0.0.0_80"),
        Some((Some(10.0), vec![true], 8))
    );
    assert_eq!(settings("shop", "0.0.0.0_80"), Some((None, vec![], 8)));
    assert_eq!(
        settings("shop", "virtualInbound"),
        Some((Some(50.0), vec![true], 7))
    );
}
