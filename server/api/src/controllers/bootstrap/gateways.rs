//! Defines the objects that a new cluster gets in `istio-system`: the default ingress gateway, the default egress
//! gateway and the MeshConfig. They correspond to the objects of an Istio installation.
//!
//! A gateway runs the same proxy binary as a sidecar, started with the `router` argument. Users may scale, relabel and
//! replace the gateways' Deployments.

use std::net::IpAddr;

use serde_json::{Value, json};
use trireme_model::components::Component;

use crate::admission::ServiceNetwork;
use crate::admission::plugins::sidecar_injection::template::{
    self, CONTAINER, IMAGE, Proxy, Role, STATUS_PORT,
};

pub(crate) const NAMESPACE: &str = "istio-system";
/// The default MeshConfig: the supported settings of Istio's demo profile.
const MESH: &str = "\
accessLogFile: /dev/stdout
defaultConfig:
  holdApplicationUntilProxyStarts: true
outboundTrafficPolicy:
  mode: ALLOW_ANY
rootNamespace: istio-system
trustDomain: cluster.local
";

struct Gateway {
    component: Component,
    name: &'static str,
    /// Value of the `istio` label, which Gateways use as their selector.
    istio: &'static str,
    service_type: &'static str,
    /// Number of replicas. The ingress gateway has two so that it survives the loss of a node.
    replicas: i64,
}

const GATEWAYS: [Gateway; 2] = [
    Gateway {
        component: Component::IngressGateway,
        name: "istio-ingressgateway",
        istio: "ingressgateway",
        service_type: "LoadBalancer",
        replicas: 2,
    },
    Gateway {
        component: Component::EgressGateway,
        name: "istio-egressgateway",
        istio: "egressgateway",
        service_type: "ClusterIP",
        replicas: 1,
    },
];

/// Returns the mesh's namespace and MeshConfig.
pub(crate) fn settings() -> [Value; 2] {
    [
        json!({
            "apiVersion": "v1", "kind": "Namespace",
            "metadata": { "name": NAMESPACE },
        }),
        json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": { "name": "istio", "namespace": NAMESPACE },
            "data": { "mesh": MESH },
        }),
    ]
}

/// Returns the objects of each gateway.
pub(crate) fn objects(
    network: ServiceNetwork,
    cluster_domain: &str,
) -> [(Component, [Value; 3]); 2] {
    GATEWAYS.map(|gateway| (gateway.component, gateway.objects(network, cluster_domain)))
}

impl Gateway {
    fn objects(&self, network: ServiceNetwork, cluster_domain: &str) -> [Value; 3] {
        let labels = json!({ "app": self.name, "istio": self.istio });
        let account = format!("{}-service-account", self.name);
        let port = |name: &str, port: u16, target: u16| json!({ "name": name, "port": port, "targetPort": target, "protocol": "TCP" });
        let mut ports = vec![port("http2", 80, 8080), port("https", 443, 8443)];
        if self.service_type == "LoadBalancer" {
            ports.insert(0, port("status-port", STATUS_PORT, STATUS_PORT));
        }

        let mut service = json!({ "type": self.service_type, "selector": labels, "ports": ports });
        if network.ranges().count() > 1 {
            service["ipFamilyPolicy"] = "PreferDualStack".into();
        }
        [
            json!({
                "apiVersion": "v1", "kind": "ServiceAccount",
                "metadata": { "name": account, "namespace": NAMESPACE, "labels": labels },
            }),
            json!({
                "apiVersion": "v1", "kind": "Service",
                "metadata": { "name": self.name, "namespace": NAMESPACE, "labels": labels },
                "spec": service,
            }),
            json!({
                "apiVersion": "apps/v1", "kind": "Deployment",
                "metadata": { "name": self.name, "namespace": NAMESPACE, "labels": labels },
                "spec": {
                    "replicas": self.replicas,
                    "selector": { "matchLabels": labels },
                    "strategy": { "rollingUpdate": { "maxSurge": 1, "maxUnavailable": 0 } },
                    "template": self.template(&account, &labels, network.api_address(), cluster_domain),
                },
            }),
        ]
    }

    fn template(
        &self,
        account: &str,
        labels: &Value,
        api_address: IpAddr,
        cluster_domain: &str,
    ) -> Value {
        let owner = format!(
            "kubernetes://apis/apps/v1/namespaces/{NAMESPACE}/deployments/{}",
            self.name
        );
        let container = template::container(&Proxy {
            role: Role::Router,
            image: IMAGE,
            api_address,
            cluster_domain,
            workload: self.name,
            owner: &owner,
            app_containers: "",
            app_ports: "[]",
            requests: template::default_requests(),
            limits: Default::default(),
        });

        let mut labels = labels.clone();
        labels["service.istio.io/canonical-name"] = self.name.into();
        labels["service.istio.io/canonical-revision"] = "latest".into();
        labels["sidecar.istio.io/inject"] = "false".into();
        json!({
            "metadata": {
                "labels": labels,
                "annotations": { "kubectl.kubernetes.io/default-container": CONTAINER },
            },
            "spec": {
                "serviceAccountName": account,
                "containers": [container],
                "volumes": template::volumes(),
                // Spread the replicas across nodes where possible.
                "affinity": { "podAntiAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": [{
                    "weight": 100,
                    "podAffinityTerm": {
                        "labelSelector": { "matchLabels": { "app": self.name } },
                        "topologyKey": "kubernetes.io/hostname",
                    },
                }] } },
            },
        })
    }
}
