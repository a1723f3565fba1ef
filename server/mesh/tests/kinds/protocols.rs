//! Which HTTP is spoken to a port that does not say.

use trireme_proxy_core::config::HttpProtocol;
use trireme_xds::parse::{self, Parsed};

use crate::scenarios::workload;
use crate::{cluster, support};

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
const AS_THE_CLIENT: &str = "
---
kind: DestinationRule
metadata: {name: quiet}
spec: {host: quiet, trafficPolicy: {connectionPool: {http: {useClientProtocol: true}}}}";

#[test]
fn a_gateway_does_not_pass_on_a_browsers_choice_of_http2() {
    for (pod, rule, wanted) in [
        ("gate", "", HttpProtocol::DownstreamForGrpc),
        ("gate", AS_THE_CLIENT, HttpProtocol::Downstream),
        ("web", "", HttpProtocol::Downstream),
    ] {
        let mesh = cluster(&format!("{UNNAMED}{rule}"));
        let sent = support::everything(&mesh, &workload(&mesh, pod));
        let spoken = sent
            .iter()
            .find_map(|(_, it)| match parse::resource(&it.body) {
                Ok(Parsed::Cluster(it)) if it.name.contains("||quiet.") => Some(it.http.protocol),
                _ => None,
            });
        assert_eq!(spoken, Some(wanted), "{pod} {rule}");
    }
}
