//! Tests of which HTTP version a proxy uses for upstream connections to a Service port that declares no protocol.

use trireme_proxy_core::config::HttpProtocol;
use trireme_proxy_xds::parse::{self, Parsed};

use super::cluster;
use super::scripts::workload;
use crate::support;

const UNNAMED: &str = "
kind: Service
metadata: {name: quiet}
spec: {clusterIP: 10.96.0.9, selector: {app: bare}, ports: [{port: 80}]}
---
kind: Gateway
metadata: {name: g}
spec: {selector: {istio: ingressgateway}, servers: [{hosts: ['*'], port: {number: 80, name: http, protocol: HTTP}}]}
---
kind: VirtualService
metadata: {name: v}
spec: {hosts: ['*'], gateways: [g], http: [{route: [{destination: {host: quiet}}]}]}";
const USE_CLIENT_PROTOCOL: &str = "
---
kind: DestinationRule
metadata: {name: quiet}
spec: {host: quiet, trafficPolicy: {connectionPool: {http: {useClientProtocol: true}}}}";

#[test]
fn gateway_uses_downstream_http2_only_for_grpc() {
    for (pod, rule, expected) in [
        ("gate", "", HttpProtocol::DownstreamForGrpc),
        ("gate", USE_CLIENT_PROTOCOL, HttpProtocol::Downstream),
        ("web", "", HttpProtocol::Downstream),
    ] {
        let mesh = cluster(&format!("{UNNAMED}{rule}"));
        let sent = support::all_resources(&mesh, &workload(&mesh, pod));
        let protocol = sent
            .iter()
            .find_map(|(_, it)| match parse::resource(&it.body) {
                Ok(Parsed::Cluster(it)) if it.name.contains("||quiet.") => Some(it.http.protocol),
                _ => None,
            });
        assert_eq!(protocol, Some(expected), "{pod} {rule}");
    }
}
